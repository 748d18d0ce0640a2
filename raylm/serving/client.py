"""An OpenAI client for a running server, and the rule for which API key a server gets."""

import logging
import os
from typing import TYPE_CHECKING, NamedTuple
from urllib.parse import urlsplit

from raylm.errors import ServingError, suggest_name
from raylm.serving.middleware.api_keys import KEY_VARIABLE, read_api_key
from raylm.storage.urls import LOOPBACK, hide_secrets

if TYPE_CHECKING:
    import openai


class ServerAddress(NamedTuple):
    """Identifies a server. The route prefix counts, because a gateway can lead to several providers."""

    scheme: str
    host: str
    port: int
    route_prefix: str


def read_client_key(url: str, file: str | None) -> str | None:
    """Returns the key to send to a server: the one in `file`, or else its default key. Raises ServingError."""
    if file is not None:
        return read_api_key(file)
    variable = find_key_variable(url)
    return os.environ.get(variable) if variable else None


def find_key_variable(url: str) -> str | None:
    """Returns the environment variable with a server's default key, or None if no key is known to belong to it."""
    address = parse_server_address(url)
    if address is None:
        return None
    is_openai = address.scheme == "https" and f".{address.host}".endswith(".api.openai.com")
    if is_openai or address == parse_server_address(os.environ.get("OPENAI_BASE_URL", "")):
        return "OPENAI_API_KEY"
    return KEY_VARIABLE if address.host in (*LOOPBACK, "0.0.0.0") else None


def parse_server_address(url: str) -> ServerAddress | None:
    """Returns the server that a URL points to, or None if it isn't a valid HTTP URL."""
    try:
        parts = urlsplit(url)
        default_port = {"http": 80, "https": 443}[parts.scheme]
        prefix = parts.path.rstrip("/").removesuffix("/v1")
        return ServerAddress(parts.scheme, parts.hostname or "", parts.port or default_port, prefix)
    except (KeyError, ValueError):
        return None


def connect_to_server(url: str, api_key: str | None, model_name: str | None) -> tuple["openai.OpenAI", str]:
    """Returns a client and the served name of a model or adapter (by default, the first one listed).

    Raises:
        ServingError: The server doesn't respond, rejects the key, or doesn't serve the model.
    """
    import httpx
    import openai

    for name in ("httpx", "httpx2"):  # vLLM raises their level, and one line per request disturbs a chat
        logging.getLogger(name).setLevel(logging.WARNING)
    base_url = url.rstrip("/").removesuffix("/v1") + "/v1"
    # A server on this machine has a certificate for its public name.
    http_client = openai.DefaultHttpxClient(verify=httpx.URL(base_url).host not in LOOPBACK)
    client = openai.OpenAI(base_url=base_url, api_key=api_key or "none", max_retries=0, http_client=http_client)
    where = hide_secrets(url)
    try:
        served_names = [model.id for model in client.models.list()]
    except openai.AuthenticationError:
        raise ServingError(where, "requires an API key.", "Set it with --api-key-file.") from None
    except openai.APIConnectionError:
        raise ServingError(where, "is not responding.", "Start it with: raylm serve MODEL") from None
    except openai.NotFoundError:
        remedy = "Check the route prefix in the URL. raylm deploy --status lists the cluster's URLs."
        raise ServingError(where, "has no /v1/models route.", remedy) from None
    except openai.APIError as error:
        raise ServingError(where, f"could not list its models: {error.message}", "Try again in a moment.") from None
    exact_matches = [name for name in served_names if model_name in (None, name)]
    matches = exact_matches or [name for name in served_names if name.endswith(f":{model_name}")]
    if not matches:
        raise ServingError(where, f"does not serve {model_name}.", suggest_name(str(model_name), served_names))
    return client, matches[0]

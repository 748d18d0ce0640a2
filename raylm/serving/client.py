"""An OpenAI client for a running server."""

from typing import Any

from raylm.errors import ServingError, suggest_name
from raylm.utils.urls import LOOPBACK, hide_secrets


def connect_to_server(url: str, api_key: str | None, wanted: str | None) -> tuple[Any, str]:
    """Returns a client, and the name of the wanted model or adapter, by default the first that the server lists.

    Raises ServingError if the server does not answer, refuses the key, or does not serve the model.
    """
    import logging

    import httpx
    import openai

    for name in ("httpx", "httpx2"):  # vLLM raises their level, and one line per request disturbs a chat
        logging.getLogger(name).setLevel(logging.WARNING)
    base = url.rstrip("/").removesuffix("/v1") + "/v1"
    # A server on this machine has a certificate for its public name.
    http = openai.DefaultHttpxClient(verify=httpx.URL(base).host not in LOOPBACK)
    client = openai.OpenAI(base_url=base, api_key=api_key or "none", max_retries=0, http_client=http)
    where = hide_secrets(url)
    try:
        served = [model.id for model in client.models.list()]
    except openai.AuthenticationError:
        raise ServingError(where, "requires an API key.", "Set it with --api-key-file.") from None
    except openai.APIConnectionError:
        raise ServingError(where, "does not answer.", "Start it with: raylm serve MODEL") from None
    except openai.APIError as error:
        raise ServingError(where, f"does not list its models: {error.message}", "Try again in a moment.") from None
    exact = [name for name in served if wanted in (None, name)]
    matches = exact or [name for name in served if name.endswith(f":{wanted}")]
    if not matches:
        raise ServingError(where, f"does not serve {wanted}.", suggest_name(str(wanted), served))
    return client, matches[0]

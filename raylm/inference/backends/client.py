"""The client for OpenAI-compatible servers: what `URL#NAME` means, which key a server gets, and how many requests.

An error that's specific to one request is that row's result, as with a local model. Any other error stops the command.
A URL's password and query are sent to the server, but never appear in messages or files.
"""

import base64
import logging
import os
import re
import threading
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import closing
from functools import cached_property
from multiprocessing.pool import ThreadPool
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar
from urllib.parse import parse_qsl, unquote, urljoin, urlsplit

from pydantic import BaseModel

from raylm.config.inference import InferenceConfig
from raylm.errors import ConfigError, ServingError, first_line, join_names, suggest_name
from raylm.inference.backends.protocol import Refusal
from raylm.storage.urls import is_loopback_url, is_server_url
from raylm.utils.formatting import format_count

if TYPE_CHECKING:
    from openai import APIError

_Item = TypeVar("_Item")
_Result = TypeVar("_Result")
JsonObject = dict[str, Any]

MAX_RETRIES = 5
"""Retries per request, which wait about 15 seconds in total."""
CLIENT_OPTIONS = ("extra_headers", "extra_query", "timeout")
"""The `request_options` that aren't part of a request's body."""
TOKENIZE = "../tokenize"
"""vLLM has this route next to /v1."""
_TOO_LONG = re.compile(
    r"context[ _](length|window|size)|max(imum)?.model.len|too long|too many tokens|input token count"
    r"|max_new_tokens. must be <=",
    re.IGNORECASE,
)
"""Matches what vLLM, OpenAI, llama.cpp and others say about a prompt that's too long."""
_MIN_SECRET_CHARS = 5
"""Shorter values aren't removed from a server's messages, because they would match ordinary words and numbers."""
_CHECK_URL = "Check the URL and its route prefix."


class RequestFailed(ServingError):
    """A server has answered with an error, or not at all.

    Attributes:
        status: The HTTP status. None if there was no response.
        refusal: The row's result, if the server's reason can depend on the row.
    """

    status: int | None = None
    refusal: Refusal | None = None


class ModelCard(BaseModel):
    """An entry of /v1/models. Only vLLM gives a model's path (`root`) and an adapter's base (`parent`)."""

    id: str
    owned_by: str | None = None
    root: str | None = None
    parent: str | None = None


class ServerAddress(NamedTuple):
    """Identifies a server. The route prefix counts, because a gateway can lead to several providers."""

    scheme: str
    host: str
    port: int
    route_prefix: str


class ApiClient:
    """A connection to the server in `config.model`. Several threads may use it at once.

    Args:
        key_setting: The setting behind `config.api_key_env`, for messages.

    Raises:
        ConfigError: The URL is invalid, or the variable in `api_key_env` isn't set.

    Attributes:
        url: The API's base URL, without a password, query or model name.
        requested_name: The part after `#`, if any.
    """

    def __init__(self, config: InferenceConfig, *, key_setting: str = "api_key_env") -> None:
        import openai

        if not config.is_server:
            raise ConfigError("server URL", "doesn't begin with http:// or https://.", "Write http://HOST:PORT#NAME.")
        address, _, self.requested_name = strip_url_secrets(config.model).partition("#")
        parts = urlsplit(config.model)
        query = dict(parse_qsl(parts.query))
        has_version = re.search(r"/v\d", parts.path) or "api-version" in query  # such as Gemini's and Azure's URLs
        self.url = address.rstrip("/") + ("" if has_version else "/v1")
        self._key_variable = config.api_key_env or find_key_variable(self.url)
        self._key_setting = key_setting
        api_key = os.environ.get(self._key_variable or "", "").strip()
        if config.api_key_env and not api_key:  # the value isn't shown, since it may be the key itself
            remedy = "Export the key in an environment variable, and give that variable's name."
            raise ConfigError(key_setting, "names an environment variable that isn't set.", remedy)
        self._secrets = [api_key, *query.values()]
        options = config.request_options
        headers = _omit_openai_headers(self.url) | (options.get("extra_headers") or {})
        headers["Authorization"] = f"Bearer {api_key or 'none'}"
        if parts.username or parts.password:
            user = unquote(parts.username or "")
            password = unquote(parts.password or "")
            credentials = base64.b64encode(f"{user}:{password}".encode()).decode()
            headers["Authorization"] = f"Basic {credentials}"
            self._secrets += [password or user, credentials]
        for name in ("httpx", "httpx2"):  # they would log each request, with its query
            logging.getLogger(name).setLevel(logging.WARNING)
        is_remote = not is_loopback_url(self.url)
        self._openai = openai.OpenAI(
            base_url=self.url,
            api_key=api_key or "none",
            max_retries=MAX_RETRIES,
            timeout=options.get("timeout") or openai.NOT_GIVEN,
            default_headers=headers,
            default_query=query | (options.get("extra_query") or {}),
            # A server on this machine needs no proxy, and its certificate is for its public name.
            http_client=openai.DefaultHttpxClient(trust_env=is_remote, verify=is_remote),
        )
        self._concurrency = get_concurrency(config)
        self._window = threading.Semaphore(self._concurrency)

    @cached_property
    def model(self) -> str:
        """The served name of the model or adapter in the URL. A server's only model needs no name.

        Raises:
            ConfigError: The URL could mean several models.
            ServingError: The server fails, or has no such model.
        """
        name = self.requested_name
        names = [card.id for card in self._cards]
        if name in names:
            return name
        matches = [served for served in names if not name or served.endswith(f":{name}")]
        if len(matches) > 1:
            problem = f"has {format_count(len(matches), 'model')}: {join_names(matches)}."
            raise ConfigError(self.url, problem, f"Add a name: {self.url}#NAME")
        if matches:
            return matches[0]
        # Hosted APIs accept unlisted aliases, but llama.cpp and others would answer with the model they have.
        is_self_hosted = self.is_vllm or self.is_llama_cpp or is_loopback_url(self.url)
        may_be_idle_adapter = self.is_vllm and name.rpartition(":")[0] in names  # unlisted while scaled to zero
        if names and is_self_hosted and not may_be_idle_adapter:
            raise ServingError(self.url, f"does not serve {name}.", suggest_name(name, names))
        return name

    @property
    def is_vllm(self) -> bool:
        """Whether the server says that it's vLLM. Other servers may reject vLLM's parameters."""
        return any(card.owned_by == "vllm" for card in self._cards)

    @property
    def is_llama_cpp(self) -> bool:
        """Whether the server says that it's llama.cpp."""
        return any(card.owned_by == "llamacpp" for card in self._cards)

    def list_models(self) -> list[ModelCard]:
        """Returns the models that the server has now. Raises ServingError if it lists none."""
        import openai

        try:
            listing: Any = self._openai.get("models", cast_to=object, options={"max_retries": 0})
            cards = [ModelCard.model_validate(entry) for entry in listing["data"]]
        except openai.APIError as error:
            raise self._explain_error(error) from None
        except (ValueError, TypeError, KeyError):  # such as a web page
            cards = []
        if not cards:
            raise ServingError(self.url, "lists no models.", _CHECK_URL)
        return cards

    def post(self, route: str, body: JsonObject, *, required: str = "choices") -> JsonObject:
        """Returns the response to a request, which waits while `concurrency` others are running.

        Args:
            route: Relative to `url`, such as `completions`.
            required: A field that every valid response has.

        Raises:
            RequestFailed: The server returns an error, or doesn't respond.
            ServingError: The response isn't valid.
        """
        import openai

        try:
            with self._window:
                response = self._openai.post(urljoin(f"{self.url}/", route), body=body, cast_to=object)
        except openai.APIError as error:
            raise self._explain_error(error) from None
        except ValueError:  # it isn't JSON
            response = None
        if not isinstance(response, dict) or response.get(required) is None:
            raise ServingError(self.url, f"its response has no {required}.", _CHECK_URL)
        return response

    def stream(self, route: str, body: JsonObject) -> Generator[JsonObject, None, None]:
        """Yields a response's events. Raises RequestFailed if the server returns an error or disconnects."""
        import openai

        body = {**body, "stream": True}
        try:
            events: Any = self._openai.post(
                route, body=body, cast_to=object, stream=True, stream_cls=openai.Stream[object]
            )
            with events:
                yield from events
        except openai.APIError as error:
            raise self._explain_error(error) from None

    def map_unordered(
        self, send: Callable[[_Item], _Result], items: Sequence[_Item]
    ) -> Generator[tuple[int, _Result], None, None]:
        """Yields each item's index and result as soon as it's ready, and starts the next item at once."""
        # Unlike ThreadPoolExecutor, this pool doesn't wait for running requests after an error or Ctrl-C.
        with ThreadPool(min(self._concurrency, len(items)) or 1) as pool:
            yield from pool.imap_unordered(lambda index: (index, send(items[index])), range(len(items)))

    def close(self) -> None:
        """Closes the connections."""
        self._openai.close()

    @cached_property
    def _cards(self) -> list[ModelCard]:
        """The listed models. If the URL names a model, the server needs no list, and the key no access to it."""
        try:
            return self.list_models()
        except ServingError as error:
            is_temporary = isinstance(error, RequestFailed) and error.status not in (400, 401, 403, 404, 405, 501)
            if is_temporary or not self.requested_name:
                raise
            return []

    def _explain_error(self, error: "APIError") -> RequestFailed:
        status = getattr(error, "status_code", None)
        if status is None and not error.body:
            problem = "is not responding"
            remedy = "Check the URL, and that the server is running."
        elif status in (401, 403):
            problem = "rejected the API key"
            remedy = f"Set {self._key_setting} to the name of the environment variable with this server's key."
            if self._key_variable:
                remedy = f"Set the environment variable {self._key_variable}, or name another with {self._key_setting}."
        elif status in (404, 405, 501):
            problem = "has no such model or route"
            remedy = "Check the model name and the URL's route prefix. Embedding and reward models can't generate text."
        elif status == 429:
            problem = "is rate limiting requests"
            remedy = "Lower concurrency or raise your quota, and try again."
        elif status is None or status >= 500:  # an error within a stream has no status
            problem = "returned a server error"
            remedy = "Check the server's log, and try again."
        else:
            problem = "rejected the request"
            remedy = "Check the sampling settings and request_options, and try again."
        reason = self._format_reason(error)
        failure = RequestFailed(self.url, f"{problem} ({reason}).", remedy)
        failure.status = status
        if status == 413 or (status in (400, 422) and _get_error_message(error)):
            is_too_long = status == 413 or _TOO_LONG.search(f"{error.code} {reason}")
            failure.refusal = Refusal("too_long" if is_too_long else "refused", f"the server rejected it ({reason}).")
        return failure

    def _format_reason(self, error: "APIError") -> str:
        """Returns the status and the message of an error, without secrets that the server repeats."""
        status = getattr(error, "status_code", None)
        reason = first_line(error.__cause__ or error) if status is None else f"{status} {_get_error_message(error)}"
        for secret in self._secrets:
            if len(secret) >= _MIN_SECRET_CHARS:
                reason = reason.replace(secret, "REMOVED")
        return " ".join(reason.split()).rstrip(".")


def identify_served_model(config: InferenceConfig) -> str:
    """Returns `URL#NAME` without secrets, with the name that the server has now."""
    with closing(ApiClient(config)) as client:
        return f"{client.url}#{client.model}"


def get_concurrency(config: InferenceConfig) -> int:
    """Returns how many requests the server in `config.model` gets at a time."""
    return config.concurrency or (64 if is_loopback_url(config.model) else 8)


def find_key_variable(url: str) -> str | None:
    """Returns the environment variable with a server's default key, or None if no key is known to belong to it."""
    address = parse_server_address(url)
    if address is None:
        return None
    is_openai = address.scheme == "https" and f".{address.host}".endswith(".api.openai.com")
    if is_openai or address == parse_server_address(os.environ.get("OPENAI_BASE_URL", "")):
        return "OPENAI_API_KEY"
    return "VLLM_API_KEY" if is_loopback_url(url) else None


def parse_server_address(url: str) -> ServerAddress | None:
    """Returns the server that a URL points to, or None if it isn't a valid HTTP URL."""
    try:
        parts = urlsplit(url)
        default_port = {"http": 80, "https": 443}[parts.scheme]
        prefix = parts.path.rstrip("/").removesuffix("/v1")
        return ServerAddress(parts.scheme, parts.hostname or "", parts.port or default_port, prefix)
    except (KeyError, ValueError):
        return None


def strip_url_secrets(model: str) -> str:
    """Strips the user, password and query from a URL. Other model names pass through.

    Raises:
        ConfigError: The URL is invalid. The message doesn't repeat it.
    """
    if not is_server_url(model):
        return model
    try:
        parts = urlsplit(model)
        is_valid = bool(parts.hostname) and parts.port != 0 and "@" not in parts.path
    except ValueError:  # the port is not a number
        is_valid = False
    if not is_valid:
        remedy = "Write http://HOST:PORT/v1#NAME. In a password, write # as %23, / as %2F and ? as %3F."
        raise ConfigError("server URL", "is not valid.", remedy)
    return parts._replace(netloc=parts.netloc.rpartition("@")[2], query="").geturl()


def _omit_openai_headers(url: str) -> JsonObject:
    """Turns off the headers that OpenAI's client takes from the environment, unless they're meant for this server."""
    from openai import omit

    if find_key_variable(url) == "OPENAI_API_KEY":
        return {}
    custom = re.findall(r"(?im)^\s*(?!authorization)([\w-]+)\s*:", os.environ.get("OPENAI_CUSTOM_HEADERS", ""))
    return dict.fromkeys(["OpenAI-Organization", "OpenAI-Project", *custom], omit)


def _get_error_message(error: "APIError") -> str:
    """Returns the message in the body of an error response. Empty if it has none, as for a web page."""
    if isinstance(error.body, Mapping):
        return str(error.body.get("message") or error.body.get("detail") or "")
    if isinstance(error.body, str) and not error.body.startswith("<"):
        return error.body
    return ""

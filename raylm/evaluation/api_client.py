"""A client for OpenAI-compatible servers, used for judges and for served models under evaluation.

An error specific to one request is recorded as that row's result, as with a local model. Any other error stops the
command. A URL's password and query are sent to the server but never appear in messages or files.
"""

import base64
import functools
import os
import re
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from http import HTTPStatus
from typing import TYPE_CHECKING, Any
from urllib.parse import parse_qsl, unquote, urljoin, urlsplit

from raylm.config.engine import check_no_secrets
from raylm.config.evaluation import EvaluateConfig
from raylm.errors import ConfigError, ServingError, first_line
from raylm.inference.result_log import Line, ResultLog
from raylm.serving.client import find_key_variable, parse_server_address

if TYPE_CHECKING:
    from openai import APIError
    from openai.types import CompletionChoice, Model
    from openai.types.chat.chat_completion import Choice

BATCH_ROWS = 16
"""Rows that are sent and stored at once."""
NUM_REQUESTS = 8
"""Number of concurrent requests."""
MAX_RETRIES = 5
"""Retries per request, which wait about 15 seconds in total."""
_TOO_LONG = re.compile(
    r"context[ _](length|window|size)|maximum model length|too long|too many tokens|input token count", re.IGNORECASE
)
"""Matches the messages of vLLM, OpenAI, llama.cpp and others about a prompt that is too long."""
_CLIENT_OPTIONS = ("extra_headers", "extra_query", "timeout")
"""Options of OpenAI's client that are not part of the body of a request."""
_RESERVED_OPTIONS = ("model", "messages", "prompt", "n", "stream", "echo")
_MIN_SECRET_CHARS = 5
"""Shorter values are not removed from a server's messages, because they would match ordinary words and numbers."""


class RowRefused(Exception):
    """The server rejected one request. kind: `too_long` or `refused`."""

    def __init__(self, kind: str, problem: str) -> None:
        super().__init__(kind, problem)
        self.result = {"error": problem, "error_kind": kind}


class ApiClient:
    """A connection to a server. Its `url` has no password, query or model name."""

    def __init__(
        self,
        url: str,
        api_key_env: str | None,
        options_setting: str = "request_options",
        *,
        key_setting: str = "api_key_env",
    ) -> None:
        """Raises ConfigError for an invalid URL.

        Args:
            api_key_env: Environment variable with the API key. Default: see `find_key_variable`.
            options_setting: The setting behind the request parameters, for messages.
            key_setting: The setting behind `api_key_env`, for messages.
        """
        import openai

        self.url = strip_url_secrets(url).partition("#")[0]
        self._api_key_env = api_key_env or find_key_variable(self.url)
        self._key_setting = key_setting
        self._options_setting = options_setting
        parts = urlsplit(url)
        api_key = os.environ.get(self._api_key_env or "") or "none"
        query = dict(parse_qsl(parts.query))
        self._secrets = [api_key, *query.values()]
        headers = {}
        if parts.username or parts.password:
            user = unquote(parts.username or "")
            password = unquote(parts.password or "")
            credentials = base64.b64encode(f"{user}:{password}".encode()).decode()
            headers["Authorization"] = f"Basic {credentials}"
            self._secrets += [password or user, credentials]
        self._openai = openai.OpenAI(
            base_url=self.url, api_key=api_key, max_retries=MAX_RETRIES, default_headers=headers, default_query=query
        )

    def list_models(self) -> list["Model"]:
        """Returns the entries of /v1/models. Raises ServingError."""
        import openai

        try:
            return self._request_models()
        except openai.APIError as error:
            raise self._explain_error(error) from None

    @functools.cached_property
    def is_vllm(self) -> bool:
        """Whether the server identifies itself as vLLM. Other servers may reject vLLM's parameters.

        Raises:
            ServingError: It's unreachable or temporarily can't answer.
        """
        import openai

        try:
            return any(getattr(model, "owned_by", None) == "vllm" for model in self._request_models())
        except (openai.APIConnectionError, openai.RateLimitError, openai.InternalServerError) as error:
            if getattr(error, "status_code", None) == HTTPStatus.NOT_IMPLEMENTED:
                return False
            raise self._explain_error(error) from None
        except (openai.APIError, ServingError):  # not every server lists its models
            return False

    def complete(
        self, model: str, prompt: str | list[dict[str, Any]], options: Mapping[str, Any]
    ) -> "CompletionChoice | Choice":
        """Returns the first choice of a completion, or of a chat completion if the prompt is a list of messages.

        Args:
            options: Request parameters, including server-specific ones. None omits a parameter.

        Raises:
            RowRefused: The server rejects this prompt.
            ServingError: For errors that do not depend on the prompt.
        """
        import openai

        body: dict[str, Any] = {**options, **(options.get("extra_body") or {}), "extra_body": None}
        arguments = {key: body.pop(key) for key in _CLIENT_OPTIONS if key in body}
        arguments["extra_body"] = {key: value for key, value in body.items() if value is not None}
        try:
            if isinstance(prompt, str):
                response = self._openai.completions.create(model=model, prompt=prompt, **arguments)
            else:
                response = self._openai.chat.completions.create(model=model, messages=prompt, **arguments)
        except openai.APIError as error:
            raise self._build_refusal(error) or self._explain_error(error) from None
        except ValueError:  # the response is not JSON
            response = None
        choices = getattr(response, "choices", None)
        content_field = "text" if isinstance(prompt, str) else "message"
        if not choices or getattr(choices[0], content_field, None) is None:
            raise ServingError(self.url, "its response has no completion.", "Check the URL, which usually ends in /v1.")
        if choices[0].finish_reason in ("content_filter", "abort", "error"):
            raise RowRefused("refused", f"the server stopped the completion: {choices[0].finish_reason}.")
        return choices[0]

    def post(self, route: str, body: Mapping[str, Any], options: Mapping[str, Any], *, field: str) -> Any:
        """Sends a request that OpenAI's client has no types for, and returns one field of the JSON response.

        Args:
            route: Relative to the URL, such as `completions` or `../tokenize`.
            options: As for `complete`, but only the headers, the query and the timeout are used.

        Raises:
            RowRefused: The server rejects this body.
            ServingError: For errors that do not depend on the body.
        """
        import openai

        client = self._openai.with_options(
            default_headers=options.get("extra_headers"),
            default_query=options.get("extra_query"),
            timeout=options.get("timeout") or openai.NOT_GIVEN,
        )
        url = urljoin(f"{self.url.rstrip('/')}/", route)
        try:
            response = client.post(url, body=body, cast_to=object)
        except openai.APIError as error:
            raise self._build_refusal(error) or self._explain_error(error, url) from None
        if not isinstance(response, dict) or field not in response:
            raise ServingError(url, f"its response has no {field}.", "Check the URL, which usually ends in /v1.")
        return response[field]

    def request_all(
        self,
        rows: Sequence[Line],
        request: Callable[[Line], Line],
        result_log: ResultLog,
        num_requests: int = NUM_REQUESTS,
    ) -> None:
        """Calls `request` for each row without a result, in several threads, and logs the results.

        Raises:
            ServingError: The server fails or doesn't respond.
        """
        with ThreadPoolExecutor(num_requests) as pool:
            for start in result_log.list_missing_batches(len(rows), BATCH_ROWS):
                lines = list(pool.map(request, rows[start : start + BATCH_ROWS]))
                if start == 0:
                    self.check_refusals(lines)
                result_log.add_lines(start, lines, len(rows))

    def check_refusals(self, lines: Sequence[Line]) -> None:
        """Raises ServingError if the server rejected all of these rows, a sign that the rows aren't at fault."""
        if all(line.get("error_kind") == "refused" for line in lines):
            remedy = f"Check the model and the settings, such as {self._options_setting}."
            raise ServingError(self.url, f"rejected all of the first rows: {lines[0]['error']}", remedy)

    def _request_models(self) -> list["Model"]:
        try:
            return list(self._openai.with_options(max_retries=0).models.list())
        except (ValueError, AttributeError):  # such as a web page
            raise ServingError(self.url, "lists no models.", "Check the URL, which usually ends in /v1.") from None

    def _build_refusal(self, error: "APIError") -> RowRefused | None:
        """Returns the error of a row, or None if the server gives no reason that can depend on the row."""
        status = getattr(error, "status_code", None)
        if status not in (400, 413, 422):
            return None
        problem = f"the server rejected it ({self._format_reason(error)})."
        if status == 413 or _TOO_LONG.search(f"{error.code} {problem}"):
            return RowRefused("too_long", problem)
        if _get_error_message(error):
            return RowRefused("refused", problem)
        return None

    def _explain_error(self, error: "APIError", url: str | None = None) -> ServingError:
        status = getattr(error, "status_code", None)
        if status is None:
            problem = "is not responding"
            remedy = "Check the URL, and that the server is running."
        elif status in (401, 403):
            problem = "rejected the API key"
            remedy = f"Set {self._key_setting} to the name of the environment variable with this server's key."
            if self._api_key_env:
                remedy = (
                    f"Set the environment variable {self._api_key_env}, or name another one with {self._key_setting}."
                )
        elif status in (404, 405, 501):
            problem = "has no such model or route"
            remedy = "Check the model name and the URL, which usually ends in /v1. "
            remedy += "Embedding and reward models cannot generate text."
        elif status == 429:
            problem = "is rate limiting requests"
            remedy = "Raise the rate limit or the quota, and run the same command again."
        elif status >= 500:
            problem = "returned a server error"
            remedy = "Check the server's log, and run the same command again."
        else:
            problem = "rejected the request"
            remedy = f"Check {self._options_setting}, and run the same command again."
        return ServingError(url or self.url, f"{problem} ({self._format_reason(error)}).", remedy)

    def _format_reason(self, error: "APIError") -> str:
        """Returns the status and the message of an error, without secrets that the server repeats."""
        status = getattr(error, "status_code", None)
        reason = first_line(error.__cause__ or error) if status is None else f"{status} {_get_error_message(error)}"
        for secret in self._secrets:
            if len(secret) >= _MIN_SECRET_CHARS:
                reason = reason.replace(secret, "REMOVED")
        return " ".join(reason.split()).rstrip(".")


def connect_to_model(config: EvaluateConfig, url: str) -> ApiClient:
    """Returns a client with the API key for `model` or `against`. url: either one, possibly with its name added."""
    against = (config.against or "").removesuffix("#")
    is_against = url != config.model and against in (url, url.partition("#")[0])
    has_two_servers = is_server_url(config.model) and parse_server_address(config.model) != parse_server_address(url)
    if has_two_servers or (is_against and config.against_api_key_env):
        return ApiClient(url, config.against_api_key_env, key_setting="against_api_key_env")
    return ApiClient(url, config.api_key_env)


def is_server_url(model: str) -> bool:
    """Returns whether a model is given as a server URL."""
    return model.lower().startswith(("http://", "https://"))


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


def check_request_options(options: Mapping[str, Any], setting: str) -> None:
    """Raises ConfigError for secrets and for request parameters that raylm sets itself."""
    check_no_secrets(options, setting)
    for key in [*options, *(options.get("extra_body") or ())]:
        if key in _RESERVED_OPTIONS:
            raise ConfigError(f"{setting}.{key}", "cannot be set: each request asks for one completion.", "Remove it.")


def _get_error_message(error: "APIError") -> str:
    """Returns the message in the body of an error response. Empty if it has none, as for a web page."""
    if isinstance(error.body, Mapping):
        return str(error.body.get("message") or error.body.get("detail") or "")
    if isinstance(error.body, str) and not error.body.startswith("<"):
        return error.body
    return ""

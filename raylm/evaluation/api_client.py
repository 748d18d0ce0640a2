"""Requests to a server with OpenAI's API: a judge, or a model to evaluate.

An error that concerns one request becomes the result of its row, as with a local model. Any other error stops the
command. The password and the query of an address are sent, but they are in no message and no file.
"""

import base64
import functools
import os
import re
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from http import HTTPStatus
from typing import Any
from urllib.parse import parse_qsl, unquote, urlsplit

from raylm.config.engine import check_no_secrets
from raylm.errors import ConfigError, ServingError, first_line
from raylm.inference.result_log import ResultLog

Line = dict[str, Any]

BATCH_ROWS = 16
"""Rows that are sent and stored at once."""
_NUM_REQUESTS = 8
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
    """A server has refused one request. kind: `too_long` or `refused`."""

    def __init__(self, kind: str, problem: str) -> None:
        super().__init__(kind, problem)
        self.result = {"error": problem, "error_kind": kind}


class ApiClient:
    """A connection to a server. url: its address without password, query and model name."""

    def __init__(self, address: str, api_key_env: str, options_setting: str = "request_options") -> None:
        """api_key_env: environment variable with the API key. options_setting: name of the setting with the parameters
        of the requests, for messages. Raises ConfigError for an invalid address."""
        import openai

        self.url = strip_url_secrets(address).partition("#")[0]
        self._api_key_env = api_key_env
        self._options_setting = options_setting
        parts = urlsplit(address)
        api_key = os.environ.get(api_key_env) or "none"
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
            base_url=self.url, api_key=api_key, max_retries=5, default_headers=headers, default_query=query
        )

    def list_models(self) -> list[str]:
        """Returns the names of the models. Raises ServingError."""
        import openai

        try:
            return [model.id for model in self._request_models()]
        except openai.APIError as error:
            raise self._explain(error) from None

    @functools.cached_property
    def is_vllm(self) -> bool:
        """Whether the server says that it is vLLM. Other servers may refuse vLLM's parameters. Raises ServingError if
        it cannot be reached, or cannot tell now."""
        import openai

        try:
            return any(getattr(model, "owned_by", None) == "vllm" for model in self._request_models())
        except (openai.APIConnectionError, openai.RateLimitError, openai.InternalServerError) as error:
            if getattr(error, "status_code", None) == HTTPStatus.NOT_IMPLEMENTED:
                return False
            raise self._explain(error) from None
        except (openai.APIError, ServingError):  # not every server lists its models
            return False

    def complete(self, model: str, prompt: str | list[Any], options: Mapping[str, Any]) -> Any:
        """Returns the first choice of a completion, or of a chat completion if the prompt is a list of messages.

        options: parameters of the request, also those that only some servers know. None omits a parameter. Raises
        RowRefused, and ServingError for errors that do not depend on the prompt.
        """
        import openai

        # raylm's server would record the questions of a test, and a later run could train on them.
        body: dict[str, Any] = {"store": False} if self.is_vllm and not isinstance(prompt, str) else {}
        body |= {**options, **(options.get("extra_body") or {}), "extra_body": None}
        arguments = {key: body.pop(key) for key in _CLIENT_OPTIONS if key in body}
        arguments["extra_body"] = {key: value for key, value in body.items() if value is not None}
        try:
            if isinstance(prompt, str):
                response: Any = self._openai.completions.create(model=model, prompt=prompt, **arguments)
            else:
                response = self._openai.chat.completions.create(model=model, messages=prompt, **arguments)
        except openai.APIError as error:
            raise self._refusal(error) or self._explain(error) from None
        except ValueError:  # the response is not JSON
            response = None
        choices = getattr(response, "choices", None)
        if not choices or getattr(choices[0], "text" if isinstance(prompt, str) else "message", None) is None:
            raise ServingError(self.url, "its response has no answer.", "Check the address, which usually ends in /v1.")
        if choices[0].finish_reason in ("content_filter", "abort", "error"):
            raise RowRefused("refused", f"the server has stopped the answer: {choices[0].finish_reason}.")
        return choices[0]

    def ask_all(
        self, rows: Sequence[Line], ask: Callable[[Line], Line], answers: ResultLog, num_requests: int = _NUM_REQUESTS
    ) -> None:
        """Calls `ask` for each row without a result, and stores the results. Raises ServingError."""
        with ThreadPoolExecutor(num_requests) as pool:
            for start in answers.missing(len(rows), BATCH_ROWS):
                lines = list(pool.map(ask, rows[start : start + BATCH_ROWS]))
                if start == 0:
                    self.check_refusals(lines)
                answers.add_lines(start, lines, len(rows))

    def check_refusals(self, lines: Sequence[Line]) -> None:
        """Raises ServingError if the server has refused all these rows, which shows that the rows are not the cause."""
        if all(line.get("error_kind") == "refused" for line in lines):
            remedy = f"Check the model and the settings, such as {self._options_setting}."
            raise ServingError(self.url, f"answers none of the first rows: {lines[0]['error']}", remedy)

    def _request_models(self) -> list[Any]:
        try:
            return list(self._openai.with_options(max_retries=0).models.list())
        except (ValueError, AttributeError):  # such as a web page
            raise ServingError(self.url, "lists no models.", "Check the address, which usually ends in /v1.") from None

    def _refusal(self, error: Any) -> RowRefused | None:
        """Returns the error of a row, or None if the server gives no reason that can depend on the row."""
        status = getattr(error, "status_code", None)
        if status not in (400, 413, 422):
            return None
        problem = f"the server refuses it ({self._reason(error)})."
        if status == 413 or _TOO_LONG.search(f"{error.code} {problem}"):
            return RowRefused("too_long", problem)
        return RowRefused("refused", problem) if _message_of(error) else None

    def _explain(self, error: Any) -> ServingError:
        status = getattr(error, "status_code", None)
        if status is None:
            problem = "does not answer"
            remedy = "Check the address, and that the server is running."
        elif status in (401, 403):
            problem = "refuses the API key"
            remedy = f"Set the environment variable {self._api_key_env}, or name another one with api_key_env."
        elif status in (404, 405, 501):
            problem = "has no such model or route"
            remedy = "Check the name of the model, and the address, which usually ends in /v1. "
            remedy += "An embedding model or a reward model cannot write answers."
        elif status == 429:
            problem = "limits the requests"
            remedy = "Raise the rate limit or the quota, and run the same command again."
        elif status >= 500:
            problem = "has failed"
            remedy = "Read the log of the server, and run the same command again."
        else:
            problem = "refuses the request"
            remedy = f"Check {self._options_setting}, and run the same command again."
        return ServingError(self.url, f"{problem} ({self._reason(error)}).", remedy)

    def _reason(self, error: Any) -> str:
        """Returns the status and the message of an error, without secrets that the server repeats."""
        status = getattr(error, "status_code", None)
        reason = first_line(error.__cause__ or error) if status is None else f"{status} {_message_of(error)}"
        for secret in self._secrets:
            if len(secret) >= _MIN_SECRET_CHARS:
                reason = reason.replace(secret, "REMOVED")
        return " ".join(reason.split()).rstrip(".")


def is_server_url(model: str) -> bool:
    """Returns whether a model is the address of a server."""
    return model.lower().startswith(("http://", "https://"))


def strip_url_secrets(model: str) -> str:
    """Returns an address without its user, password and query, and other models unchanged. Raises ConfigError for an
    invalid address, without showing it."""
    if not is_server_url(model):
        return model
    try:
        parts = urlsplit(model)
        is_valid = bool(parts.hostname) and parts.port != 0 and "@" not in parts.path
    except ValueError:  # the port is not a number
        is_valid = False
    if not is_valid:
        remedy = "Write http://HOST:PORT/v1#NAME. In a password, write # as %23, / as %2F and ? as %3F."
        raise ConfigError("the address of the server", "is not valid.", remedy)
    return parts._replace(netloc=parts.netloc.rpartition("@")[2], query="").geturl()


def check_request_options(options: Mapping[str, Any], setting: str) -> None:
    """Raises ConfigError for parameters of requests that raylm sets itself, and for secrets."""
    check_no_secrets(options, setting)
    for key in [*options, *(options.get("extra_body") or ())]:
        if key in _RESERVED_OPTIONS:
            raise ConfigError(f"{setting}.{key}", "cannot be set: each request asks for one answer.", "Remove it.")


def _message_of(error: Any) -> str:
    """Returns the message in the body of an error response. Empty if it has none, as for a web page."""
    if isinstance(error.body, Mapping):
        return str(error.body.get("message") or error.body.get("detail") or "")
    return error.body if isinstance(error.body, str) and not error.body.startswith("<") else ""

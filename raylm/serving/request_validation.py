"""Refuses requests (400) that would exhaust the server's time or memory, or that the model cannot serve."""

import json
import re
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from itertools import chain
from typing import TYPE_CHECKING, Any, NamedTuple

from pydantic import JsonValue

from raylm.engines.openai_app import add_json_body_hook
from raylm.engines.vllm_errors import make_validation_error
from raylm.serving.middleware.asgi import get_route

if TYPE_CHECKING:
    from fastapi import FastAPI, Request

MAX_ENTRIES = 2048
"""Maximum number of prompts in a request, as in OpenAI's API, and of completions for all of them together.

Without a limit, one small request could occupy the engine for hours.
"""
_GENERATING_ROUTES = ("/v1/chat/completions", "/v1/messages", "/v1/responses")
_LONG_REPETITION = re.compile(r"\{(\d*,)?0*[1-9]\d{3}")  # 1000 or more, as in a{1000} and a{2,1000}
_MAX_ITEMS = 1_000_000
_PART_LISTS = ("content", "content_parts", "output")
"""Keys under which vLLM's routes accept content parts, such as images."""


class InvalidParameter(NamedTuple):
    """The reason why a request is refused."""

    parameter: str
    message: str


def add_request_validation(
    app: "FastAPI",
    *,
    supports_auto_tool_choice: bool,
    load_adapter: Callable[[JsonValue], Awaitable[None]] | None = None,
) -> None:
    """Adds the checks to vLLM's routes. They run before tokenization and raise vLLM's own errors.

    supports_auto_tool_choice: False if only forced tool calls work.
    load_adapter: called with the `model` of each request.
    """

    async def validate(raw_request: "Request", body: dict[str, Any]) -> None:
        route = get_route(raw_request.scope)
        only_counts_tokens = route not in _GENERATING_ROUTES
        allows_auto = supports_auto_tool_choice or only_counts_tokens
        invalid = find_too_many_entries(body) or check_tools(body, allows_auto) or find_costly_schema(body)
        if invalid:
            raise make_validation_error(invalid.message, invalid.parameter)
        remove_media_ids(body)
        # vLLM looks up requests and stored responses by id, so a client must not be able to reuse another client's.
        body.pop("request_id", None)
        if load_adapter is not None:
            await load_adapter(body.get("model"))

    add_json_body_hook(app, validate)


def remove_media_ids(body: Mapping[str, Any]) -> None:
    """Removes `uuid` from the content parts of a request.

    vLLM would use it as the key of an image in caches that all API keys share, so a client could read or replace the
    image of another.
    """
    pending = [body, *body.values()]
    while pending:
        value = pending.pop()
        if isinstance(value, list):
            pending += value
        elif isinstance(value, Mapping):
            part_lists = [value[key] for key in _PART_LISTS if isinstance(value.get(key), list)]
            for part in chain.from_iterable(part_lists):
                if isinstance(part, dict):
                    part.pop("uuid", None)


def find_too_many_entries(body: Mapping[str, Any]) -> InvalidParameter | None:
    """Returns the reason to refuse a request with too many prompts or completions, else None."""
    for key, value in body.items():
        # A list of token ids is one prompt, and so is a list of messages.
        if isinstance(value, list) and len(value) > MAX_ENTRIES and isinstance(value[0], str | list):
            message = f"{key} has {len(value)} entries, and at most {MAX_ENTRIES} are allowed. Send several requests."
            return InvalidParameter(key, message)
    prompts = body.get("prompt")
    n = body.get("n")
    if (
        isinstance(prompts, list)
        and isinstance(n, int)
        and len(prompts) * n > MAX_ENTRIES
        and not isinstance(prompts[0], int)  # the token ids of one prompt
    ):
        message = f"{len(prompts)} prompts with {n} completions each exceed the limit of {MAX_ENTRIES} completions."
        return InvalidParameter("n", message)
    return None


def check_tools(body: Mapping[str, Any], supports_auto_tool_choice: bool) -> InvalidParameter | None:
    """Returns the reason to refuse a request that lets the model choose a tool if that is not supported, else None.

    If the request forces a call, sets `strict` for each tool that does not set it, so that the arguments follow the
    schema. vLLM's `tool_strict_level=parameter` would do this for all requests with tools. One schema that xgrammar
    does not support would then fail every request of an agent.
    """
    functions = _list_functions(body)
    if functions and not supports_auto_tool_choice and _get_tool_choice(body) == "auto":
        return InvalidParameter(
            "tool_choice",
            "The server does not know how this model writes tool calls. Force a call with tool_choice, or start the "
            "server with tool_call_parser=NAME.",
        )
    if not _forces_call(body):
        return None
    for function in functions:
        if function.get("strict") is None:
            function["strict"] = True
            if function.get("parameters") is None and "input_schema" not in function:
                function["parameters"] = {"type": "object", "properties": {}}  # vLLM would allow any JSON value
    return None


def find_costly_schema(body: Mapping[str, Any]) -> InvalidParameter | None:
    """Returns the reason to refuse a JSON schema that would block the server or exhaust its memory, else None.

    xgrammar's time grows with the square of a repetition in `pattern`, and llguidance allocates memory for `minItems`
    and `maxItems`. The schema of a tool is compiled only if a call is forced or the tool is strict.
    """
    is_forced = _forces_call(body)
    pending = [body.get(key) for key in ("response_format", "structured_outputs", "text")]
    pending += [function for function in _list_functions(body) if is_forced or function.get("strict")]
    while pending:
        value = pending.pop()
        if isinstance(value, str) and value.lstrip().startswith("{"):
            with suppress(ValueError, RecursionError):
                value = json.loads(value)  # a schema can be JSON text
        if isinstance(value, list):
            pending += value
        if not isinstance(value, Mapping):
            continue
        pending += value.values()
        for key in ("minItems", "maxItems"):
            if isinstance(value.get(key), int | float) and value[key] > _MAX_ITEMS:
                return InvalidParameter(key, f"{key} must be at most {_MAX_ITEMS}, got {value[key]}.")
        if isinstance(value.get("pattern"), str) and _LONG_REPETITION.search(value["pattern"]):
            message = "Repetitions in the pattern of a schema must be below 1000. Use maxLength instead."
            return InvalidParameter("pattern", message)
    return None


def _forces_call(body: Mapping[str, Any]) -> bool:
    return _get_tool_choice(body) not in ("auto", "none")


def _get_tool_choice(body: Mapping[str, Any]) -> JsonValue:
    """Returns `auto`, `none`, or another value if the request forces a call."""
    choice = body.get("tool_choice") or "auto"
    if isinstance(choice, Mapping):
        return choice.get("mode") or choice.get("type")
    return choice


def _list_functions(body: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Returns the functions among a request's tools, in the format of any route."""
    tools = body.get("tools")
    if not isinstance(tools, list):
        return []
    candidates = [tool.get("function", tool) for tool in tools if isinstance(tool, dict)]
    return [function for function in candidates if isinstance(function, dict)]

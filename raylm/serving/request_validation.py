"""Refuses requests (400) that would exhaust the server's time or memory, or whose structure vLLM cannot compile."""

import json
import re
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from itertools import chain
from typing import TYPE_CHECKING, Any

from raylm.engines.openai_app import add_json_body_hook
from raylm.engines.vllm_errors import make_validation_error
from raylm.serving.recording.recorder import assign_id

if TYPE_CHECKING:
    from fastapi import FastAPI, Request

MAX_ENTRIES = 2048
"""Maximum number of prompts in a request, as in OpenAI's API, and of answers to all of them together.

Without a limit, one small request could occupy the engine for hours.
"""
_CHOICE_ROUTES = ("/v1/chat/completions", "/v1/messages", "/v1/responses")
_LONG_REPETITION = re.compile(r"\{(\d*,)?0*[1-9]\d{3}")  # 1000 or more, as in a{1000} and a{2,1000}
_MAX_ITEMS = 1_000_000
_PART_LISTS = ("content", "content_parts", "output")
"""Keys under which vLLM's routes accept content parts, such as images."""


def add_request_validation(
    app: "FastAPI", *, supports_auto_tool_choice: bool, load_adapter: Callable[[Any], Awaitable[None]] | None = None
) -> None:
    """Adds the checks to vLLM's routes. They run before tokenization and raise vLLM's own errors.

    supports_auto_tool_choice: False if only forced tool calls work.
    load_adapter: called with the `model` of each request.
    """

    async def validate(raw_request: "Request", content: dict[str, Any]) -> None:
        may_choose = supports_auto_tool_choice or raw_request.url.path not in _CHOICE_ROUTES  # others only count tokens
        if problem := find_too_many_entries(content) or check_tools(content, may_choose) or find_costly_schema(content):
            parameter, message = problem
            raise make_validation_error(message, parameter)
        remove_media_ids(content)
        assign_id(raw_request.scope, content)
        if load_adapter is not None:
            await load_adapter(content.get("model"))

    add_json_body_hook(app, validate)


def remove_media_ids(content: Mapping[str, Any]) -> None:
    """Removes `uuid` from the content parts of a request. vLLM would use it as the key of an image in caches that all
    API keys share, so a client could read or replace the image of another."""
    waiting = [content, *content.values()]
    while waiting:
        value = waiting.pop()
        if isinstance(value, list):
            waiting += value
        elif isinstance(value, Mapping):
            part_lists = [value[key] for key in _PART_LISTS if isinstance(value.get(key), list)]
            for part in chain.from_iterable(part_lists):
                if isinstance(part, dict):
                    part.pop("uuid", None)


def find_too_many_entries(content: Mapping[str, Any]) -> tuple[str, str] | None:
    """Returns the parameter and the message of the error if a request has too many prompts or answers, else None."""
    for key, value in content.items():
        # A list of token ids is one prompt, and so is a list of messages.
        if isinstance(value, list) and len(value) > MAX_ENTRIES and isinstance(value[0], str | list):
            return key, f"{key} has {len(value)} entries, and at most {MAX_ENTRIES} are allowed. Send several requests."
    prompts = content.get("prompt")
    answers = content.get("n")
    if (
        isinstance(prompts, list)
        and isinstance(answers, int)
        and len(prompts) * answers > MAX_ENTRIES
        and not isinstance(prompts[0], int)  # the token ids of one prompt
    ):
        return "n", f"{len(prompts)} prompts with {answers} answers each exceed the limit of {MAX_ENTRIES} answers."
    return None


def check_tools(content: Mapping[str, Any], supports_auto_tool_choice: bool) -> tuple[str, str] | None:
    """Same as `find_too_many_entries`, for requests that let the model choose a tool although
    `supports_auto_tool_choice` is False.

    If the request forces a call, sets `strict` for each tool that does not set it, so that the arguments follow the
    schema. vLLM's `tool_strict_level=parameter` would do this for all requests with tools. One schema that xgrammar
    does not support would then fail every request of an agent.
    """
    functions = _functions(content)
    if functions and not supports_auto_tool_choice and _tool_choice(content) == "auto":
        return "tool_choice", (
            "The server does not know how this model writes tool calls. Force a call with tool_choice, or start the "
            "server with tool_call_parser=NAME."
        )
    for function in functions if _tool_choice(content) not in ("auto", "none") else ():
        if function.get("strict") is None:
            function["strict"] = True
            if function.get("parameters") is None and "input_schema" not in function:
                function["parameters"] = {"type": "object", "properties": {}}  # vLLM would allow any JSON value
    return None


def find_costly_schema(content: Mapping[str, Any]) -> tuple[str, str] | None:
    """Same as `find_too_many_entries`, for JSON schemas that would block the server for seconds or exhaust its memory.

    xgrammar's time grows with the square of a repetition in `pattern`, and llguidance allocates memory for `minItems`
    and `maxItems`. The schema of a tool is compiled only if a call is forced or the tool is strict.
    """
    is_forced = _tool_choice(content) not in ("auto", "none")
    waiting = [content.get(key) for key in ("response_format", "structured_outputs", "text")]
    waiting += [function for function in _functions(content) if is_forced or function.get("strict")]
    while waiting:
        value = waiting.pop()
        if isinstance(value, str) and value.lstrip().startswith("{"):
            with suppress(ValueError, RecursionError):
                value = json.loads(value)  # a schema can be JSON text
        if isinstance(value, list):
            waiting += value
        if not isinstance(value, Mapping):
            continue
        waiting += value.values()
        for key in ("minItems", "maxItems"):
            if isinstance(value.get(key), int | float) and value[key] > _MAX_ITEMS:
                return key, f"{key} must be at most {_MAX_ITEMS}, got {value[key]}."
        if isinstance(value.get("pattern"), str) and _LONG_REPETITION.search(value["pattern"]):
            return "pattern", "Repetitions in the pattern of a schema must be below 1000. Use maxLength instead."
    return None


def _tool_choice(content: Mapping[str, Any]) -> Any:
    """Returns `auto`, `none`, or another value if the request forces a call."""
    choice = content.get("tool_choice") or "auto"
    return choice.get("mode") or choice.get("type") if isinstance(choice, Mapping) else choice


def _functions(content: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Returns the functions among a request's tools, in the format of any route."""
    tools = content.get("tools")
    candidates = (
        (tool.get("function", tool) for tool in tools if isinstance(tool, dict)) if isinstance(tools, list) else ()
    )
    return [function for function in candidates if isinstance(function, dict)]

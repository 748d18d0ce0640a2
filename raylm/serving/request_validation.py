"""Rejects requests that the model can't serve or that cost too much (request_cost.py), and strips client ids."""

import os
from collections.abc import Awaitable, Callable, Collection, Mapping
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, Any, NamedTuple

from raylm.engines.openai_app import add_json_body_hook
from raylm.engines.request_parsing import add_parsed_body_hook, restrict_image_formats
from raylm.engines.stream_merging import allow_merging
from raylm.engines.vllm_errors import make_validation_error
from raylm.serving.middleware.asgi import Scope, get_route
from raylm.serving.request_cost import (
    PART_LISTS,
    check_image_sizes,
    check_nesting,
    check_request_cost,
    check_text_size,
    get_tool_choice,
)

if TYPE_CHECKING:
    from fastapi import FastAPI, Request

_GENERATING_ROUTES = ("/v1/chat/completions", "/v1/messages", "/v1/responses")


class InvalidParameter(NamedTuple):
    """Why a request was rejected."""

    parameter: str
    message: str


def add_request_validation(
    app: "FastAPI",
    *,
    supports_auto_tool_choice: bool,
    tokenizer_arguments: Collection[str],
    max_model_len: int = 0,
    load_adapter: Callable[[Scope, dict[str, Any]], Awaitable[None]] | None = None,
) -> None:
    """Adds the checks to vLLM's routes. They run before tokenization and raise vLLM's own errors.

    Args:
        supports_auto_tool_choice: False if only forced tool calls work.
        tokenizer_arguments: Keys that `chat_template_kwargs` may not have.
        max_model_len: The context length. Longer contexts allow more text per request.
        load_adapter: Called with the scope and body of each request.
    """

    async def validate(raw_request: "Request", body: dict[str, Any]) -> None:
        route = get_route(raw_request.scope)
        only_counts_tokens = route not in _GENERATING_ROUTES
        allows_auto = supports_auto_tool_choice or only_counts_tokens
        if invalid := check_tools(body, allows_auto) or check_history(body):
            raise make_validation_error(invalid.message, invalid.parameter)
        check_nesting(body)
        check_text_size(body, max_model_len)
        await check_image_sizes(body)  # the parsed content parts are iterators, which can only be read once
        remove_media_ids(body)
        # vLLM looks up requests and stored responses by id, so a client must not be able to reuse another client's.
        body.pop("request_id", None)
        allow_merging(app, route, body)
        if load_adapter is not None:
            await load_adapter(raw_request.scope, body)

    restrict_image_formats()
    add_json_body_hook(app, validate)
    add_parsed_body_hook(app, partial(check_request_cost, tokenizer_arguments=tokenizer_arguments))


def remove_media_ids(body: Mapping[str, Any]) -> None:
    """Removes `uuid` from a request's content parts.

    vLLM uses it as the key in image caches shared by all API keys, so one client could read or replace another's image.
    """
    pending = [body, *body.values()]
    while pending:
        value = pending.pop()
        if isinstance(value, list):
            pending += value
        elif isinstance(value, Mapping):
            part_lists = [value[key] for key in PART_LISTS if isinstance(value.get(key), list)]
            for part in chain.from_iterable(part_lists):
                if isinstance(part, dict):
                    part.pop("uuid", None)


def check_tools(body: Mapping[str, Any], supports_auto_tool_choice: bool) -> InvalidParameter | None:
    """Returns a rejection reason if the request needs automatic tool choice and that's unsupported, otherwise None.

    If the request forces a call, also defaults each tool's `strict` to true, so that the arguments follow the schema.
    vLLM's `tool_strict_level=parameter` would do this for every request with tools, so a single schema that xgrammar
    doesn't support would fail all of an agent's requests.
    """
    functions = _list_functions(body)
    if functions and not supports_auto_tool_choice and get_tool_choice(body) == "auto":
        return InvalidParameter(
            "tool_choice",
            "The server does not know how this model writes tool calls. Force a call with tool_choice, or start the "
            "server with tool_call_parser=NAME.",
        )
    if get_tool_choice(body) in ("auto", "none"):
        return None
    for function in functions:
        if function.get("strict") is None:
            function["strict"] = True
            if function.get("parameters") is None and "input_schema" not in function:
                function["parameters"] = {"type": "object", "properties": {}}  # vLLM would allow any JSON value
    return None


def check_history(body: Mapping[str, Any]) -> InvalidParameter | None:
    """Returns a rejection reason if the request continues a stored response. vLLM would only call its id unknown."""
    if body.get("previous_response_id") and not int(os.environ.get("VLLM_ENABLE_RESPONSES_API_STORE", "0")):
        message = "The server doesn't store responses. Send the whole conversation as input instead."
        return InvalidParameter("previous_response_id", message)
    return None


def _list_functions(body: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Returns the functions among a request's tools, in the format of any route."""
    tools = body.get("tools")
    if not isinstance(tools, list):
        return []
    candidates = [tool.get("function", tool) for tool in tools if isinstance(tool, dict)]
    return [function for function in candidates if isinstance(function, dict)]

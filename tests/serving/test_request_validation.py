"""The additional checks of requests to vLLM's routes, without an engine."""

import asyncio
import json
from typing import Any

import httpx
import pytest
from fastapi import Depends, FastAPI, Request

from raylm.serving.middleware.usage import UsageMiddleware
from raylm.serving.request_validation import (
    add_request_validation,
    check_tools,
    remove_media_ids,
)
from tests.serving.middleware.vllm_support import Engine

AUTO = {"type": "allowed_tools", "mode": "auto", "tools": []}


@pytest.mark.parametrize(
    ("choice", "is_forced"),
    [
        ({}, False),
        ({"tool_choice": None}, False),
        ({"tool_choice": "auto"}, False),
        ({"tool_choice": {"type": "auto"}}, False),
        ({"tool_choice": AUTO}, False),
        ({"tool_choice": "required"}, True),
        ({"tool_choice": {"type": "tool", "name": "b"}}, True),
        ({"tool_choice": {"type": "function", "function": {"name": "a"}}}, True),
    ],
)
def test_forced_calls_follow_the_schema_and_others_need_a_known_parser(choice: dict[str, Any], is_forced: bool) -> None:
    tools: list[Any] = [{"function": {"name": "a"}}, {"name": "b"}, {"function": {"strict": False}}]
    request = {"tools": tools, **choice}
    assert (check_tools(request, False) is None) == is_forced
    assert check_tools(request, True) is None
    assert [tool.get("function", tool).get("strict") for tool in tools] == [is_forced or None] * 2 + [False]
    assert ("parameters" in tools[0]["function"]) == is_forced


def test_requests_without_a_choice_of_tools() -> None:
    for request in ({"tools": [{"name": "a"}], "tool_choice": "none"}, {"tools": []}, {"tools": 5}, {"tools": [5]}):
        assert check_tools(request, False) is None


@pytest.mark.parametrize(
    ("body", "is_removed"),
    [
        ('{"messages": [[{"content": ["a", PART]}]]}', True),
        ('{"input": [{"type": "function_call_output", "output": [PART]}]}', True),
        ('{"query": {"content": [PART]}}', True),
        ('{"content_parts": [PART]}', True),
        ('{"messages": [{"content": [{"type": "tool_use", "input": {"content": [PART]}}]}]}', False),
        ('{"documents": [PART], "metadata": PART}', False),
    ],
)
def test_ids_of_images_are_removed_on_all_routes(body: str, is_removed: bool) -> None:
    content = json.loads(body.replace("PART", '{"image_url": null, "uuid": "a"}'))
    remove_media_ids(content)
    assert ("uuid" not in str(content)) == is_removed


def test_no_id_that_a_client_chooses_reaches_a_route(tokenizer: Any) -> None:
    from vllm.entrypoints.serve.utils.api_utils import validate_json_request

    app = FastAPI()
    add_request_validation(app, supports_auto_tool_choice=True, tokenizer_arguments=())

    @app.post("/v1/chat/completions", dependencies=[Depends(validate_json_request)])
    async def echo(request: Request) -> dict[str, Any]:
        return {"header": request.headers.get("x-request-id"), "body": await request.json()}

    async def ask() -> httpx.Response:
        transport = httpx.ASGITransport(UsageMiddleware(app, Engine(tokenizer), "m"))
        body = {"request_id": "mine", "messages": [{"content": [{"type": "image_url", "uuid": "theirs"}]}]}
        async with httpx.AsyncClient(transport=transport, base_url="http://t") as client:
            return await client.post("/v1/chat/completions", json=body, headers={"X-Request-Id": "mine"})

    assert asyncio.run(ask()).json() == {"header": None, "body": {"messages": [{"content": [{"type": "image_url"}]}]}}

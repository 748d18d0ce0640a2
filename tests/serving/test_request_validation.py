"""The additional checks of requests to vLLM's routes, without an engine."""

import asyncio
import json
from argparse import Namespace
from typing import Any

import httpx
import pytest
from fastapi import Depends, FastAPI, Request

from raylm.serving.middleware.usage import UsageMiddleware
from raylm.serving.request_validation import (
    add_request_validation,
    check_tools,
    find_costly_schema,
    find_too_many_entries,
    remove_media_ids,
)
from tests.serving.middleware.test_usage import Engine


@pytest.mark.parametrize(
    ("value", "found"), [(["x"] * 2049, True), ([[1]] * 2049, True), (["x"] * 2048, False), ([1] * 2049, False)]
)
def test_more_prompts_than_a_request_may_have(value: Any, found: bool) -> None:
    assert (find_too_many_entries({"model": "m", "prompt": value}) is not None) == found


@pytest.mark.parametrize(("prompts", "found"), [(["x"] * 17, True), (["x"] * 16, False), ([1] * 17, False)])
def test_the_completions_of_all_prompts_are_limited(prompts: list[Any], found: bool) -> None:
    assert (find_too_many_entries({"prompt": prompts, "n": 128}) is not None) == found


@pytest.mark.parametrize(
    ("schema", "parameter"),
    [
        ({"items": {"minItems": 10**9}}, "minItems"),
        ({"anyOf": [{"type": "array", "maxItems": 2e9}]}, "maxItems"),
        ({"pattern": "^a{2,10000}$"}, "pattern"),
        ({"pattern": "^a{99999999999999999999}$"}, "pattern"),
        ({"pattern": '^"a{1000}$'}, "pattern"),
        ({"pattern": "^[a-z]{1,255}{}$", "maxItems": 100, "maxLength": 10**9}, None),
    ],
)
def test_schemas_that_cost_too_much(schema: dict[str, Any], parameter: str | None) -> None:
    tool = {"type": "function", "function": {"name": "a", "parameters": schema}}
    strict = {"name": "a", "strict": True, "input_schema": schema}
    for content in (
        {"tools": [tool], "tool_choice": "required"},
        {"tools": [strict]},
        {"structured_outputs": {"json": json.dumps(schema)}},
    ):
        assert (find_costly_schema(content) or (None,))[0] == parameter
    assert find_costly_schema({"messages": [schema], "tools": [tool]}) is None  # compiled for none of them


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
    ("path", "content", "message"),
    [
        ("/v1/completions", b'{"prompt": [' + b'"x", ' * 2048 + b'"x"]}', "prompt has 2049 entries"),
        ("/v1/embeddings", b'{"input": [' + b'"x", ' * 2048 + b'"x"]}', "input has 2049 entries"),
        ("/score", b'{"text_1": "x", "text_2": [' + b'"x", ' * 2048 + b'"x"]}', "text_2 has 2049 entries"),
        ("/v1/completions", b'{"prompt": "x"', "JSON"),
        ("/v1/completions", b"[]", None),
        ("/v1/completions", b"\xff", None),
        ("/v1/completions", b'{"prompt": "x"}', None),
    ],
)
def test_the_routes_of_vllm_refuse_it_in_their_own_form(path: str, content: bytes, message: str | None) -> None:
    """All routes that accept JSON have the check. Without an engine, valid requests fail after it."""
    from vllm.entrypoints.generate.api_router import register_generate_api_routers
    from vllm.entrypoints.pooling.embed.api_router import router as embed
    from vllm.entrypoints.pooling.scoring.api_router import router as scoring
    from vllm.entrypoints.scale_out.token_in_token_out.api_router import router as tokens
    from vllm.entrypoints.serve.exception_handling.register import init_exception_handler

    app = FastAPI()
    app.state.args = Namespace(log_error_stack=False)
    register_generate_api_routers(app)
    for router in (embed, scoring, tokens):
        app.include_router(router)
    init_exception_handler(app)
    add_request_validation(app, supports_auto_tool_choice=True)

    async def ask() -> httpx.Response:
        transport = httpx.ASGITransport(app=app, raise_app_exceptions=False)
        async with httpx.AsyncClient(transport=transport, base_url="http://t") as client:
            return await client.post(path, content=content, headers={"content-type": "application/json"})

    response = asyncio.run(ask())
    if message is None:
        assert "entries" not in response.text
    else:
        assert response.status_code == 400
        error = response.json()["error"]
        assert message in error["message"]
        assert (error["type"], error["code"]) == ("BadRequestError", 400) or message == "JSON"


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
    add_request_validation(app, supports_auto_tool_choice=True)

    @app.post("/v1/chat/completions", dependencies=[Depends(validate_json_request)])
    async def echo(request: Request) -> dict[str, Any]:
        return {"header": request.headers.get("x-request-id"), "body": await request.json()}

    async def ask() -> httpx.Response:
        transport = httpx.ASGITransport(UsageMiddleware(app, Engine(tokenizer), "m"))
        body = {"request_id": "mine", "messages": [{"content": [{"type": "image_url", "uuid": "theirs"}]}]}
        async with httpx.AsyncClient(transport=transport, base_url="http://t") as client:
            return await client.post("/v1/chat/completions", json=body, headers={"X-Request-Id": "mine"})

    assert asyncio.run(ask()).json() == {"header": None, "body": {"messages": [{"content": [{"type": "image_url"}]}]}}

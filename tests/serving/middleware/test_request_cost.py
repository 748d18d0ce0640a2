"""Small requests that claim a lot of memory, each with a near miss, on vLLM's real routes without an engine.

test_conformance.py sends some of them to a real server.
"""

import asyncio
import base64
import json
import re
import struct
from collections.abc import Callable
from io import BytesIO
from pathlib import Path

import httpx
import pytest
from fastapi import FastAPI, Response
from fastapi.routing import APIRoute
from PIL import Image, PngImagePlugin
from starlette.testclient import TestClient

from raylm.engines.openai_app import remove_unsafe_routes
from raylm.engines.request_parsing import count_pixels, list_tokenizer_arguments
from raylm.engines.versions import has_vllm_0_36
from raylm.serving.request_cost import check_text_size
from raylm.serving.request_validation import add_request_validation
from tests.serving.middleware.vllm_support import MESSAGES, vllm_app

Body = dict[str, object]
CHAT = "/v1/chat/completions"
HELLO: Body = {"messages": MESSAGES, "max_tokens": 1}
PART = {"content": [{"type": "text", "text": "a"}]}
REACHED_ROUTE = 299
REVIEWED = Path(__file__).with_name("reviewed_requests_0_36.txt" if has_vllm_0_36() else "reviewed_requests.txt")


@pytest.fixture(autouse=True)
def lift_vllms_batch_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    """vLLM 0.36 would otherwise refuse large batches before raylm's checks see them."""
    monkeypatch.setenv("VLLM_MAX_COMPLETION_PROMPTS", "10000")


@pytest.fixture(scope="module")
def app(served_model_dir: Path) -> FastAPI:
    """The routes of every kind of model. Where a route would need the engine, the status is REACHED_ROUTE."""
    from vllm import AsyncEngineArgs
    from vllm.config import VllmConfig
    from vllm.entrypoints.launchers.render.app_state import init_render_app_state
    from vllm.entrypoints.pooling.classify.api_router import router as classify
    from vllm.entrypoints.pooling.embed.api_router import router as embed
    from vllm.entrypoints.pooling.pooling.api_router import router as pooling
    from vllm.entrypoints.pooling.scoring.api_router import router as scoring

    def report_missing_engine(_: object, error: Exception) -> Response:
        assert isinstance(error, NotImplementedError) or "'State' object" in str(error)
        return Response(status_code=REACHED_ROUTE)

    app, namespace = vllm_app(served_model_dir, tasks=("generate", "transcription", "realtime"))
    for router in (classify, embed, pooling, scoring):
        app.include_router(router)
    config = VllmConfig(model_config=AsyncEngineArgs.from_cli_args(namespace).create_model_config())
    asyncio.run(init_render_app_state(config, app.state, namespace))
    app.exception_handlers |= dict.fromkeys((AttributeError, NotImplementedError), report_missing_engine)
    app.middleware_stack = None
    remove_unsafe_routes(app)
    add_request_validation(
        app, supports_auto_tool_choice=True, tokenizer_arguments=list_tokenizer_arguments(app), max_model_len=256
    )
    return app


def post(app: FastAPI, path: str, body: Body) -> httpx.Response:
    return TestClient(app).post(path, json={"model": "tiny", **body})


def assert_refused(response: httpx.Response, message: str) -> None:
    assert response.status_code == 400
    assert message in response.json()["error"]["message"]


def test_continuing_a_response_by_its_id_says_to_send_the_conversation(app: FastAPI) -> None:
    assert_refused(post(app, "/v1/responses", {"input": "Hi", "previous_response_id": "resp_1"}), "whole conversation")
    assert post(app, "/v1/responses", {"input": "Hi", "previous_response_id": None}).status_code == REACHED_ROUTE


def test_every_route_and_request_field_has_been_reviewed(app: FastAPI, tmp_path: Path) -> None:
    """After a vLLM upgrade, ask of each new field: does it size an allocation, reach a tokenizer or processor, or hold
    prompts, a schema or media? Then request_cost.py must cover it. A new route must declare its body as a model."""
    openapi = app.openapi()
    lines = {f"{route.path}:" for route in app.routes if not getattr(route, "body_field", None)}
    lines |= {f"{route.path}: parsed" for route in app.routes if isinstance(route, APIRoute) and route.body_field}
    bodies = [operation.get("requestBody") for path in openapi["paths"].values() for operation in path.values()]
    own_classes = list_vllm_classes()
    pending = re.findall(r'schemas/([^"]+)', json.dumps(bodies))
    schemas = dict(openapi["components"]["schemas"])
    while pending:
        if schema := schemas.pop(pending.pop(), None):
            pending += re.findall(r'schemas/([^"]+)', json.dumps(schema))
            if schema.get("title") in own_classes:
                lines.add(" ".join([f"{schema['title']}:", *sorted(schema.get("properties", ()))]))
    current = tmp_path / REVIEWED.name
    current.write_text("\n".join(sorted(lines)) + "\n")
    assert current.read_text() == REVIEWED.read_text(), f"review the changes, then run: cp {current} {REVIEWED}"


def list_vllm_classes() -> set[str]:
    """Returns the names of vLLM's own classes. The `openai` package's types change without vLLM reading more."""
    import vllm

    root = Path(vllm.__file__).parent
    files = [*root.glob("*.py"), *root.glob("entrypoints/**/*.py"), *root.glob("renderers/**/*.py")]
    return {name for file in files for name in re.findall(r"^class (\w+)", file.read_text(), re.M)}


@pytest.mark.parametrize(
    ("path", "body"),
    [
        *((path, HELLO) for path in (CHAT, "/tokenize", "/v1/messages", "/v1/messages/count_tokens")),
        *((path, HELLO) for path in ("/v1/embeddings", "/pooling", "/classify")),
        (f"{CHAT}/batch", {"messages": [MESSAGES]}),
        ("/v1/responses", {"input": "a"}),
        ("/score", {"text_1": "a", "text_2": "b"}),
        ("/rerank", {"query": "a", "documents": ["b"]}),
        ("/v1/systemone", {"state": "a", "questions": {}}),
    ],
)
def test_template_kwargs_only_set_template_variables(app: FastAPI, path: str, body: Body) -> None:
    for name in ("tokenize", "padding", "max_length", "tokenizer_kwargs", "return_tensors", "chat_template"):
        assert_refused(post(app, path, {**body, "chat_template_kwargs": {name: "1"}}), f"{name} is a")
    variables = {"enable_thinking": False, "documents": [], "add_generation_prompt": True, "max_words": 10**9}
    assert post(app, path, {**body, "chat_template_kwargs": variables}).is_success


@pytest.mark.parametrize("field", ["mm_processor_kwargs", "media_io_kwargs"])
def test_vllm_itself_refuses_processor_arguments(app: FastAPI, field: str) -> None:
    assert_refused(post(app, "/tokenize", {**HELLO, field: {"image": {"size": 10**6}}}), field)
    assert post(app, "/tokenize", {**HELLO, field: {}}).status_code == 200


@pytest.mark.parametrize("n", [128, 128.0, "128", " 1_28.0"])
def test_completions_are_counted_after_parsing(app: FastAPI, n: object) -> None:
    assert_refused(post(app, "/v1/completions", {"prompt": ["a"] * 17, "n": n}), "17 prompts with 128 completions")
    assert post(app, "/v1/completions", {"prompt": ["a"] * 16, "n": n}).is_success
    assert post(app, "/v1/completions", {"prompt": [1] * 3000, "n": n}).is_success


@pytest.mark.parametrize(
    ("path", "body", "field", "entry"),
    [
        ("/v1/embeddings", {}, "input", "a"),
        ("/v1/embeddings", {}, "input", [1]),
        ("/v1/embeddings", {}, "messages", MESSAGES),
        (f"{CHAT}/batch", {}, "messages", MESSAGES),
        ("/v2/embed", {}, "inputs", PART),
        ("/score", {"text_1": "a"}, "text_2", PART),
        ("/rerank", {"query": "a", "prompt": "a decoy"}, "documents", PART),
        ("/generative_scoring", {"query": "a", "label_token_ids": [1]}, "items", "a"),
    ],
)
def test_every_kind_of_batch_is_limited(app: FastAPI, path: str, body: Body, field: str, entry: object) -> None:
    if has_vllm_0_36() and path == f"{CHAT}/batch":  # vLLM's own limit is lower
        assert_refused(post(app, path, {**body, field: [entry] * 1025}), "at most 1024")
        return
    assert_refused(post(app, path, {**body, field: [entry] * 2049}), f"{field} has 2049 entries")
    assert post(app, path, {**body, field: [entry] * 2048}).is_success


@pytest.mark.parametrize(
    ("path", "body", "field", "make_value"),
    [
        ("/v1/completions", {"prompt": ["a"] * 16, "n": 128}, "stop_token_ids", lambda size: [1] * size),
        ("/v1/completions", {"prompt": ["a"] * 16, "n": 128}, "future_field", lambda size: "a" * size),
        ("/rerank", {"documents": ["a"] * 2048}, "query", lambda size: "a" * size),
        ("/score", {"text_2": ["a"] * 2048}, "text_1", lambda size: ["a" * size]),
        (CHAT, {"messages": MESSAGES * 300}, "chat_template_kwargs", lambda size: {"eos_token": "a" * size}),
    ],
)
def test_a_large_field_is_not_multiplied(
    app: FastAPI, path: str, body: Body, field: str, make_value: Callable[[int], object]
) -> None:
    if has_vllm_0_36() and field == "stop_token_ids":  # vLLM's own limit is lower
        assert_refused(post(app, path, {**body, field: make_value(129)}), "at most 128")
        return
    assert_refused(post(app, path, {**body, field: make_value(10_000)}), f"{field} is repeated")
    assert post(app, path, {**body, field: make_value(1000)}).is_success


def test_embeddings_are_converted_once_per_type(app: FastAPI) -> None:
    assert_refused(post(app, "/v2/embed", {"texts": ["a"], "embedding_types": ["binary"] * 2}), "twice")
    assert post(app, "/v2/embed", {"texts": ["a"], "embedding_types": ["binary", "float"]}).is_success


@pytest.mark.parametrize(
    ("schema", "message"),
    [
        ({"items": {"minItems": 10**9}}, "minItems"),
        ({"prefixItems": [{"minItems": 10**6}, {"minItems": 10**6}, {"minItems": -(10**9)}]}, "minItems"),
        ({"prefixItems": [{"minItems": 500_000}] * 2}, None),
        ({"anyOf": [{"type": "array", "maxItems": 2e9}]}, "maxItems"),
        ({"pattern": "^a{2,10000}$"}, "Repeat counts"),
        ({"pattern": "^a{99999999999999999999}$"}, "Repeat counts"),
        ({"pattern": '^"a{1000}$'}, "Repeat counts"),
        ({"pattern": "^[a-z]{1,255}{}$", "maxItems": 100, "maxLength": 10**9}, None),
    ],
)
def test_costly_schemas_are_found_wherever_they_are_compiled(app: FastAPI, schema: Body, message: str | None) -> None:
    tool = {"type": "function", "function": {"name": "a", "parameters": schema}}
    strict = {"type": "function", "name": "a", "parameters": schema, "strict": "true"}
    named = {"type": "json_schema", "name": "a", "schema": schema}
    choice_with_decoys = {"type": "function", "function": {"name": "a"}, "mode": "auto", "keys": 1}
    for path, body in [
        (CHAT, {"tools": [tool], "tool_choice": "required"}),
        (CHAT, {"tools": [tool], "tool_choice": choice_with_decoys}),
        (CHAT, {"structured_outputs": {"json": json.dumps(schema)}}),
        (CHAT, {"response_format": {"type": "json_schema", "json_schema": named}}),
        (f"{CHAT}/batch", {"messages": [MESSAGES], "response_format": {"type": "json_schema", "json_schema": named}}),
        ("/v1/messages", {"output_config": {"format": named}}),
        ("/v1/messages", {"tools": [{"name": "a", "strict": True, "input_schema": schema}]}),
        ("/v1/responses", {"input": "a", "text": {"format": named}}),
        ("/v1/responses", {"input": "a", "tools": [{**strict, "function": {}}]}),
    ]:
        response = post(app, path, HELLO | body)
        if message:
            assert_refused(response, message)
        else:
            assert response.is_success, response.text
    assert post(app, CHAT, {**HELLO, "tools": [tool]}).is_success  # not compiled


def test_pixels_are_limited_for_the_whole_request(app: FastAPI) -> None:
    file = BytesIO()
    Image.new("1", (5000, 5000)).save(file, "PNG")
    image = base64.b64encode(file.getvalue()).decode()
    for path, part, max_count in [
        (CHAT, {"type": "image_url", "image_url": {"url": f"DATA:text/plain;base64,{image}"}}, 10),
        (CHAT, {"type": "video_url", "video_url": {"url": f"data:video/jpeg;base64,{image},{image}"}}, 5),
        ("/v1/messages", {"type": "image", "source": {"type": "base64", "media_type": "image/png", "data": image}}, 10),
    ]:
        message = {"role": "user", "content": [part]}
        assert_refused(post(app, path, {**HELLO, "messages": [message] * (max_count + 1)}), "pixels in total")
        assert post(app, path, {**HELLO, "messages": [message] * max_count}).is_success


@pytest.mark.parametrize(
    ("path", "make_body"),
    [
        ("/v1/responses", lambda count: {"input": [0] * count}),
        (CHAT, lambda count: {"messages": [{}] * count}),
        (CHAT, lambda count: {**HELLO, "logit_bias": dict.fromkeys(range(count), "a")}),
        ("/v1/messages", lambda count: {**HELLO, "messages": [{"role": "user", "content": [0] * count}]}),
    ],
)
def test_errors_do_not_grow_with_the_request(app: FastAPI, path: str, make_body: Callable[[int], Body]) -> None:
    first_line = post(app, path, make_body(1)).json()["error"]["message"].splitlines()[0]
    assert "validation error" in first_line
    assert post(app, path, make_body(500)).json()["error"]["message"].startswith(first_line)


def test_forms_are_checked_too(app: FastAPI) -> None:
    client = TestClient(app)
    files = {"file": ("a.wav", b"a")}
    assert_refused(client.post("/v1/audio/transcriptions", files=files, data={"n": "9999"}), "9999 completions")
    assert client.post("/v1/audio/transcriptions", files=files, data={"n": "2"}).is_success


@pytest.mark.parametrize("content", [b'{"prompt": "x"', b"[]", b"\xff"])
def test_a_body_that_is_no_json_object_gets_400(app: FastAPI, content: bytes) -> None:
    response = TestClient(app).post("/v1/completions", content=content, headers={"content-type": "application/json"})
    assert response.status_code == 400


@pytest.mark.usefixtures("app")
@pytest.mark.parametrize("kind", ["PNG", "JPEG", "WEBP", "GIF", "BMP", "TIFF", "ICO", "ICNS", "TGA"])
def test_vllm_only_decodes_images_whose_pixels_are_counted(kind: str) -> None:
    from vllm.multimodal.media import ImageMediaIO

    file = BytesIO()
    Image.new("RGB", (16, 16)).save(file, kind)
    image = base64.b64encode(file.getvalue()).decode()
    if kind in ("ICO", "ICNS", "TGA"):
        assert count_pixels(image) == 0
        with pytest.raises(ValueError, match="cannot identify"):
            ImageMediaIO().load_base64("image/png", image)
    else:
        assert count_pixels(image) == 256
        ImageMediaIO().load_base64("image/png", image)


def test_an_animation_is_counted_without_allocating_a_frame(app: FastAPI) -> None:
    def send(width: int) -> httpx.Response:
        file = BytesIO()
        file.write(b"\x89PNG\r\n\x1a\n")
        PngImagePlugin.putchunk(file, b"IHDR", struct.pack(">2I5B", width, 1, 8, 6, 0, 0, 0))
        PngImagePlugin.putchunk(file, b"acTL", struct.pack(">2I", 1, 0))
        PngImagePlugin.putchunk(file, b"fcTL", struct.pack(">5I2H2B", 0, 1, 1, 0, 0, 1, 1, 1, 0))
        PngImagePlugin.putchunk(file, b"IDAT")
        return post(app, CHAT, {**HELLO, "x": f"data:;base64,{base64.b64encode(file.getvalue()).decode()}"})

    assert_refused(send(2**31 - 1), "pixels in total")  # allocating this width raises MemoryError
    assert send(1000).is_success


def test_deep_nesting_does_not_multiply_tools(app: FastAPI) -> None:
    def make_tools(depth: int) -> Body:
        values = json.loads("[" * depth + "0," * 16_000 + "0" + "]" * depth)
        return {"tools": [{"type": "function", "function": {"name": "a", "parameters": {"enum": values}}}]}

    for body in (make_tools(100), {"chat_template_kwargs": make_tools(100)}):
        assert_refused(post(app, "/tokenize", HELLO | body), "too many nested values")
    assert post(app, CHAT, HELLO | make_tools(50)).is_success


def test_padded_batches_are_small(app: FastAPI) -> None:
    assert_refused(post(app, "/v1/embeddings", {"input": ["a"] * 33, "padding": "max_length"}), "can be padded")
    assert post(app, "/v1/embeddings", {"input": ["a"] * 32, "padding": "max_length"}).is_success
    assert post(app, "/v1/embeddings", {"input": ["a"] * 33, "padding": "do_not_pad"}).is_success


IMAGE = {"type": "image_url", "image_url": {"url": "data:image/png;base64,TEXT"}}
ANTHROPIC_IMAGE = {"type": "image", "source": {"type": "base64", "media_type": "image/png", "data": "TEXT"}}


def make_chat(*parts: object) -> Body:
    return {"messages": [{"role": "user", "content": parts}], "max_tokens": 1}


def fill(body: Body, size: int) -> Body:
    return json.loads(json.dumps(body).replace("TEXT", "a" * size))


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("/tokenize", {"prompt": "TEXT"}),
        ("/v1/completions", {"prompt": "TEXT", "truncate_prompt_tokens": 8}),
        ("/v1/responses", {"input": "a", "instructions": "TEXT"}),
        ("/v1/embeddings", {"input": ["a", "TEXT"]}),
        ("/rerank", {"query": "a", "documents": ["TEXT"]}),
        ("/generative_scoring", {"query": "TEXT", "items": ["a"], "label_token_ids": [1]}),
        ("/v1/messages", make_chat({"type": "tool_use", "id": "a", "name": "a", "input": {"content": [IMAGE]}})),
        (CHAT, make_chat({"type": "text", "text": "data:image/png;base64,TEXT"})),
        (CHAT, HELLO | {"bad_words": ["TEXT"]}),
        (CHAT, HELLO | {"tools": [{"type": "function", "function": {"name": "a", "parameters": {"TEXT": 1}}}]}),
    ],
)
def test_huge_text_is_refused_before_it_is_tokenized(app: FastAPI, path: str, body: Body) -> None:
    assert_refused(post(app, path, fill(body, 2**20)), "over 1,048,576 bytes of text")
    assert post(app, path, fill(body, 8)).is_success


@pytest.mark.parametrize(
    "body",
    [
        make_chat(IMAGE),
        make_chat({"image_url": "TEXT"}),
        make_chat({"type": "input_audio", "input_audio": {"data": "TEXT"}}),
        make_chat({"type": "tool_result", "content": [ANTHROPIC_IMAGE]}),
        {"query": "a", "documents": [{"content": [IMAGE]}]},
        {"prompt_embeds": "TEXT"},
        {"input": [[100_000] * 200] * 2000},
    ],
)
def test_media_and_token_ids_are_not_text(body: Body) -> None:
    check_text_size(fill(body, 2**21), 256)


def test_a_batch_counts_in_bytes_and_a_long_context_raises_the_limit(app: FastAPI) -> None:
    body: Body = {"prompt": ["語" * 50_000] * 8}
    assert_refused(post(app, "/v1/completions", body), "send several requests")
    check_text_size(body, 131_072)


@pytest.mark.parametrize(
    ("path", "field", "rest"), [("/v1/embeddings", "input", {}), ("/rerank", "documents", {"query": "a"})]
)
def test_passages_count_only_if_they_are_too_long(app: FastAPI, path: str, field: str, rest: Body) -> None:
    assert post(app, path, rest | {field: ["word " * 240] * 1000}).is_success
    assert_refused(post(app, path, rest | {field: ["word " * 2400] * 100}), "bytes of text")


def test_the_messages_of_one_prompt_are_not_passages(app: FastAPI) -> None:
    body: Body = {"input": [{"role": "user", "content": "word " * 240}] * 1000}
    assert_refused(post(app, "/v1/responses", body), "bytes of text")

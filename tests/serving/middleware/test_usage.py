"""Token counts and aborts with vLLM's own output processor, but without an engine.

tests/serving/test_server.py compares the counts with the usage that vLLM reports.
"""

import asyncio
from contextlib import suppress
from typing import Any

import pytest
from fastapi import FastAPI, Request

from raylm.config.serving import LimitsConfig
from raylm.serving.middleware.admission import AdmissionMiddleware, AdmissionSettings
from raylm.serving.middleware.asgi import KEY_NAME
from raylm.serving.middleware.usage import UsageMiddleware, track_engine_requests
from tests.serving.middleware.vllm_support import Engine
from tests.support.waiting import run_in_virtual_time


def total(sent: list[Any]) -> tuple[int, int]:
    """Returns the prompt and completion tokens of all messages, which must have the same model."""
    assert {(message["type"], message["model"]) for message in sent} == {("raylm.usage", "m")}
    return sum(m["prompt_tokens"] for m in sent), sum(m["completion_tokens"] for m in sent)


@pytest.fixture
def engine(tokenizer: Any) -> Engine:
    engine = Engine(tokenizer)
    track_engine_requests(engine)
    return engine


def test_a_cancelled_request_is_counted_and_ends_in_the_engine(engine: Engine) -> None:
    """One completion is complete, two others are in progress, and a third request is sent later."""
    left_behind: list[asyncio.Task[None]] = []
    sent: list[Any] = []

    async def app(_scope: Any, _receive: Any, _send: Any) -> None:
        engine.add("a")
        engine.add("b", n=2)
        engine.generate("a", 3)
        engine.generate("0_b", 1)
        engine.generate("a", 1, last=True)

        async def handler() -> None:
            await asyncio.sleep(0.1)
            engine.add("late")

        left_behind.append(asyncio.create_task(handler()))
        await asyncio.sleep(60)

    async def send(message: Any) -> None:
        sent.append(message)

    async def test() -> None:
        request = asyncio.create_task(UsageMiddleware(app, engine, "m")({"type": "http", "headers": []}, None, send))  # type: ignore[arg-type]
        await asyncio.sleep(0.05)
        request.cancel()
        await asyncio.wait([request])
        assert request.cancelled()
        await asyncio.wait(left_behind)
        assert left_behind[0].cancelled()

    run_in_virtual_time(test())
    assert total(sent) == (6, 5)
    assert sorted(engine.aborted) == ["0_b", "1_b"]
    processor = engine.output_processor
    assert (processor.request_states, processor.parent_requests, dict(processor.external_req_ids)) == ({}, {}, {})


@pytest.mark.parametrize("how", ["late", "disconnect", "cancelled"])
def test_a_route_of_vllm_that_ends_early_ends_in_the_engine(engine: Engine, how: str) -> None:
    """With the decorator of vLLM's routes, whose handler continues when the route is cancelled."""
    from vllm.entrypoints.serve.utils.api_utils import with_cancellation

    app = FastAPI()
    handlers: list[asyncio.Task[Any]] = []

    @app.post("/")
    @with_cancellation
    async def route(body: dict[str, Any], raw_request: Request) -> Any:
        handlers.append(asyncio.current_task())  # type: ignore[arg-type]
        output = await engine.add(body["name"], n=2).get()
        return {"finished": output.finished}

    limits = LimitsConfig(request_timeout_s=0.3 if how == "late" else 60)
    app.middleware_stack = AdmissionMiddleware(
        UsageMiddleware(app.build_middleware_stack(), engine, "m"), AdmissionSettings(limits=limits, access_log=False)
    )

    async def test() -> None:
        sent: list[Any] = []
        gone = asyncio.Event()
        body = [{"type": "http.request", "body": b'{"name": "a"}', "more_body": False}]

        async def receive() -> Any:
            if body:
                return body.pop()
            await gone.wait()
            return {"type": "http.disconnect"}

        async def send(message: Any) -> None:
            sent.append(message)
            gone.set()  # as uvicorn does after a response

        headers = [(b"content-type", b"application/json"), (b"content-length", b"13")]
        scope = {"type": "http", "path": "/", "method": "POST", "headers": headers, "query_string": b""}
        request = asyncio.create_task(app(scope, receive, send))
        await asyncio.sleep(0.1)
        assert len(engine.output_processor.request_states) == 2
        if how == "disconnect":
            gone.set()
        elif how == "cancelled":
            request.cancel()
        await asyncio.wait([request], timeout=5)
        gone.set()
        await asyncio.wait(handlers, timeout=5)
        await asyncio.sleep(0.05)
        assert request.done()
        if how == "late":
            assert sent[0]["status"] == 504
        others = asyncio.all_tasks() - {asyncio.current_task()}
        assert not others  # nothing listens or works for a request that is over

    run_in_virtual_time(test())
    if how == "disconnect":  # vLLM's own way: the handler is cancelled, and AsyncLLM.generate aborts
        assert handlers[0].cancelled()
    else:
        assert sorted(engine.aborted) == ["0_a", "1_a"]
        assert engine.output_processor.request_states == {}


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_a_stream_is_charged_once_per_interval_and_in_full(engine: Engine, is_cancelled: bool) -> None:
    sent: list[Any] = []

    async def app(_scope: Any, _receive: Any, send: Any) -> None:
        engine.add("a")
        for _ in range(11):
            await asyncio.sleep(0.3)
            engine.generate("a", 1)
            await send({"type": "http.response.body", "more_body": True})
        if is_cancelled:
            raise asyncio.CancelledError
        await send({"type": "http.response.body"})

    async def send(message: Any) -> None:
        sent.append(message)

    middleware = UsageMiddleware(app, engine, "m", report_interval_s=1)
    with suppress(asyncio.CancelledError):
        run_in_virtual_time(middleware({"type": "http", "headers": []}, None, send))  # type: ignore[arg-type]
    assert [message["completion_tokens"] for message in sent if message["type"] == "raylm.usage"] == [0, 1, 4, 4, 2]
    assert is_cancelled or sent[-1] == {"type": "http.response.body"}  # charged before the client can ask again


def test_concurrent_requests_are_counted_separately(engine: Engine) -> None:
    async def app(scope: Any, _receive: Any, _send: Any) -> None:
        name = scope["name"]
        tokens = scope["tokens"]

        async def handler() -> None:  # vLLM's routes work in a task of their own
            engine.add(name)
            await asyncio.sleep(0.01)
            engine.generate(name, tokens, last=True)

        await asyncio.create_task(handler())

    async def one(number: int) -> int:
        sent: list[Any] = []

        async def send(message: Any) -> None:
            sent.append(message)

        await UsageMiddleware(app, engine, "m")(
            {"type": "http", "headers": [], "name": f"r{number}", "tokens": number}, None, send
        )  # type: ignore[arg-type]
        return total(sent)[1]

    async def test() -> list[int]:
        return await asyncio.gather(*(one(number) for number in range(1, 20)))

    assert run_in_virtual_time(test()) == list(range(1, 20))


@pytest.mark.parametrize(("lora", "model"), [(None, "base"), ("law@2024@abc", "base:law@2024")])
def test_usage_names_the_model_as_clients_do(engine: Engine, lora: str | None, model: str) -> None:
    from vllm.lora.request import LoRARequest

    sent: list[Any] = []

    async def app(_scope: Any, _receive: Any, _send: Any) -> None:
        engine.add("a", lora=LoRARequest(lora, 7, "/nowhere") if lora else None)
        engine.generate("a", 4, last=True)

    async def send(message: Any) -> None:
        sent.append(message)

    asyncio.run(UsageMiddleware(app, engine, "base")({"type": "http", "headers": []}, None, send))  # type: ignore[arg-type]
    assert sent == [{"type": "raylm.usage", "model": model, "prompt_tokens": 3, "completion_tokens": 4}]


def test_a_request_without_tokens_reports_no_usage(engine: Engine) -> None:
    sent: list[Any] = []

    async def app(_scope: Any, _receive: Any, _send: Any) -> None:
        pass

    asyncio.run(UsageMiddleware(app, engine, "m")({"type": "http", "headers": []}, None, sent.append))  # type: ignore[arg-type]
    assert sent == []


@pytest.mark.parametrize("is_shared", [False, True])
def test_no_salt_of_a_client_reaches_the_prefix_cache_of_another_key(is_shared: bool, tokenizer: Any) -> None:
    engine = Engine(tokenizer)
    track_engine_requests(engine, share_prefix_cache=is_shared)

    def salt_in_engine(key: str, salt: str | None) -> str | None:
        async def app(*_: Any) -> None:
            engine.add(f"r{len(engine.output_processor.request_states)}", n=2, cache_salt=salt)

        async def send(_: Any) -> None:
            pass

        asyncio.run(UsageMiddleware(app, engine, "m")({"type": "http", "headers": [], KEY_NAME: key}, None, send))  # type: ignore[arg-type]
        return engine.last_request.cache_salt

    of_alice = salt_in_engine("alice", None)
    assert salt_in_engine("alice", None) == of_alice
    assert salt_in_engine("alice", "mine") != of_alice
    assert (salt_in_engine("bob", None) == of_alice) == is_shared
    assert (salt_in_engine("bob", of_alice) == of_alice) == is_shared

"""Forwarding of ASGI messages, with small apps in place of the engine's."""

import asyncio
from typing import Any

import pytest

from raylm.serving.gateway.forward import make_forwarded_request, stream_app_messages
from raylm.serving.middleware.asgi import Message, Receive, Send
from tests.support.waiting import run_in_virtual_time

START = {"type": "http.response.start", "status": 200, "headers": []}
SCOPE: Message = {
    "type": "http",
    "method": "POST",
    "path": "/v1/completions",
    "query_string": b"a=1",
    "headers": [[b"content-type", b"application/json"]],
    "state": object(),
    "extensions": {"http.response.trailers": {}},
    "app": object(),
}


def body(text: bytes, *, more: bool = True) -> Message:
    return {"type": "http.response.body", "body": text, "more_body": more}


async def collected(app: Any, content: bytes = b"") -> list[list[Message]]:
    return [batch async for batch in stream_app_messages(app, make_forwarded_request(SCOPE, content))]


def test_only_plain_values_are_forwarded() -> None:
    request = make_forwarded_request(SCOPE, b"text")
    assert request == {
        "scope": {
            "type": "http",
            "method": "POST",
            "path": "/v1/completions",
            "query_string": b"a=1",
            "headers": [(b"content-type", b"application/json")],
        },
        "body": b"text",
    }


def test_the_app_gets_the_request_and_the_caller_its_response() -> None:
    async def app(scope: Message, receive: Receive, send: Send) -> None:
        message = await receive()
        assert (scope["path"], message["more_body"]) == ("/v1/completions", False)
        await send(START)
        await send(body(message["body"].upper(), more=False))

    async def steps() -> None:
        assert await collected(app, b"text") == [[START, body(b"TEXT", more=False)]]

    run_in_virtual_time(steps())


def test_the_first_message_is_not_held_back_and_late_ones_come_together() -> None:
    go = asyncio.Event()
    late = [body(b"b"), {"type": "raylm.usage", "model": "m", "prompt_tokens": 3, "completion_tokens": 4}, body(b"c")]

    async def app(scope: Message, receive: Receive, send: Send) -> None:
        await send(START)
        await go.wait()
        for message in late:
            await send(message)

    async def steps() -> None:
        messages = stream_app_messages(app, make_forwarded_request(SCOPE, b""))
        assert await anext(messages) == [START]
        go.set()
        assert [message async for batch in messages for message in batch] == late

    run_in_virtual_time(steps())


@pytest.mark.parametrize("how", ["closed", "cancelled"])
def test_a_call_that_ends_early_cancels_the_app_and_what_it_left_behind(how: str) -> None:
    """vLLM's routes have a separate task that waits for a disconnect, and is not cancelled with
    them."""
    ended: list[str] = []
    listening: list[asyncio.Task[Message]] = []

    async def app(scope: Message, receive: Receive, send: Send) -> None:
        await receive()
        listening.append(asyncio.create_task(receive()))  # type: ignore[arg-type]
        await send(START)
        try:
            await asyncio.Event().wait()
        finally:
            ended.append("app")

    async def steps() -> None:
        if how == "closed":
            messages = stream_app_messages(app, make_forwarded_request(SCOPE, b""))
            assert await anext(messages) == [START]
            await messages.aclose()  # type: ignore[attr-defined]
        else:
            task = asyncio.ensure_future(collected(app))
            await asyncio.sleep(0.01)
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task
        assert ended == ["app"]
        assert (await listening[0])["type"] == "http.disconnect"

    run_in_virtual_time(steps())


def test_what_the_app_raises_comes_after_what_it_sent() -> None:
    async def app(scope: Message, receive: Receive, send: Send) -> None:
        await send(START)
        raise ValueError("no")

    async def steps() -> None:
        messages = stream_app_messages(app, make_forwarded_request(SCOPE, b""))
        assert await anext(messages) == [START]
        with pytest.raises(ValueError, match="no"):
            await anext(messages)

    run_in_virtual_time(steps())

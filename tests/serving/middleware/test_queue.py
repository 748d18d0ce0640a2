"""The request queue, with asyncio."""

import asyncio
from typing import Any

import pytest

from tests.serving.middleware.support import KEYS, Slow, ask, behind, echo, read_body, settled
from tests.support.waiting import run_in_virtual_time


def test_more_than_the_queue_holds_is_429_at_once() -> None:
    async def test() -> None:
        slow = Slow()
        app = behind(slow, max_concurrent=2, max_queue=3)
        tasks = []
        for number in range(5):
            tasks.append(asyncio.create_task(ask(app, body=[b"a", str(number).encode()], x_request_id=str(number))))
            await settled()
        assert slow.running == 2
        refused = await ask(app)
        assert refused.status == 429
        assert (refused.error["type"], refused.error["code"]) == ("rate_limit_error", "queue_full")
        assert int(refused.headers["retry-after"]) >= 1
        slow.go_on.set()
        responses = await asyncio.gather(*tasks)
        assert [response.body for response in responses] == [b"a0", b"a1", b"a2", b"a3", b"a4"]
        assert slow.order == ["0", "1", "2", "3", "4"]
        assert slow.most == 2
        assert (await ask(app)).status == 200

    run_in_virtual_time(test())


def test_the_queue_is_fair_among_keys_also_when_full() -> None:
    async def test() -> None:
        slow = Slow()
        app = behind(slow, keys=KEYS, max_concurrent=1, max_queue=4)
        tasks = []
        for number, key in enumerate(["al1ce"] * 6 + ["b0b"] * 2):
            tasks.append(asyncio.create_task(ask(app, key=key, x_request_id=str(number))))
            await settled()
        slow.go_on.set()
        statuses = [response.status for response in await asyncio.gather(*tasks)]
        assert statuses == [200, 200, 200, 429, 429, 429, 200, 200]
        assert slow.order == ["0", "1", "6", "2", "7"]

    run_in_virtual_time(test())


def test_get_requests_bypass_a_full_queue() -> None:
    async def test() -> None:
        slow = Slow()

        async def app(scope: Any, receive: Any, send: Any) -> None:
            await (slow if scope["method"] == "POST" else echo)(scope, receive, send)

        middleware = behind(app, max_concurrent=1, max_queue=0)
        held = asyncio.create_task(ask(middleware))
        await settled()
        assert (await ask(middleware)).status == 429
        assert (await ask(middleware, "/metrics", method="GET")).status == 200
        slow.go_on.set()
        assert (await held).status == 200

    run_in_virtual_time(test())


@pytest.mark.parametrize("how", ["disconnect", "cancel"])
def test_a_disconnect_while_waiting_leaves_the_queue(how: str) -> None:
    """A server reports a disconnect with a message, Serve cancels the request."""

    async def test() -> None:
        slow = Slow()
        app = behind(slow, max_concurrent=1, max_queue=1)
        held = asyncio.create_task(ask(app, x_request_id="held"))
        await settled()
        gone = asyncio.Event()
        waiting = asyncio.create_task(ask(app, gone=gone, x_request_id="waiting"))
        await settled()
        assert (await ask(app)).status == 429
        gone.set() if how == "disconnect" else waiting.cancel()
        await asyncio.wait([waiting])
        assert waiting.cancelled() if how == "cancel" else waiting.result().messages == []
        later = asyncio.create_task(ask(app, x_request_id="later"))
        await settled()
        slow.go_on.set()
        assert [(await held).status, (await later).status] == [200, 200]
        assert slow.order == ["held", "later"]

    run_in_virtual_time(test())


def test_a_disconnect_after_waiting_reaches_the_app() -> None:
    async def test() -> None:
        noticed = asyncio.Event()
        slow = Slow()

        async def app(scope: Any, receive: Any, send: Any) -> None:
            if (b"x-request-id", b"held") in scope["headers"]:
                await slow(scope, receive, send)
                return
            assert await read_body(receive) == b"{}"
            assert (await receive())["type"] == "http.disconnect"
            assert (await receive())["type"] == "http.disconnect"
            noticed.set()

        middleware = behind(app, max_concurrent=1)
        held = asyncio.create_task(ask(middleware, x_request_id="held"))
        await settled()
        gone = asyncio.Event()
        waiting = asyncio.create_task(ask(middleware, gone=gone))
        await settled()
        slow.go_on.set()
        await held
        gone.set()
        await waiting
        assert noticed.is_set()

    run_in_virtual_time(test())


def test_clients_that_send_no_body_take_no_slot(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise, they could block all other clients."""
    monkeypatch.setattr("raylm.serving.middleware.admission.BODY_IDLE_S", 0.05)

    async def test() -> None:
        middleware = behind(echo, max_concurrent=2, max_queue=0, requests_per_minute=1)
        silent = [asyncio.create_task(ask(middleware, body=[])) for _ in range(2)]
        await settled()
        assert (await ask(middleware, body=[b"a", b"b"])).body == b"ab"
        refused = await asyncio.gather(*silent)
        assert [response.status for response in refused] == [408, 408]
        assert refused[0].error["message"] == "The request body stalled for 0.05 s."

    run_in_virtual_time(test())


def test_a_request_that_gets_no_slot_does_not_count_against_the_rate_limit() -> None:
    async def test() -> None:
        slow = Slow()
        middleware = behind(slow, max_concurrent=1, max_queue=1, requests_per_minute=3)
        held = asyncio.create_task(ask(middleware, x_request_id="held"))
        await settled()
        gone = asyncio.Event()
        left = asyncio.create_task(ask(middleware, gone=gone, x_request_id="left"))
        await settled()
        assert [(await ask(middleware)).error["code"] for _ in range(4)] == ["queue_full"] * 4
        gone.set()
        await left
        slow.go_on.set()
        statuses = [(await held).status, *[(await ask(middleware, x_request_id="later")).status for _ in range(3)]]
        assert statuses == [200, 200, 200, 429]

    run_in_virtual_time(test())

"""ASGI over a Serve handle: the engine's process runs the app, and the gateway forwards its messages.

A request is one small dict with the full body. A response is a stream of lists of ASGI messages. Messages that the app
sends while the previous list is in transit go into one list. The first message is never delayed.
"""

import asyncio
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, TypedDict

from raylm.serving.middleware.asgi import DISCONNECT, KEY_NAME, App, Message, Scope, Send
from raylm.serving.replica import Replica

if TYPE_CHECKING:
    from ray.serve.handle import DeploymentHandle

_ASGI_KEYS = ("type", "http_version", "method", "scheme", "path", "raw_path", "query_string", "client", "server")
_FORWARDED_KEYS = (*_ASGI_KEYS, "root_path", KEY_NAME)


class ForwardedRequest(TypedDict):
    """An HTTP request as the gateway sends it to a replica."""

    scope: Scope
    body: bytes


def make_forwarded_request(scope: Scope, body: bytes) -> ForwardedRequest:
    """Copies a request into plain values for the engine, leaving out the ASGI server's state and extensions."""
    plain_scope = {key: scope[key] for key in _FORWARDED_KEYS if key in scope}
    plain_scope["headers"] = [(bytes(name), bytes(value)) for name, value in scope["headers"]]
    return {"scope": plain_scope, "body": body}


async def stream_app_messages(app: App, request: ForwardedRequest) -> AsyncIterator[list[Message]]:
    """Runs the request through the app and yields its messages in batches. Re-raises the app's errors.

    Closing the iterator cancels the app, and reports a disconnect to any of its tasks that are still running.
    """
    sent: asyncio.Queue[Message | None] = asyncio.Queue()
    is_closed = asyncio.Event()
    bodies = [{"type": "http.request", "body": request["body"], "more_body": False}]

    async def receive() -> Message:
        if bodies:
            return bodies.pop()
        await is_closed.wait()
        return DISCONNECT

    async def send(message: Message) -> None:
        sent.put_nowait(message)

    scope = {"asgi": {"version": "3.0", "spec_version": "2.3"}, "root_path": "", "extensions": {}, **request["scope"]}
    task: asyncio.Task[None] = asyncio.ensure_future(app(scope, receive, send))
    task.add_done_callback(lambda _: sent.put_nowait(None))
    try:
        has_ended = False
        while not has_ended:
            batch = [await sent.get()]
            while not sent.empty():
                batch.append(sent.get_nowait())
            has_ended = batch[-1] is None
            if messages := [message for message in batch if message is not None]:
                yield messages
        await task
    finally:
        is_closed.set()
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


class EngineReplica(Replica):
    """A replica behind a gateway. Clients cannot reach it directly, so the gateway can check keys and limits."""

    async def __init__(self, deployment: str, *, raylm_plan: str) -> None:  # type: ignore[misc]  # Serve awaits it
        """Starts the engine and the app. Raises ServingError with vLLM's reason if the engine does not start."""
        from uvicorn import Config
        from uvicorn.lifespan.on import LifespanOn

        await super().__init__(deployment, raylm_plan=raylm_plan)
        self._app = await self.__serve_build_asgi_app__()
        self._lifespan = LifespanOn(Config(self._app, lifespan="on", log_config=None))
        await self._lifespan.startup()

    async def handle(self, request: ForwardedRequest) -> AsyncIterator[list[Message]]:
        """Returns the response messages. Canceling the call aborts the engine request."""
        return stream_app_messages(self._app, request)

    async def fetch_body(self, request: ForwardedRequest) -> bytes:
        """Returns the body of a short response."""
        batches = [batch async for batch in stream_app_messages(self._app, request)]
        return b"".join(message.get("body", b"") for batch in batches for message in batch)

    async def __del__(self) -> None:
        """Stops the engine. Serve awaits this destructor."""
        if hasattr(self, "_lifespan"):
            await self._lifespan.shutdown()


async def forward_response(handle: "DeploymentHandle", request: ForwardedRequest, send: Send) -> None:
    """Forwards the engine's response. If the caller is cancelled, the engine's request is cancelled too.

    Raises Ray's errors if the engine's replica is lost.

    Args:
        handle: An `EngineReplica` handle with `stream=True`.
    """
    responses = handle.handle.remote(request)
    try:
        async for messages in responses:
            for message in messages:
                await send(message)
    finally:
        responses.cancel()

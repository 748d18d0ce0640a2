"""ASGI types, the keys and messages that our middleware adds, and error responses in OpenAI's format."""

import asyncio
import json
from collections.abc import Awaitable, Callable, Iterable, MutableMapping
from typing import Any

Scope = MutableMapping[str, Any]
Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]
App = Callable[[Scope, Receive, Send], Awaitable[None]]
Headers = Iterable[tuple[bytes, bytes]]

DISCONNECT: Message = {"type": "http.disconnect"}
USAGE = "raylm.usage"
"""Type of the messages with token counts (usage.py)."""
KEY_NAME = "raylm.key"
"""Scope key with the name of the request's API key. Missing if the server has no keys."""
_DISCONNECT_GRACE_S = 0.25


def make_error_body(message: str, error_type: str, code: str | int, param: str | None = None) -> bytes:
    """Returns OpenAI's error object as JSON."""
    return json.dumps({"error": {"message": message, "type": error_type, "param": param, "code": code}}).encode()


async def send_json(send: Send, status: int, body: bytes, headers: Headers = ()) -> None:
    """Sends a complete response."""
    await send_body(send, status, b"application/json", body, headers)


async def send_body(send: Send, status: int, media_type: bytes, body: bytes, headers: Headers = ()) -> None:
    """Sends a complete response of any media type."""
    length = (b"content-length", str(len(body)).encode())
    all_headers = [(b"content-type", media_type), length, *headers]
    await send({"type": "http.response.start", "status": status, "headers": all_headers})
    await send({"type": "http.response.body", "body": body})


async def send_slash_redirect(scope: Scope, send: Send) -> None:
    """Redirects a route prefix to the same path with a trailing slash, so that relative URLs work."""
    location = f"./{scope['path'].rpartition('/')[2]}/"
    await send_body(send, 307, b"text/plain", b"", [(b"location", location.encode())])


async def run_while_connected(work: Awaitable[None], receive: Receive) -> None:
    """Awaits the work, or cancels it if the client disconnects. The request body must have been received."""
    task = asyncio.ensure_future(work)
    disconnect = asyncio.ensure_future(receive())
    try:
        await asyncio.wait((task, disconnect), return_when=asyncio.FIRST_COMPLETED)
        # After a complete response, the server reports a disconnect immediately. The work then ends by itself.
        await asyncio.wait((task,), timeout=_DISCONNECT_GRACE_S)
        if task.done():
            task.result()
    finally:
        disconnect.cancel()
        task.cancel()
        await asyncio.gather(task, disconnect, return_exceptions=True)


def get_route(scope: Scope) -> str:
    """Returns the path without the application's prefix, or an empty string for the prefix itself.

    Like Starlette, it strips only whole path segments, so the key check and the router see the same route.
    """
    path = str(scope["path"])
    route = path.removeprefix(scope.get("root_path", ""))
    return route if route[:1] in ("", "/") else path

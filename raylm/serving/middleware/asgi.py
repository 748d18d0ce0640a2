"""ASGI in plain types, and OpenAI's error objects as ASGI messages."""

import json
from collections.abc import Awaitable, Callable, Iterable, MutableMapping
from typing import Any

USAGE = "raylm.usage"

Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]
App = Callable[[Message, Receive, Send], Awaitable[None]]
Headers = Iterable[tuple[bytes, bytes]]

DISCONNECT: Message = {"type": "http.disconnect"}
KEY_NAME = "raylm.key"
"""Key of a scope in which admission control sets the name of the API key, if the server has keys."""
CONSENT = "raylm.consent"
"""Key of a scope in which admission control sets the name of the API key, if its answers may be recorded. It is empty
for a server without keys."""


def make_error_body(message: str, kind: str, code: str | int, param: str | None = None) -> bytes:
    """Returns OpenAI's error object. kind: the value of `error.type`."""
    return json.dumps({"error": {"message": message, "type": kind, "param": param, "code": code}}).encode()


async def send_json(send: Send, status: int, body: bytes, headers: Headers = ()) -> None:
    """Sends a complete response."""
    await send_body(send, status, b"application/json", body, headers)


async def send_body(send: Send, status: int, media_type: bytes, body: bytes, headers: Headers = ()) -> None:
    """Sends a complete response of any media type."""
    length = (b"content-length", str(len(body)).encode())
    all_headers = [(b"content-type", media_type), length, *headers]
    await send({"type": "http.response.start", "status": status, "headers": all_headers})
    await send({"type": "http.response.body", "body": body})


def is_preflight(scope: Message) -> bool:
    """Returns whether the request is a CORS preflight.

    With it, a browser asks whether a page of another origin may send a request. Preflights have no API key. A CORS
    middleware answers them before any route.
    """
    needed = {b"origin", b"access-control-request-method"}
    return scope["method"] == "OPTIONS" and needed <= {name for name, _ in scope["headers"]}


def get_route(scope: Message) -> str:
    """Returns the path without the prefix of the application."""
    return str(scope["path"]).removeprefix(scope.get("root_path", ""))

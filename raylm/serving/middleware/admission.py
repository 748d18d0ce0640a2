"""Admission control: API keys, rate limits, body size, request queue, timeout and access log.

One ASGI middleware that knows neither vLLM nor Ray: replicas wrap vLLM's app in it, and the gateway wraps itself. Its
limits apply to the requests of this one object.
"""

import asyncio
import math
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from raylm.config.limits import LimitsConfig
from raylm.config.serving import ServeArgs
from raylm.serving.middleware.access_log import log_request
from raylm.serving.middleware.asgi import (
    CONSENT,
    DISCONNECT,
    KEY_NAME,
    USAGE,
    App,
    Message,
    Receive,
    Send,
    get_route,
    is_preflight,
    make_error_body,
    send_body,
    send_json,
)
from raylm.serving.middleware.auth import ApiKey, find_key, read_api_keys
from raylm.serving.middleware.queue import RequestQueue
from raylm.serving.middleware.rate_limit import RateLimiter

BODY_IDLE_S = 30.0
"""Seconds that a client may pause while it sends the body of a request."""
CLIENT_CLOSED_REQUEST = 499  # nginx's code, which Serve uses too; appears only in the log
MAX_LOGGED_BODY_BYTES = 16 * 2**10
_CHAT_PAGE = Path(__file__).with_name("chat.html").read_bytes()
_UNLIMITED = RateLimiter(None, None, 0)


@dataclass(frozen=True, slots=True)
class AdmissionSettings:
    """Settings of admission control. Can be pickled; contains digests of keys, but no keys."""

    keys: tuple[ApiKey, ...] = ()
    """If empty, requests need no key."""
    limits: LimitsConfig = field(default_factory=LimitsConfig)
    access_log: bool = True
    log_prompts: bool = False

    def with_fallback_key(self, key: ApiKey) -> "AdmissionSettings":
        """Returns the settings, with this key if they have no keys."""
        return self if self.keys else replace(self, keys=(key,))


def load_admission_settings(args: ServeArgs) -> AdmissionSettings:
    """Returns the settings of a server. Reads the keys, so it must run on the driver. Raises ServingError."""
    return AdmissionSettings(read_api_keys(args.api_key_file), args.limits, args.access_log, args.log_prompts)


class AdmissionMiddleware:
    """ASGI app that applies admission control to another one. Charges its `raylm.usage` messages (usage.py) to the key.

    clock: seconds of a monotonic clock. observe: called after each request, including refused ones, with its fields in
    the access log.
    """

    def __init__(
        self,
        app: App,
        settings: AdmissionSettings,
        *,
        clock: Callable[[], float] = time.monotonic,
        observe: Callable[[Mapping[str, Any]], None] = lambda _: None,
    ) -> None:
        self._app = app
        self._settings = settings
        self._clock = clock
        self._observe = observe
        limits = self._limits = settings.limits
        self._slots = RequestQueue(limits.max_concurrent, limits.max_waiting) if limits.max_concurrent else None
        self._allowances = {
            key.name if key else None: RateLimiter(
                (key and key.requests_per_minute) or limits.requests_per_minute,
                (key and key.tokens_per_minute) or limits.tokens_per_minute,
                clock(),
            )
            for key in (None, *settings.keys)
        }

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        if scope["type"] == "lifespan":
            await self._app(scope, receive, send)
            return
        exchange = RequestContext(scope, send, self._clock)
        try:
            await (self._answer_in_time if scope["type"] == "http" else self._connect)(exchange, receive)
        except asyncio.CancelledError:
            exchange.log["outcome"] = "disconnect"
            raise
        except BaseException:
            exchange.log |= {"outcome": "error", "status": exchange.log["status"] or 500}
            raise
        finally:
            self._report(exchange)

    def _report(self, exchange: "RequestContext") -> None:
        """Counts and logs a finished request. Of health checks, only those that fail."""
        log = exchange.log
        if exchange.is_health_check and log["status"] == 200:
            return
        log["status"] = log["status"] or CLIENT_CLOSED_REQUEST
        log["outcome"] = log["outcome"] or ("complete" if exchange.has_ended else "disconnect")
        log["seconds"] = exchange.seconds()
        self._observe(log)
        if self._settings.access_log:
            log_request(log)

    async def _answer_in_time(self, exchange: "RequestContext", receive: Receive) -> None:
        """Cancels the request after the time limit, and informs the client. Only POST requests have a time limit."""
        timeout_s = self._limits.request_timeout_s
        if timeout_s is None or exchange.scope["method"] != "POST":
            await self._answer(exchange, receive)
            return
        try:
            async with asyncio.timeout(timeout_s) as deadline:
                await self._answer(exchange, receive)
        except TimeoutError:
            if not deadline.expired():
                raise  # raised by the app
        if deadline.expired():
            await exchange.end_late(timeout_s)

    async def _answer(self, exchange: "RequestContext", receive: Receive) -> None:
        """Refuses the request or passes it to the app. Only POST requests count against rate limits and queue."""
        scope = exchange.scope
        send = exchange.send
        if exchange.is_health_check or is_preflight(scope):  # have no key, so their body is not buffered
            await self._app(scope, receive, send)
            return
        if exchange.log["path"] == "/" and scope["method"] == "GET":  # the page asks its user for the key
            await send_body(send, 200, b"text/html; charset=utf-8", _CHAT_PAGE)
            return
        if not self._authorize(exchange):
            body = make_error_body("A valid API key is required as bearer token.", "Unauthorized", 401)
            await send_json(send, 401, body, [(b"www-authenticate", b"Bearer")])
            return
        received = await self._receive_body(exchange, receive)
        if received is None:
            return
        if scope["method"] != "POST":
            await self._app(scope, received, send)
            return
        refusal = exchange.allowance.admit(self._clock())
        if refusal is not None:
            await exchange.refuse_for_now(refusal[0], "rate_limit_exceeded", refusal[1])
        elif self._slots is None:
            await self._app(scope, received, send)
        elif await self._enter(self._slots, exchange, receive):
            try:
                await self._app(scope, received, send)
            finally:
                self._slots.release()

    def _authorize(self, exchange: "RequestContext") -> bool:
        """Assigns the request to its key. Returns False if a key is needed and the request has no valid one."""
        headers = exchange.headers
        # Clients of Anthropic's API send the key without a scheme.
        sent = headers.get(b"authorization") or b"Bearer " + headers.get(b"x-api-key", b"")
        key = find_key(self._settings.keys, sent)
        if key is None and self._settings.keys:
            return False
        exchange.log["key"] = key.name if key else None
        if key is not None:
            exchange.scope[KEY_NAME] = key.name
        if key is None or key.record:
            exchange.scope[CONSENT] = key.name if key else ""
        exchange.allowance = self._allowances[exchange.log["key"]]
        return True

    async def _receive_body(self, exchange: "RequestContext", receive: Receive) -> Receive | None:
        """Reads the full body first, so that a slow client does not occupy a slot of the engine.

        Returns a `receive` that repeats the body, or None if the client has disconnected or was refused.
        """
        parts = []
        has_more = True
        limit = self._limits.max_request_bytes
        while has_more:
            try:
                async with asyncio.timeout(BODY_IDLE_S):
                    message = await receive()
            except TimeoutError:
                text = f"No part of the request body arrived for {BODY_IDLE_S:g} s."
                await send_json(exchange.send, 408, make_error_body(text, "timeout_error", "request_timeout"))
                return None
            if message["type"] == "http.disconnect":
                return None
            parts.append(message.get("body", b""))
            exchange.log["request_bytes"] += len(parts[-1])
            if max(exchange.log["request_bytes"], int(exchange.headers.get(b"content-length", 0))) > limit:
                text = f"The request body is larger than {self._limits.max_request_mib:g} MiB, the server's maximum."
                await send_json(exchange.send, 413, make_error_body(text, "invalid_request_error", "request_too_large"))
                return None
            has_more = message.get("more_body", False)
        body = b"".join(parts)
        if self._settings.log_prompts:
            exchange.log["request"] = body[:MAX_LOGGED_BODY_BYTES].decode(errors="replace")
        messages = [{"type": "http.request", "body": body, "more_body": False}]

        async def repeat() -> Message:
            try:
                return messages.pop() if messages else await receive()
            except Exception:  # only a disconnect can follow the body; Serve's proxy may raise any error instead
                return DISCONNECT

        return repeat

    async def _enter(self, slots: RequestQueue, exchange: "RequestContext", receive: Receive) -> bool:
        """Waits for a slot of the engine. Returns False if the queue is full or the client disconnects first.

        A request that gets no slot does not count against the rate limit.
        """
        if slots.enter():
            return True
        key = exchange.log["key"]
        has_entered = False
        slot = slots.wait(key)
        gone = asyncio.ensure_future(receive())
        try:
            await asyncio.wait((slot, gone), return_when=asyncio.FIRST_COMPLETED)
            has_entered = slot.done() and slot.result()
            if slot.done() and not has_entered:
                await exchange.refuse_for_now("the queue is full", "queue_full", 1)
            else:
                exchange.log["queued_s"] = exchange.seconds()
        finally:
            gone.cancel()
            if not has_entered:
                exchange.allowance.spend("requests", -1, self._clock())
                slots.leave(key, slot)
        return has_entered

    async def _connect(self, exchange: "RequestContext", receive: Receive) -> None:
        """Accepts a websocket if it has a key. It counts as one request, and has neither queue nor time limit."""
        if self._authorize(exchange) and exchange.allowance.admit(self._clock()) is None:
            exchange.log |= {"status": 101, "outcome": "complete"}
            await self._app(exchange.scope, receive, exchange.send)
            return
        exchange.log |= {"status": 403, "outcome": "complete"}
        await receive()  # websocket.connect; closing before accepting is answered with 403
        await exchange.send({"type": "websocket.close", "code": 1008})


class RequestContext:
    """One request and its response: what admission control needs of them."""

    def __init__(self, scope: Message, send: Send, clock: Callable[[], float]) -> None:
        self.scope = scope
        self._send = send
        self._clock = clock
        self._started_s = clock()
        self.headers = dict(scope["headers"])
        self.allowance = _UNLIMITED
        self.has_ended = False
        self._response_headers: list[tuple[bytes, bytes]] = []
        path = get_route(scope)
        self.is_health_check = path == "/health" and scope.get("method") in ("GET", "HEAD")
        self.log: dict[str, Any] = {
            "time": datetime.now(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z"),
            "request_id": self.headers.get(b"x-request-id", b"").decode("latin-1"),
            "key": None,
            "model": None,
            "method": scope.get("method", ""),
            "path": path,
            "status": 0,
            "outcome": "",
            "queued_s": None,
            "first_byte_s": None,
            "seconds": 0.0,
            "prompt_tokens": 0,
            "completion_tokens": 0,
            "request_bytes": 0,
            "response_bytes": 0,
        }

    def seconds(self) -> float:
        """Returns the seconds since the request arrived."""
        return round(self._clock() - self._started_s, 6)

    async def send(self, message: Message) -> None:
        """Forwards a message to the client and updates the log. Ignores messages after the end of the response."""
        kind = message["type"]
        log = self.log
        if kind == USAGE:
            log["model"] = message["model"]
            for tokens in ("prompt_tokens", "completion_tokens"):
                log[tokens] += message[tokens]
                self.allowance.spend("tokens", message[tokens], self._clock())
            return
        if self.has_ended:
            return
        if kind == "http.response.start":
            log["status"] = message["status"]
            self._response_headers = [*message.get("headers", ()), *self.allowance.headers(self._clock())]
            message = {**message, "headers": self._response_headers}
        elif kind == "http.response.body":
            body = message.get("body", b"")
            if body and log["first_byte_s"] is None:
                log["first_byte_s"] = self.seconds()
            log["response_bytes"] += len(body)
            self.has_ended = not message.get("more_body", False)
        await self._send(message)

    async def refuse_for_now(self, reason: str, code: str, retry_after_s: float) -> None:
        """Answers 429."""
        seconds = max(1, math.ceil(retry_after_s))
        body = make_error_body(f"Try again in {seconds} s: {reason}.", "rate_limit_error", code)
        await send_json(self.send, 429, body, [(b"retry-after", str(seconds).encode())])

    async def end_late(self, timeout_s: float) -> None:
        """Answers 504 if the response has not begun, or ends a stream of events with an error.

        In other cases, the connection closes.
        """
        if self.has_ended:
            return
        self.log["outcome"] = "timeout"
        body = make_error_body(f"The request took longer than {timeout_s:g} s.", "timeout_error", "request_timeout")
        if not self.log["status"]:
            await send_json(self.send, 504, body)
        elif dict(self._response_headers).get(b"content-type", b"").startswith(b"text/event-stream"):
            await self.send({"type": "http.response.body", "body": b"data: " + body + b"\n\ndata: [DONE]\n\n"})
        self.has_ended = True

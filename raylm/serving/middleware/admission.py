"""Admission control: API keys or the `Host` check, rate limits, body size, request queue, timeout and access log.

This ASGI middleware is independent of vLLM and Ray. Replicas wrap vLLM's app in it, and the gateway wraps itself.
Limits apply per middleware instance.
"""

import asyncio
import math
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from functools import cache
from typing import Any

from starlette.datastructures import Headers

from raylm.config.serving import LimitsConfig, ServeArgs
from raylm.errors import ConfigError
from raylm.reports.pages.render import render, render_document
from raylm.serving.middleware.access_log import log_request
from raylm.serving.middleware.api_keys import ApiKey, authenticate, read_api_keys
from raylm.serving.middleware.asgi import (
    DISCONNECT,
    KEY_NAME,
    USAGE,
    App,
    Message,
    Receive,
    Scope,
    Send,
    get_route,
    make_error_body,
    send_body,
    send_json,
    send_slash_redirect,
)
from raylm.serving.middleware.hosts import arrived_on_loopback, describe_host_problem
from raylm.serving.middleware.queue import RequestQueue
from raylm.serving.middleware.rate_limit import RateLimiter

BODY_IDLE_S = 30.0
"""Seconds a client may pause while sending the request body."""
CLIENT_CLOSED_REQUEST = 499  # nginx's code, which Serve uses too; appears only in the log
MAX_LOGGED_BODY_BYTES = 16 * 2**10
_UNLIMITED = RateLimiter(None, None, 0)


@dataclass(frozen=True, slots=True)
class AdmissionSettings:
    """Picklable admission control settings. Holds key digests, never the keys themselves."""

    keys: tuple[ApiKey, ...] = ()
    """If empty, requests need no key."""
    limits: LimitsConfig = field(default_factory=LimitsConfig)
    access_log: bool = True
    log_prompts: bool = False
    allowed_hosts: tuple[str, ...] = ()
    cors: dict[str, Any] = field(default_factory=dict)
    """Arguments of Starlette's CORSMiddleware."""

    @property
    def has_shared_limits(self) -> bool:
        """Whether a limit applies across requests, so that a single process has to see all of them to enforce it."""
        owners: list[LimitsConfig | ApiKey] = [self.limits, *self.keys]
        has_rate_limit = any(owner.requests_per_minute or owner.tokens_per_minute for owner in owners)
        return has_rate_limit or self.limits.max_concurrent is not None

    def with_fallback_key(self, key: ApiKey) -> "AdmissionSettings":
        """Returns the settings, with this key if they have no keys."""
        return self if self.keys else replace(self, keys=(key,))


def load_admission_settings(args: ServeArgs) -> AdmissionSettings:
    """Returns a server's admission settings. It reads the API keys, so it must run on the driver.

    Raises:
        ServingError: The API key file is unreadable or invalid.
        ConfigError: The models have different CORS settings.
    """
    keys = read_api_keys(args.api_key_file)
    cors, *others = (_make_cors_options({**args.engine, **model.engine}) for model in args.models or [args])
    if any(other != cors for other in others):
        remedy = "Set engine.allowed_origins and its related options next to models, not in the entries."
        raise ConfigError("models", "have different CORS settings, but those apply to the whole server.", remedy)
    return AdmissionSettings(keys, args.limits, args.access_log, args.log_prompts, args.allowed_hosts, cors)


def _make_cors_options(engine: Mapping[str, Any]) -> dict[str, Any]:
    options: dict[str, Any] = {"allow_credentials": bool(engine.get("allow_credentials"))}
    for kind, default in (("origins", ()), ("methods", "*"), ("headers", "*")):
        value = engine.get(f"allowed_{kind}", default)
        options[f"allow_{kind}"] = [value] if isinstance(value, str) else sorted(value or ())
    return options


class AdmissionMiddleware:
    """Applies admission control to an ASGI app. Charges the app's `raylm.usage` messages (usage.py) to the API key.

    Args:
        clock: Returns monotonic time in seconds.
        observe: Called after each request, including refused ones, with its fields in the access log.
        on_all_interfaces: Turns off the `Host` check, because HAProxy then forwards remote requests over loopback too.
    """

    def __init__(
        self,
        app: App,
        settings: AdmissionSettings,
        *,
        clock: Callable[[], float] = time.monotonic,
        observe: Callable[[Mapping[str, Any]], None] = lambda _: None,
        on_all_interfaces: bool = False,
    ) -> None:
        self._app = app
        self._settings = settings
        self._clock = clock
        self._observe = observe
        self._on_all_interfaces = on_all_interfaces
        limits = settings.limits
        self._limits = limits
        self._queue = RequestQueue(limits.max_concurrent, limits.max_waiting) if limits.max_concurrent else None
        self._rate_limiters: dict[str | None, RateLimiter] = {
            None: RateLimiter(limits.requests_per_minute, limits.tokens_per_minute, clock())
        }
        """Keyed by API key name, or by None if the server has no keys."""
        for key in settings.keys:
            requests_per_minute = key.requests_per_minute or limits.requests_per_minute
            tokens_per_minute = key.tokens_per_minute or limits.tokens_per_minute
            self._rate_limiters[key.name] = RateLimiter(requests_per_minute, tokens_per_minute, clock())

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "lifespan":
            await self._app(scope, receive, send)
            return
        context = RequestContext(scope, send, self._clock)
        try:
            if scope["type"] == "http":
                await self._handle_with_timeout(context, receive)
            else:
                await self._handle_websocket(context, receive)
        except asyncio.CancelledError:
            context.log["outcome"] = "disconnect"
            raise
        except BaseException:
            context.log |= {"outcome": "error", "status": context.log["status"] or 500}
            raise
        finally:
            self._report(context)

    def _report(self, context: "RequestContext") -> None:
        """Counts and logs a finished request. Skips successful health checks."""
        log = context.log
        if context.is_health_check and log["status"] == 200:
            return
        log["status"] = log["status"] or CLIENT_CLOSED_REQUEST
        if not log["outcome"]:
            log["outcome"] = "complete" if context.has_ended else "disconnect"
        log["seconds"] = context.measure_elapsed_s()
        self._observe(log)
        if self._settings.access_log:
            log_request(log)

    async def _handle_with_timeout(self, context: "RequestContext", receive: Receive) -> None:
        """Cancels the request after the timeout, and informs the client. Only POST requests have a timeout."""
        timeout_s = self._limits.request_timeout_s
        if timeout_s is None or context.scope["method"] != "POST":
            await self._handle_http(context, receive)
            return
        try:
            async with asyncio.timeout(timeout_s) as deadline:
                await self._handle_http(context, receive)
        except TimeoutError:
            if not deadline.expired():
                raise  # raised by the app
        if deadline.expired():
            await context.end_with_timeout(timeout_s)

    async def _handle_http(self, context: "RequestContext", receive: Receive) -> None:
        """Refuses the request or passes it to the app. Only POST requests count against rate limits and queue."""
        scope = context.scope
        send = context.send
        if context.is_health_check:  # unauthenticated, so don't buffer its body
            await self._app(scope, receive, send)
            return
        if problem := self._describe_host_problem(scope):
            await send_json(send, 403, make_error_body(problem, "Forbidden", 403))
            return
        if context.log["path"] == "/" and scope["method"] == "GET":  # the page asks its user for the key
            await send_body(send, 200, b"text/html; charset=utf-8", _render_chat_page())
            return
        if context.log["path"] == "" and scope["method"] == "GET":  # the page's relative URLs need the final slash
            await send_slash_redirect(scope, send)
            return
        if not self._authenticate(context):
            body = make_error_body("A valid API key is required as a bearer token.", "Unauthorized", 401)
            await send_json(send, 401, body, [(b"www-authenticate", b"Bearer")])
            return
        replay_body = await self._receive_body(context, receive)
        if replay_body is None:
            return
        if scope["method"] != "POST":
            await self._app(scope, replay_body, send)
            return
        refusal = context.rate_limiter.admit(self._clock())
        if refusal is not None:
            reason, retry_after_s = refusal
            await context.send_429(reason, "rate_limit_exceeded", retry_after_s)
        elif self._queue is None:
            await self._app(scope, replay_body, send)
        elif await self._wait_for_slot(self._queue, context, receive):
            try:
                await self._app(scope, replay_body, send)
            finally:
                self._queue.release()

    def _describe_host_problem(self, scope: Scope) -> str | None:
        """Returns why the request's `Host` is refused, or None. Skipped with API keys, which keep websites out."""
        if self._settings.keys or self._on_all_interfaces or not arrived_on_loopback(scope):
            return None
        return describe_host_problem(Headers(scope=scope), self._settings.allowed_hosts, any_interface=True)

    def _authenticate(self, context: "RequestContext") -> bool:
        """Looks up the request's API key and rate limiter. Returns False if a required key is missing or invalid."""
        key = authenticate(self._settings.keys, context.headers)
        if key is not None:
            context.log["key"] = key.name
            context.scope[KEY_NAME] = key.name
        elif self._settings.keys:
            return False
        context.rate_limiter = self._rate_limiters[context.log["key"]]
        return True

    async def _receive_body(self, context: "RequestContext", receive: Receive) -> Receive | None:
        """Reads the full body first, so that a slow client doesn't occupy an engine slot.

        Returns:
            A `receive` that replays the body, or None if the client has disconnected or was refused.
        """
        parts = []
        has_more = True
        max_bytes = self._limits.max_request_bytes
        while has_more:
            try:
                async with asyncio.timeout(BODY_IDLE_S):
                    message = await receive()
            except TimeoutError:
                text = f"The request body stalled for {BODY_IDLE_S:g} s."
                await send_json(context.send, 408, make_error_body(text, "timeout_error", "request_timeout"))
                return None
            if message["type"] == "http.disconnect":
                return None
            parts.append(message.get("body", b""))
            context.log["request_bytes"] += len(parts[-1])
            if max(context.log["request_bytes"], int(context.headers.get(b"content-length", 0))) > max_bytes:
                text = f"The request body is larger than {self._limits.max_request_mib:g} MiB, the server's maximum."
                await send_json(context.send, 413, make_error_body(text, "invalid_request_error", "request_too_large"))
                return None
            has_more = message.get("more_body", False)
        body = b"".join(parts)
        if self._settings.log_prompts:
            context.log["request"] = body[:MAX_LOGGED_BODY_BYTES].decode(errors="replace")
        messages = [{"type": "http.request", "body": body, "more_body": False}]

        async def replay_body() -> Message:
            try:
                return messages.pop() if messages else await receive()
            except Exception:  # only a disconnect can follow the body; Serve's proxy may raise any error instead
                return DISCONNECT

        return replay_body

    async def _wait_for_slot(self, queue: RequestQueue, context: "RequestContext", receive: Receive) -> bool:
        """Waits for an engine slot. Returns False if the queue is full or the client disconnects first.

        A request that gets no slot does not count against the rate limit.
        """
        if queue.try_acquire():
            return True
        key = context.log["key"]
        has_slot = False
        slot = queue.enqueue(key)
        disconnect = asyncio.ensure_future(receive())
        try:
            await asyncio.wait((slot, disconnect), return_when=asyncio.FIRST_COMPLETED)
            has_slot = slot.done() and slot.result()
            if slot.done() and not has_slot:
                await context.send_429("the queue is full", "queue_full", 1)
            else:
                context.log["queued_s"] = context.measure_elapsed_s()
        finally:
            disconnect.cancel()
            if not has_slot:
                context.rate_limiter.spend("requests", -1, self._clock())
                queue.cancel(key, slot)
        return has_slot

    async def _handle_websocket(self, context: "RequestContext", receive: Receive) -> None:
        """Applies the host, key and rate checks to a websocket. It counts as one request, with no queue or timeout."""
        is_allowed = self._describe_host_problem(context.scope) is None and self._authenticate(context)
        if is_allowed and context.rate_limiter.admit(self._clock()) is None:
            context.log |= {"status": 101, "outcome": "complete"}
            await self._app(context.scope, receive, context.send)
            return
        context.log |= {"status": 403, "outcome": "complete"}
        await receive()  # websocket.connect; closing before accepting results in a 403
        await context.send({"type": "websocket.close", "code": 1008})


class RequestContext:
    """The state of one request and its response, with its fields in the access log."""

    def __init__(self, scope: Scope, send: Send, clock: Callable[[], float]) -> None:
        self.scope = scope
        self._send = send
        self._clock = clock
        self._started_s = clock()
        self.headers = dict(scope["headers"])
        self.rate_limiter = _UNLIMITED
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

    def measure_elapsed_s(self) -> float:
        """Returns the seconds since the request arrived."""
        return round(self._clock() - self._started_s, 6)

    async def send(self, message: Message) -> None:
        """Forwards a message to the client and updates the log. Ignores messages after the end of the response."""
        message_type = message["type"]
        log = self.log
        if message_type == USAGE:
            log["model"] = message["model"]
            for field_name in ("prompt_tokens", "completion_tokens"):
                log[field_name] += message[field_name]
                self.rate_limiter.spend("tokens", message[field_name], self._clock())
            return
        if self.has_ended:
            return
        if message_type == "http.response.start":
            log["status"] = message["status"]
            self._response_headers = [*message.get("headers", ()), *self.rate_limiter.make_headers(self._clock())]
            message = {**message, "headers": self._response_headers}
        elif message_type == "http.response.body":
            body = message.get("body", b"")
            if body and log["first_byte_s"] is None:
                log["first_byte_s"] = self.measure_elapsed_s()
            log["response_bytes"] += len(body)
            self.has_ended = not message.get("more_body", False)
        await self._send(message)

    async def send_429(self, reason: str, code: str, retry_after_s: float) -> None:
        """Responds with 429 and a retry-after header."""
        seconds = max(1, math.ceil(retry_after_s))
        body = make_error_body(f"Try again in {seconds} s: {reason}.", "rate_limit_error", code)
        await send_json(self.send, 429, body, [(b"retry-after", str(seconds).encode())])

    async def end_with_timeout(self, timeout_s: float) -> None:
        """Responds with 504 if the response has not begun, or ends a stream of events with an error.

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


@cache
def _render_chat_page() -> bytes:
    """Returns the chat page. It's served without authentication, so it contains no server-specific data."""
    body = f"<main>{render('reports/pages/chat.html.jinja')}</main>"
    return render_document("raylm", body, scripts=["reports/pages/chat.js"], is_served=True).encode()

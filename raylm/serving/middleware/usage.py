"""Counts the tokens of each HTTP request, salts its prefix cache, and aborts its engine requests if it is cancelled.

The counts come from vLLM's state of each engine request (engines/engine_hooks.py). Reading it is cheap and includes all
processed tokens, whether the response is streamed, complete or aborted.
"""

import asyncio
import hashlib
import json
from contextvars import ContextVar
from typing import TYPE_CHECKING

from raylm.engines.engine_hooks import abort_unfinished, add_request_hooks
from raylm.serving.middleware.asgi import KEY_NAME, USAGE, App, Message, Receive, Scope, Send

if TYPE_CHECKING:
    from raylm.engines.vllm_types import AsyncLLM, EngineCoreRequest, RequestState


class RequestUsage:
    """The engine requests of one HTTP request, and the tokens reported so far."""

    def __init__(self, send: Send, base_name: str, key: str | None) -> None:
        self.states: list[RequestState] = []
        self.key = key
        """Name of the API key; None if the server has no keys."""
        self.is_cancelled = False
        self.first_report: asyncio.Future[None] | None = None
        self._send = send
        self._base_name = base_name
        self._reported_prompt_tokens = 0
        self._reported_completion_tokens = 0

    async def report(self) -> None:
        """Sends the number of tokens since the last report. The prompt counts once, even with several completions."""
        prompt_tokens = sum(state.prompt_len for state in self.states if state.request_index == 0)
        # Embeddings have no detokenizer.
        completion_tokens = sum(state.detokenizer.num_output_tokens() for state in self.states if state.detokenizer)
        new_tokens = {
            "prompt_tokens": prompt_tokens - self._reported_prompt_tokens,
            "completion_tokens": completion_tokens - self._reported_completion_tokens,
        }
        self._reported_prompt_tokens = prompt_tokens
        self._reported_completion_tokens = completion_tokens
        if any(new_tokens.values()):
            await self._send({"type": USAGE, "model": self.model, **new_tokens})

    @property
    def model(self) -> str:
        """Name of the requested model or adapter. Requires at least one engine request."""
        adapter = (self.states[0].lora_name or "").rpartition("@")[0]  # NAME@VERSION (serving/lora/pool.py)
        return f"{self._base_name}:{adapter}" if adapter else self._base_name


_CURRENT: ContextVar[RequestUsage | None] = ContextVar("raylm_request_usage", default=None)


def track_engine_requests(engine: "AsyncLLM", *, share_prefix_cache: bool = False) -> None:
    """Starts tracking which HTTP request created each engine request.

    Unless share_prefix_cache is set, the `cache_salt` of a request is combined with the name of its API key. This
    applies to every route, so a client can never hit another key's cached prefixes.
    """

    def prepare(request: "EngineCoreRequest") -> None:
        usage = _CURRENT.get()
        if usage is None:
            return
        if usage.is_cancelled:
            raise asyncio.CancelledError  # a vLLM handler is still running after its request was canceled
        if usage.key is not None and not share_prefix_cache:
            request.cache_salt = hashlib.sha256(json.dumps([usage.key, request.cache_salt]).encode()).hexdigest()

    def record(state: "RequestState") -> None:
        usage = _CURRENT.get()
        if usage is None:
            return
        usage.states.append(state)
        if len(usage.states) == 1:  # counts the prompt even if the client disconnects before the response
            usage.first_report = asyncio.ensure_future(usage.report())

    add_request_hooks(engine, before=prepare, after=record)


class UsageMiddleware:
    """ASGI middleware around vLLM's app that reports token counts during a response, and when it ends.

    The message `{"type": "raylm.usage", "model": name, "prompt_tokens": n, "completion_tokens": m}` is for admission
    control (admission.py), which does not forward it to the client. If a request is cancelled, its engine requests are
    aborted, because vLLM's non-streaming routes would let the engine finish the completion.

    Args:
        model: The served name, without an adapter.
        report_interval_s: The minimum time between reports during a stream.
    """

    def __init__(self, app: App, engine: "AsyncLLM", model: str, *, report_interval_s: float = 0.0) -> None:
        self._app = app
        self._engine = engine
        self._model = model
        self._report_interval_s = report_interval_s

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "lifespan":
            await self._app(scope, receive, send)
            return
        # vLLM would use this header as the request's id, which clients must not choose (see request_validation.py).
        scope = {**scope, "headers": [header for header in scope["headers"] if header[0].lower() != b"x-request-id"]}
        usage = RequestUsage(send, self._model, scope.get(KEY_NAME))
        token = _CURRENT.set(usage)
        loop = asyncio.get_running_loop()
        due_s = loop.time()

        async def report_and_send(message: Message) -> None:
            nonlocal due_s
            if message["type"] == "http.response.body" and (loop.time() >= due_s or not message.get("more_body")):
                due_s = loop.time() + self._report_interval_s
                await usage.report()
            await send(message)

        try:
            await self._app(scope, receive, report_and_send)
        except BaseException:
            usage.is_cancelled = True
            await abort_unfinished(self._engine, usage.states)
            raise
        finally:
            _CURRENT.reset(token)
            await usage.report()

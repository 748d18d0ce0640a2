"""Caches the results of expensive calls that many requests share."""

import asyncio
import time
from collections.abc import Callable, Coroutine
from contextvars import Context
from typing import Any, Generic, TypeVar

T = TypeVar("T")


class TtlCache(Generic[T]):
    """Caches the result or error of an asynchronous call for some seconds.

    Requests that arrive during a call wait for the same call. It continues if one of them is cancelled.
    """

    def __init__(self, call: Callable[[], Coroutine[Any, Any, T]], seconds: float) -> None:
        self._call = call
        self._seconds = seconds
        self._task: asyncio.Task[T] | None = None
        self._ended_s = 0.0

    async def __call__(self) -> T:
        if self._task is None or (self._task.done() and time.monotonic() >= self._ended_s + self._seconds):
            # In a new context, because Serve cancels every task that belongs to a cancelled request.
            self._task = asyncio.create_task(self._run(), context=Context())
        return await asyncio.shield(self._task)

    async def _run(self) -> T:
        try:
            return await self._call()
        finally:
            self._ended_s = time.monotonic()

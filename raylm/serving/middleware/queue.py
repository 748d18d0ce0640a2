"""Queues requests for the engine's limited slots, serving API keys in round-robin order."""

import asyncio
from collections import deque


class RequestQueue:
    """The engine's request slots. When all are taken, requests wait in per-key queues."""

    def __init__(self, max_concurrent: int, max_waiting: int) -> None:
        self._num_free = max_concurrent
        self._max_waiting = max_waiting
        self._queues: dict[str | None, deque[asyncio.Future[bool]]] = {}
        """Key -> its waiting requests. The first key gets the next slot."""

    def try_acquire(self) -> bool:
        """Acquires a slot if one is free, and returns whether it succeeded."""
        if self._num_free <= 0:
            return False
        self._num_free -= 1
        return True

    def enqueue(self, key: str | None) -> "asyncio.Future[bool]":
        """Queues a request. Returns a future that resolves to True when it gets a slot, or False if it's refused.

        If the queue is full but another API key has more requests waiting, that key's newest request is refused
        instead.
        """
        future: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        if sum(map(len, self._queues.values())) >= self._max_waiting:
            longest = max(self._queues, key=lambda other: len(self._queues[other]), default=None)
            if longest not in self._queues or len(self._queues[longest]) <= len(self._queues.get(key, ())) + 1:
                future.set_result(False)
                return future
            self._queues[longest].pop().set_result(False)
        self._queues.setdefault(key, deque()).append(future)
        return future

    def cancel(self, key: str | None, future: "asyncio.Future[bool]") -> None:
        """Removes a canceled request and releases its slot, if any."""
        if future.done():
            if future.result():
                self.release()
        else:
            self._queues[key].remove(future)
            if not self._queues[key]:
                del self._queues[key]

    def release(self) -> None:
        """Hands a slot to the next key's oldest request, or frees it if no request is waiting."""
        if not self._queues:
            self._num_free += 1
            return
        key = next(iter(self._queues))
        queue = self._queues.pop(key)
        queue.popleft().set_result(True)
        if queue:
            self._queues[key] = queue  # behind the other keys

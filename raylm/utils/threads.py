"""Overlaps calls that mostly wait, such as requests to object storage."""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import copy_context
from typing import TypeVar

NUM_THREADS = 24
"""Fewer than the 25 connections that one of Arrow's S3 clients opens."""

T = TypeVar("T")
R = TypeVar("R")


def map_in_threads(function: Callable[[T], R], items: Iterable[T]) -> Iterator[R]:
    """Like `map`, but with several calls at once. Unlike `Executor.map`, it only holds a few items and results."""
    pending: deque[Future[R]] = deque()
    threads = ThreadPoolExecutor(NUM_THREADS)
    try:
        for item in items:
            pending.append(threads.submit(copy_context().run, function, item))
            while pending and (len(pending) > 2 * NUM_THREADS or pending[0].done()):
                yield pending.popleft().result()
        yield from (future.result() for future in pending)
    finally:
        threads.shutdown(cancel_futures=True)  # after an error or Ctrl-C

"""Lets slow work in any layer, such as downloading or quantizing a model, say how far it has come.

Whoever owns the progress line listens: a training worker forwards the reports to events.jsonl (console/worker_log.py),
and a Serve replica to the command that's waiting for it (serving/announcements.py).
"""

import threading
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from typing import TypeVar

T = TypeVar("T")

POLL_S = 2.0
_listeners: list[Callable[[str], None]] = []


def report_activity(text: str) -> None:
    """Reports what this process is doing, such as `quantizing 40%`. An empty text means that it has finished."""
    for listener in tuple(_listeners):
        with suppress(OSError):  # a full disk is reported by the work that needs it
            listener(text)


@contextmanager
def listen_to_activity(listener: Callable[[str], None]) -> Iterator[None]:
    """Within the block, passes the reports from all of this process's threads to `listener`."""
    _listeners.append(listener)
    try:
        yield
    finally:
        _listeners.remove(listener)


def track(items: Collection[T], activity: str) -> Iterator[T]:
    """Yields the items, and reports the percentage that's done, at most once in POLL_S. A run stores every report."""
    next_report = 0.0
    for index, item in enumerate(items):
        if time.monotonic() >= next_report:
            report_activity(f"{activity} {100 * index // len(items)}%")
            next_report = time.monotonic() + POLL_S
        yield item
    report_activity("")


@contextmanager
def poll_activity(describe: Callable[[], str]) -> Iterator[None]:
    """Within the block, reports the result of `describe` whenever it changes. For work that has no callback."""
    stop = threading.Event()

    def poll(reported: str) -> None:
        while not stop.wait(POLL_S):
            if (text := describe()) != reported:
                report_activity(text)
                reported = text
        report_activity("")

    thread = threading.Thread(target=poll, args=(describe(),), name="raylm-activity", daemon=True)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()

"""Logs a line whenever a command has been quiet for a while, so that slow work doesn't look like a hang."""

import logging
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

from raylm.utils.activity import listen_to_activity
from raylm.utils.display import InternalHandler
from raylm.utils.formatting import format_duration

logger = logging.getLogger(__name__)

MAX_QUIET_S = 28.0
"""Under half a minute, because the wait starts over in the next block, as between loading a model and its reply."""
_heartbeats: list["_Heartbeat"] = []


@contextmanager
def log_heartbeats() -> Iterator[None]:
    """Within the block, logs the current activity and the elapsed time after every MAX_QUIET_S without output."""
    package = logging.getLogger("raylm")
    if not package.hasHandlers():  # adding the first one would stop Python from printing warnings
        yield
        return
    heartbeat = _Heartbeat()
    thread = threading.Thread(target=heartbeat.run, name="raylm-heartbeat", daemon=True)
    thread.start()
    package.addHandler(heartbeat)
    _heartbeats.append(heartbeat)
    try:
        with listen_to_activity(heartbeat.set_activity):
            yield
    finally:
        _heartbeats.remove(heartbeat)
        package.removeHandler(heartbeat)
        heartbeat.stopped.set()
        thread.join()


def postpone_heartbeats() -> None:
    """Restarts the wait for the next heartbeat. A progress display calls this, since it already shows signs of life."""
    for heartbeat in tuple(_heartbeats):
        heartbeat.postpone()


class _Heartbeat(InternalHandler):
    def __init__(self) -> None:
        super().__init__(logging.INFO)
        self.stopped = threading.Event()
        self._activity = ""
        self._started = time.monotonic()
        self._due = self._started + MAX_QUIET_S

    def emit(self, record: logging.LogRecord) -> None:
        self.postpone()

    def postpone(self) -> None:
        self._due = time.monotonic() + MAX_QUIET_S

    def set_activity(self, text: str) -> None:
        self._activity = text

    def run(self) -> None:
        while not self.stopped.wait(self._due - time.monotonic()):
            if time.monotonic() >= self._due:
                postpone_heartbeats()
                elapsed = format_duration(time.monotonic() - self._started)
                logger.info("%s  %s elapsed", self._activity or "still working", elapsed)

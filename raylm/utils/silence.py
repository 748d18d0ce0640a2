"""Logs a line whenever a command has been silent for a while, so that slow work doesn't look like a hang."""

import logging
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

from raylm.utils.activity import listen_to_activity
from raylm.utils.display import InternalHandler
from raylm.utils.formatting import format_duration

logger = logging.getLogger(__name__)

MAX_SILENCE_S = 28.0
"""Under half a minute, because the wait starts over in the next block, as between loading a model and its reply."""
_timers: list["_SilenceTimer"] = []


@contextmanager
def log_when_silent() -> Iterator[None]:
    """Within the block, logs the current activity and the elapsed time after every MAX_SILENCE_S without output."""
    package = logging.getLogger("raylm")
    if not package.hasHandlers():  # adding the first one would stop Python from printing warnings
        yield
        return
    timer = _SilenceTimer()
    thread = threading.Thread(target=timer.run, name="raylm-silence", daemon=True)
    thread.start()
    package.addHandler(timer)
    _timers.append(timer)
    try:
        with listen_to_activity(timer.set_activity):
            yield
    finally:
        _timers.remove(timer)
        package.removeHandler(timer)
        timer.stopped.set()
        thread.join()


def reset_silence() -> None:
    """Restarts the wait for the next line. A progress display calls this, since it already shows signs of life."""
    for timer in tuple(_timers):
        timer.reset()


class _SilenceTimer(InternalHandler):
    def __init__(self) -> None:
        super().__init__(logging.INFO)
        self.stopped = threading.Event()
        self._activity = ""
        self._started = time.monotonic()
        self._due = self._started + MAX_SILENCE_S

    def emit(self, record: logging.LogRecord) -> None:
        self.reset()

    def reset(self) -> None:
        self._due = time.monotonic() + MAX_SILENCE_S

    def set_activity(self, text: str) -> None:
        self._activity = text

    def run(self) -> None:
        while not self.stopped.wait(self._due - time.monotonic()):
            if time.monotonic() >= self._due:
                reset_silence()
                elapsed = format_duration(time.monotonic() - self._started)
                logger.info("%s  %s elapsed", self._activity or "still working", elapsed)

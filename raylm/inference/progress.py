"""Logs the progress of a generation from time to time."""

import logging
import time
from collections.abc import Callable

logger = logging.getLogger(__name__)


class ProgressLogger:
    """Logs the speed since the last line and the time that is left, at most once in `interval_s` seconds."""

    def __init__(
        self,
        num_rows: int | None,
        *,
        rows: int = 0,
        tokens: int = 0,
        interval_s: float = 10.0,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """num_rows: rows of the full input, if known. rows, tokens: finished by earlier starts."""
        self.num_rows = num_rows
        self._interval_s = interval_s
        self._clock = clock
        self._begun_rows = rows
        self._begun_tokens = tokens
        self._last: tuple[float, int, int] = (clock(), rows, tokens)
        self._begun: float | None = None

    def update(self, rows: int, tokens: int, failed: int, seconds: float) -> str | None:
        """Returns the line that it has logged, or None.

        rows, tokens, failed: totals so far, including earlier starts. seconds: how long the latest answers took. The
        rates count from the first request, so they do not include the time to load the engine.
        """
        now = self._clock()
        if self._begun is None:
            self._begun = now - seconds
            self._last = (self._begun, self._begun_rows, self._begun_tokens)
        then, rows_then, tokens_then = self._last
        elapsed = now - then
        if elapsed < self._interval_s:
            return None
        self._last = (now, rows, tokens)
        rate = (rows - rows_then) / elapsed
        of = f" of {self.num_rows}" if self.num_rows is not None else ""
        parts = [f"{rows}{of} rows", f"{rate:.1f} rows/s", f"{(tokens - tokens_then) / elapsed:.0f} tokens/s"]
        overall = (rows - self._begun_rows) / (now - self._begun)
        if self.num_rows is not None and overall > 0:
            parts.append(f"about {_format_time_left(max(0, self.num_rows - rows) / overall)} left")
        if failed:
            parts.append(f"{failed} failed")
        line = ", ".join(parts)
        logger.info("%s", line)
        return line

    def tokens_per_second(self, tokens: int) -> float | None:
        """Returns the speed since the first request, or None if there were no answers. tokens: total so far."""
        if self._begun is None:
            return None
        return (tokens - self._begun_tokens) / max(1e-9, self._clock() - self._begun)


def _format_time_left(seconds: float) -> str:
    """Formats a duration as `45 s`, `12 min` or `3.5 h`."""
    if seconds < 90:
        return f"{seconds:.0f} s"
    return f"{seconds / 60:.0f} min" if seconds < 5400 else f"{seconds / 3600:.1f} h"

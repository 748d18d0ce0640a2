"""Logs the progress of `generate` and `score` periodically."""

import logging
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from raylm.data.detection.resolve import SourceFile
from raylm.storage.filesystem import get_scheme, get_suffix

logger = logging.getLogger(__name__)

_WARMUP_ROWS = 256
"""An engine works on this many rows at once, so the first results say little about the time that's left."""


class ProgressLogger:
    """Logs recent throughput and the time remaining, at most once every `interval_s` seconds."""

    def __init__(
        self,
        num_rows: int | None,
        *,
        rows: int = 0,
        tokens: int = 0,
        interval_s: float = 10.0,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """Starts tracking progress from where earlier attempts left off.

        Args:
            num_rows: The total number of input rows, if known.
            rows: The number of rows already finished.
            tokens: The number of tokens already generated.
        """
        self.num_rows = num_rows
        self._interval_s = interval_s
        self._clock = clock
        self._initial_rows = rows
        self._initial_tokens = tokens
        self._last: tuple[float, int, int] = (clock(), rows, tokens)
        self._start_time: float | None = None

    def start_counting(self, files: Sequence[SourceFile], max_rows: int | None, *, num_prompts: int = 0) -> None:
        """Sets `num_rows` in the background, if every file can be counted quickly."""

        def count() -> None:
            total = num_prompts
            for file in files:
                num_rows = _count_rows_quickly(file)
                if num_rows is None:
                    return
                total += num_rows
            self.num_rows = min(total, max_rows or total)

        threading.Thread(target=count, daemon=True).start()

    def update(self, rows: int, tokens: int, failed: int, seconds: float) -> str | None:
        """Returns the line it logged, or None.

        Args:
            rows: Rows so far, including earlier attempts.
            tokens: Tokens so far, counted the same way.
            failed: Failed rows so far, counted the same way.
            seconds: How long the latest batch took. The rates count from the first request, so they do not include the
                time to load the engine.
        """
        now = self._clock()
        if self._start_time is None:
            self._start_time = now - seconds
            self._last = (self._start_time, self._initial_rows, self._initial_tokens)
        last_time, last_rows, last_tokens = self._last
        elapsed = now - last_time
        if elapsed < self._interval_s or rows == self.num_rows:
            return None
        self._last = (now, rows, tokens)
        rate = (rows - last_rows) / elapsed
        of_total = f" of {self.num_rows}" if self.num_rows is not None else ""
        parts = [f"{rows}{of_total} rows", f"{rate:.1f} rows/s", f"{(tokens - last_tokens) / elapsed:.0f} tokens/s"]
        new_rows = rows - self._initial_rows
        if self.num_rows and new_rows >= min(_WARMUP_ROWS, self.num_rows / 5):
            overall_rate = new_rows / (now - self._start_time)
            parts.append(f"about {_format_time_left(max(0, self.num_rows - rows) / overall_rate)} left")
        if failed:
            parts.append(f"{failed} failed")
        line = ", ".join(parts)
        logger.info("%s", line)
        return line

    def tokens_per_second(self, tokens: int) -> float | None:
        """Returns the throughput since the first request, or None if no batch has finished.

        Args:
            tokens: The total so far, including earlier attempts.
        """
        if self._start_time is None:
            return None
        return (tokens - self._initial_tokens) / max(1e-9, self._clock() - self._start_time)


def _format_time_left(seconds: float) -> str:
    """Formats a duration as `45 s`, `12 min` or `3.5 h`."""
    if seconds < 90:
        return f"{seconds:.0f} s"
    if seconds < 5400:
        return f"{seconds / 60:.0f} min"
    return f"{seconds / 3600:.1f} h"


def _count_rows_quickly(file: SourceFile) -> int | None:
    """Returns the number of rows of a local Parquet file, or of lines of a local text file that is not compressed."""
    if get_scheme(file.path):
        return None
    try:
        if get_suffix(file.path) == ".parquet":
            import pyarrow.parquet as pq

            return int(pq.read_metadata(file.path).num_rows)
        if Path(file.path).suffix.lower() in (".jsonl", ".ndjson", ".txt"):
            with open(file.path, "rb") as stream:
                return sum(chunk.count(b"\n") for chunk in iter(lambda: stream.read(2**20), b""))
    except Exception:  # the reader reports the error
        return None
    return None

"""Tracks the rows that `generate`, `score` and `evaluate` have finished, and estimates the time left."""

import itertools
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from raylm.console.progress import show_phases
from raylm.data.detection.resolve import SourceFile
from raylm.storage.filesystem import get_suffix
from raylm.utils.display import ProgressLine, ShowProgress
from raylm.utils.formatting import format_speed

_WARMUP_ROWS = 256
"""An engine works on this many rows at once, so the first results say little about the time that's left."""


@contextmanager
def show_rows(
    action: str, num_rows: int | None = None, *, model: str = "", num_resumed: int = 0
) -> Iterator["RowProgress"]:
    """Shows the progress of an action such as `generating` until the block ends. See `RowProgress`."""
    with show_phases(action) as show:
        yield RowProgress(action, show, num_rows, model=model, num_resumed=num_resumed)


class RowProgress:
    """Counts finished rows, and passes each new count to a display."""

    def __init__(
        self, action: str, show: ShowProgress, num_rows: int | None, *, model: str = "", num_resumed: int = 0
    ) -> None:
        """Shows that nothing is done yet.

        Args:
            num_rows: The total number of input rows, if known.
            model: The name to show, for commands that run several models.
            num_resumed: Rows that earlier attempts finished. They don't count toward the speed.
        """
        self.num_rows = num_rows
        self._action = action
        self._show = show
        self._model = model
        self._num_resumed = num_resumed
        self._num_new = 0
        self._num_tokens = 0
        self._num_failed = 0
        self._created = time.monotonic()
        self._started: float | None = None
        show(self._describe())

    def start_counting(self, files: Sequence[SourceFile], max_rows: int | None, *, num_prompts: int = 0) -> None:
        """Sets `num_rows` in the background, if every file can be counted quickly."""

        def count() -> None:
            total = num_prompts
            for file in files:
                if max_rows and total >= max_rows:
                    break
                num_rows = _count_rows_quickly(file, max_rows)
                if num_rows is None:
                    return
                total += num_rows
            self.num_rows = min(total, max_rows or total)
            self._show(self._describe())

        threading.Thread(target=count, daemon=True).start()

    def advance(self, num_rows: int, num_tokens: int, *, num_failed: int = 0, batch_s: float | None = None) -> None:
        """Counts a finished batch.

        Args:
            num_failed: How many of its rows failed.
            batch_s: How long it took. With this, the speed leaves out the time that the engine took to load.
        """
        if self._started is None:
            self._started = self._created if batch_s is None else time.monotonic() - batch_s
        self._num_new += num_rows
        self._num_tokens += num_tokens
        self._num_failed += num_failed
        self._show(self._describe())

    @property
    def tokens_per_second(self) -> float | None:
        """The throughput since the first request, or None if no batch has finished."""
        return None if self._started is None else self._num_tokens / max(1e-9, time.monotonic() - self._started)

    def _describe(self) -> ProgressLine:
        num_done = self._num_resumed + self._num_new
        details = [self._model] if self._model else []
        if self._num_failed:
            details.append(f"{self._num_failed:,} failed")
        if speed := self.tokens_per_second:
            details.append(format_speed(speed))
        if not self.num_rows:
            return ProgressLine(f"{self._action} {num_done:,}/? rows", "  ".join(details))
        remaining_s = None
        if (
            self._started is not None
            and self._num_new >= min(_WARMUP_ROWS, self.num_rows / 5)
            and num_done < self.num_rows
        ):
            remaining_s = (self.num_rows - num_done) * (time.monotonic() - self._started) / self._num_new
        label = f"{self._action} {num_done:,}/{self.num_rows:,} rows"
        return ProgressLine(label, "  ".join(details), num_done / self.num_rows, remaining_s)


def _count_rows_quickly(file: SourceFile, max_rows: int | None) -> int | None:
    """Returns the number of rows of a local Parquet file, or of lines of a local text file that is not compressed."""
    if not file.location.is_on_disk:
        return None
    try:
        if get_suffix(file.path) == ".parquet":
            import pyarrow.parquet as pq

            return int(pq.read_metadata(file.path).num_rows)
        if Path(file.path).suffix.lower() in (".jsonl", ".ndjson", ".txt"):
            with open(file.path, "rb") as stream:
                if max_rows:
                    return sum(1 for _ in itertools.islice(stream, max_rows))
                return sum(chunk.count(b"\n") for chunk in iter(lambda: stream.read(2**20), b""))
    except Exception:  # the reader reports the error
        return None
    return None

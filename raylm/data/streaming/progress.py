"""Counts the rows that have been tokenized, and estimates the time left."""

import time
from collections import Counter
from collections.abc import Iterable

from raylm.data.streaming.pieces import DataPiece
from raylm.data.streaming.windows import PieceSlice
from raylm.utils.display import ProgressLine, ShowProgress

INTERVAL_S = 5.0


class TokenizingProgress:
    """The progress of reading some windows. Time is estimated from bytes, since files may be sorted by length."""

    def __init__(self, slices: Iterable[PieceSlice], show: ShowProgress) -> None:
        self._show = show
        self._rows_left = Counter[DataPiece]()
        for slice_ in slices:
            self._rows_left[slice_.piece] += slice_.num_rows
        self._num_rows = self._rows_left.total()
        self._tokenized_bytes = 0.0
        self._started = time.monotonic()
        self._shown = self._started

    def advance(self, piece: DataPiece, num_rows: int, *, is_cached: bool) -> None:
        """Counts rows of a piece as done. Cached rows don't count toward the speed."""
        num_rows = min(num_rows, self._rows_left[piece])
        self._rows_left[piece] -= num_rows
        if not is_cached:
            self._tokenized_bytes += _count_bytes(piece, num_rows)
        is_last_update = self._shown > self._started and not any(self._rows_left.values())
        if num_rows and (time.monotonic() - self._shown >= INTERVAL_S or is_last_update):
            self.show()

    def show(self) -> None:
        """Shows the progress now."""
        self._shown = time.monotonic()
        self._show(self._describe(self._shown - self._started))

    def _describe(self, elapsed_s: float) -> ProgressLine:
        num_done = self._num_rows - self._rows_left.total()
        bytes_left = sum(_count_bytes(piece, num_rows) for piece, num_rows in self._rows_left.items())
        has_estimate = self._tokenized_bytes and bytes_left
        return ProgressLine(
            f"tokenizing {num_done:,}/{self._num_rows:,} rows",
            done_ratio=num_done / max(1, self._num_rows),
            remaining_s=elapsed_s * bytes_left / self._tokenized_bytes if has_estimate else None,
        )


def _count_bytes(piece: DataPiece, num_rows: int) -> float:
    return piece.num_bytes * num_rows / piece.num_rows

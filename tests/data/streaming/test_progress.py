"""The rows and the time left that tokenizing shows."""

from types import SimpleNamespace

import pytest

from raylm.data.streaming.pieces import DataPiece
from raylm.data.streaming.progress import TokenizingProgress
from raylm.data.streaming.windows import PieceSlice


def test_time_left_follows_the_bytes_and_a_piece_counts_once(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = SimpleNamespace(monotonic=lambda: clock.now, now=0)
    monkeypatch.setattr("raylm.data.streaming.progress.time", clock)
    pieces = [DataPiece(file, "", 5000, num_rows, 0, 1, 1) for file, num_rows in enumerate([1000, 500, 20, 10])]
    shown: list[str] = []
    progress = TokenizingProgress([PieceSlice(piece, 0, piece.num_rows) for piece in pieces], shown.append)
    for now, number, is_cached in [(1, 0, True), (10, 1, False), (20, 1, True), (30, 2, False), (31, 3, False)]:
        clock.now = now
        progress.advance(pieces[number], pieces[number].num_rows, is_cached=is_cached)
    assert [line.label for line in shown] == [f"tokenizing {count}/1,530 rows" for count in ("1,500", "1,520", "1,530")]
    assert [line.time_left for line in shown] == ["0:20 left", "0:15 left", ""]

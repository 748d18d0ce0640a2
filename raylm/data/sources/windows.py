"""Divides datasets into windows, the parts of an epoch that are shuffled together.

Every window is a stratified sample of every dataset, so it doesn't matter how the files are sorted. A dataset is cut
into strata, which are runs of consecutive pieces, and each window gets an equal share of each stratum. Ideally every
piece is its own stratum. But pieces are read whole, so a dataset that's too large to read for every window gets longer
strata, and a window sees about one piece of each.

The windows depend only on the list of pieces and the seed, so they're known before any row is tokenized.
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby

import numpy as np

from raylm.data.sources.pieces import DataPiece
from raylm.data.sources.resolve import SourceFile

READ_FACTOR = 4
"""A window reads about this many times `data.window_bytes`. Its neighbors use the other rows, from the cache."""
_SAMPLE_PIECES = 8
_GOLDEN_STEP = np.uint64(0x9E3779B97F4A7C15)
"""2**64 divided by the golden ratio. Sort numbers by their product with it, and any slice is evenly spread."""


@dataclass(frozen=True, slots=True)
class PiecePart:
    """The rows that a window takes from a piece: the slice `start:stop` of an order of its rows.

    Attributes:
        is_spread: Whether that order spreads every slice over the whole piece. Otherwise, it's the file's order.
    """

    piece: DataPiece
    start: int
    stop: int
    is_spread: bool = False

    def list_rows(self) -> np.ndarray:
        """Returns (stop - start,) int64: the rows' positions in the piece, ascending."""
        if not self.is_spread:
            return np.arange(self.start, self.stop)
        order = np.argsort(np.arange(self.piece.num_rows, dtype=np.uint64) * _GOLDEN_STEP)
        return np.sort(order[self.start : self.stop])


def assign_windows(
    pieces: Sequence[DataPiece], files: Sequence[SourceFile], *, window_bytes: int | None, shuffle: bool, seed: int
) -> list[list[PiecePart]]:
    """Returns the parts of each window, in file order. Each row is in one window, and there is at least one window.

    Args:
        pieces: In file order.
        window_bytes: None for a single window.
        shuffle: If false, the windows are consecutive parts of the files.
    """
    count = math.ceil(_count_bytes(pieces) / window_bytes) if window_bytes else 1
    windows: list[list[PiecePart]] = [[] for _ in range(count)]
    if shuffle and window_bytes:
        datasets = _group_by_dataset(pieces, files)
        rng = np.random.default_rng(seed)
        for stratum in _list_strata(datasets, count, spare_bytes=(READ_FACTOR - 1) * window_bytes):
            # Without a random shift, a window could hit the same spot in each of many similarly sorted files.
            shift = int(rng.integers(count))
            for number, part in _split_evenly(stratum, count, is_spread=True):
                windows[(number + shift) % count].append(part)
    else:
        for number, part in _split_evenly(pieces, count, is_spread=False):
            windows[number].append(part)
    return [parts for parts in windows if parts] or [[]]


def sample_datasets(pieces: Sequence[DataPiece], files: Sequence[SourceFile]) -> list[PiecePart]:
    """Returns a few whole pieces from all over each dataset. Unlike a window, it has enough rows of a small one."""
    datasets = _group_by_dataset(pieces, files)
    sampled = [piece for dataset in datasets for piece in dataset[:: math.ceil(len(dataset) / _SAMPLE_PIECES)]]
    return [PiecePart(piece, 0, piece.num_rows) for piece in sampled]


def count_decoded_bytes(parts: Sequence[PiecePart], pieces: Sequence[DataPiece]) -> int:
    """Returns about how much Parquet must be decoded to reach a window's parts. pieces: from all windows."""
    last_index = {(part.piece.file, part.piece.row_group): part.piece.first_index for part in parts}
    return sum(
        piece.num_bytes
        for piece in pieces
        if piece.row_group is not None and piece.first_index <= last_index.get((piece.file, piece.row_group), -1)
    )


def count_rows_before(
    windows: Sequence[Sequence[PiecePart]], files: Sequence[SourceFile], num_sources: int
) -> np.ndarray:
    """Returns (windows, datasets) int64: the rows of each dataset in all earlier windows."""
    counts = np.zeros((len(windows), num_sources), np.int64)
    for number, parts in enumerate(windows):
        for part in parts:
            counts[number, files[part.piece.file].source] += part.stop - part.start
    return np.cumsum(counts, axis=0) - counts


def _group_by_dataset(pieces: Sequence[DataPiece], files: Sequence[SourceFile]) -> list[list[DataPiece]]:
    return [list(group) for _, group in groupby(pieces, lambda piece: files[piece.file].source)]


def _list_strata(datasets: Sequence[list[DataPiece]], num_windows: int, *, spare_bytes: int) -> list[list[DataPiece]]:
    """Returns the strata of all datasets, in file order.

    Args:
        spare_bytes: What a window may read in addition to its own rows. The datasets share it equally, and what a small
            one doesn't need goes to the larger ones.
    """
    strata = []
    for rank, pieces in enumerate(sorted(datasets, key=_count_bytes)):
        allowed = spare_bytes // (len(datasets) - rank)
        needed = _count_bytes(pieces) * (num_windows - 1) // num_windows
        if needed <= allowed:
            strata += [[piece] for piece in pieces]
        else:
            strata += _cut_strata(pieces, allowed)
        spare_bytes -= min(needed, allowed)
    return sorted(strata, key=lambda stratum: (stratum[0].file, stratum[0].first_index))


def _cut_strata(pieces: Sequence[DataPiece], spare_bytes: int) -> list[list[DataPiece]]:
    """Returns as many equal strata as a window can afford. Each costs it one extra piece on average, two at most."""
    total_bytes = _count_bytes(pieces)
    typical_bytes = sum(piece.num_bytes**2 for piece in pieces) // total_bytes  # large pieces are hit more often
    num_strata = max(1, spare_bytes // typical_bytes)
    strata: dict[int, list[DataPiece]] = {}
    bytes_before = 0
    for piece in pieces:
        strata.setdefault(bytes_before * num_strata // total_bytes, []).append(piece)
        bytes_before += piece.num_bytes
    return list(strata.values())


def _split_evenly(pieces: Sequence[DataPiece], count: int, *, is_spread: bool) -> Iterator[tuple[int, PiecePart]]:
    """Yields parts of the pieces with the number of their window, such that all windows get the same number of bytes.
    The rows of a piece count as equally long."""
    total_bytes = _count_bytes(pieces)
    bytes_before = 0
    for piece in pieces:
        # Positions are multiplied by the number of rows, so that they are integers.
        position = bytes_before * piece.num_rows
        end = total_bytes * piece.num_rows
        start = 0
        while start < piece.num_rows:
            number = (position + start * piece.num_bytes) * count // end
            border = _divide_up((number + 1) * end, count)
            stop = min(piece.num_rows, _divide_up(border - position, piece.num_bytes))
            yield number, PiecePart(piece, start, stop, is_spread)
            start = stop
        bytes_before += piece.num_bytes


def _count_bytes(pieces: Sequence[DataPiece]) -> int:
    return sum(piece.num_bytes for piece in pieces)


def _divide_up(dividend: int, divisor: int) -> int:
    """Returns the quotient, rounded up. The dividends are too large for `math.ceil` of a float."""
    return (dividend + divisor - 1) // divisor

"""Divides datasets into windows, the parts of an epoch that are shuffled together.

Every window is a stratified sample of every dataset, so it doesn't matter how the files are sorted. A dataset is cut
into strata, which are runs of consecutive pieces, and each window gets an equal share of each stratum. Ideally every
piece is its own stratum. But pieces are read whole, so a dataset that's too large to read for every window gets longer
strata, and a window sees about one piece of each.

Training waits only for the first window, so that one is half as large as the others. It's also the sample from which
`estimate_examples` predicts the run's length.

The windows depend only on the list of pieces and the seed, so they're known before any row is tokenized.
"""

import math
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate, groupby

import numpy as np

from raylm.data.detection.resolve import SourceFile
from raylm.data.streaming.pieces import DataPiece
from raylm.data.tokenization.table import make_row_keys

READ_FACTOR = 4
"""A window reads about this many times `data.window_bytes`. Its neighbors use the other rows, from the cache."""
_FIRST_WINDOW_DIVISOR = 2
"""With a smaller first window, a fast GPU would finish it before the second one's pieces are tokenized."""
_SAMPLE_PIECES = 8
_MIN_SAMPLE_SHARE = 1 / 8
_MAX_READ_FACTOR = 32
"""`sample_rows` reads at most this many times its budget from each dataset, since pieces are read whole."""
_SMALL_WINDOW_SHARE = 1 / 16
_GOLDEN_STEP = np.uint64(0x9E3779B97F4A7C15)
"""2**64 divided by the golden ratio. Sort numbers by their product with it, and any slice is evenly spread."""


@dataclass(frozen=True, slots=True)
class PieceSlice:
    """The rows that a window takes from a piece: the slice `start:stop` of an order of its rows.

    Attributes:
        is_spread: Whether that order spreads every slice over the whole piece. Otherwise, it's the file's order.
    """

    piece: DataPiece
    start: int
    stop: int
    is_spread: bool = False

    @property
    def num_rows(self) -> int:
        """The number of rows in the slice."""
        return self.stop - self.start

    def list_rows(self) -> np.ndarray:
        """Returns (stop - start,) int64: the rows' positions in the piece, ascending."""
        if not self.is_spread:
            return np.arange(self.start, self.stop)
        order = np.argsort(np.arange(self.piece.num_rows, dtype=np.uint64) * _GOLDEN_STEP)
        return np.sort(order[self.start : self.stop])


def assign_windows(
    pieces: Sequence[DataPiece], files: Sequence[SourceFile], *, window_bytes: int | None, shuffle: bool, seed: int
) -> list[list[PieceSlice]]:
    """Returns the slices of each window, in file order. Each row is in one window, and there is at least one window.

    Args:
        pieces: In file order.
        window_bytes: None for a single window.
        shuffle: If false, the windows are consecutive parts of the files.
    """
    size = _count_bytes(pieces) / window_bytes if window_bytes else 1
    if shuffle and window_bytes and size > 1:
        num_later = math.ceil(size - 1 / _FIRST_WINDOW_DIVISOR)
        shares = [1] + [_FIRST_WINDOW_DIVISOR] * num_later
        datasets = _group_by_dataset(pieces, files)
        numbered = _split_strata(datasets, shares, spare_bytes=(READ_FACTOR - 1) * window_bytes, seed=seed)
    else:
        shares = [1] * math.ceil(size)
        numbered = _split_by_bytes(pieces, shares, is_spread=False)
    windows: list[list[PieceSlice]] = [[] for _ in shares]
    for number, slice_ in numbered:
        windows[number].append(slice_)
    return [slices for slices in windows if slices] or [[]]


def estimate_examples(
    pieces: Sequence[DataPiece], files: Sequence[SourceFile], window: Sequence[PieceSlice], example_keys: np.ndarray
) -> dict[int, float]:
    """Returns about how many examples each dataset has in all windows, by the dataset's index.

    The index knows every piece's rows, but a row can be rejected, held out or split into chunks. That mostly depends on
    its length, so a piece outside the window gets the examples per row of the sampled pieces with the most similar row
    length. Simply scaling up the window can be several percent off for files that are sorted by length.

    Args:
        example_keys: (examples,) the row that each of the window's examples comes from (`make_row_keys`).
    """
    starts = make_row_keys([slice_.piece.file for slice_ in window], [slice_.piece.first_index for slice_ in window])
    counts = np.bincount(np.searchsorted(starts, example_keys, side="right") - 1, minlength=len(window))
    per_row = {slice_.piece: count / slice_.num_rows for slice_, count in zip(window, counts, strict=True)}
    estimates = {}
    for dataset in _group_by_dataset(pieces, files):
        dataset.sort(key=lambda piece: piece.num_bytes / piece.num_rows)
        # Without shuffling, the window may have no row of a dataset.
        sampled = {rank: per_row[piece] for rank, piece in enumerate(dataset) if piece in per_row} or {0: 1.0}
        ratios = np.interp(range(len(dataset)), list(sampled), list(sampled.values()))
        estimates[files[dataset[0].file].source] = float(ratios @ [piece.num_rows for piece in dataset])
    return estimates


def sample_datasets(pieces: Sequence[DataPiece], files: Sequence[SourceFile]) -> list[PieceSlice]:
    """Returns a few whole pieces from all over each dataset. Unlike a window, it has enough rows of a small one."""
    datasets = _group_by_dataset(pieces, files)
    sampled = [piece for dataset in datasets for piece in dataset[:: math.ceil(len(dataset) / _SAMPLE_PIECES)]]
    return [PieceSlice(piece, 0, piece.num_rows) for piece in sampled]


def sample_rows(
    pieces: Sequence[DataPiece], files: Sequence[SourceFile], *, max_rows: int, max_bytes: int
) -> list[PieceSlice]:
    """Returns rows from all over each dataset. The datasets share a budget of about `max_rows` and `max_bytes` equally,
    so a small one is sampled more densely."""
    datasets = _group_by_dataset(pieces, files)
    share = max(1 / len(datasets), _MIN_SAMPLE_SHARE)
    slices = []
    for dataset in datasets:
        num_rows = sum(piece.num_rows for piece in dataset)
        fraction = share * min(max_rows / num_rows, max_bytes / _count_bytes(dataset))
        excess = _count_bytes(dataset) / (_MAX_READ_FACTOR * max_bytes)
        step = math.ceil(max(len(dataset) / (fraction * num_rows), excess))
        for start in range(0, len(dataset), step):
            stratum = dataset[start : start + step]
            piece = stratum[len(stratum) // 2]
            count = math.ceil(fraction * sum(member.num_rows for member in stratum))
            slices.append(PieceSlice(piece, 0, min(count, piece.num_rows), is_spread=True))
    return slices


def select_small_datasets(
    pieces: Sequence[DataPiece], files: Sequence[SourceFile], window_bytes: int
) -> list[PieceSlice]:
    """Returns all pieces of the datasets that are much smaller than a window, and so are quick to check in full."""
    datasets = _group_by_dataset(pieces, files)
    small = [dataset for dataset in datasets if _count_bytes(dataset) <= _SMALL_WINDOW_SHARE * window_bytes]
    return [PieceSlice(piece, 0, piece.num_rows) for dataset in small for piece in dataset]


def count_decoded_bytes(slices: Sequence[PieceSlice], pieces: Sequence[DataPiece]) -> int:
    """Estimates how many Parquet bytes must be decoded to reach a window's `slices`, given all windows' `pieces`."""
    last_index = {(slice_.piece.file, slice_.piece.row_group): slice_.piece.first_index for slice_ in slices}
    return sum(
        piece.num_bytes
        for piece in pieces
        if piece.row_group is not None and piece.first_index <= last_index.get((piece.file, piece.row_group), -1)
    )


def count_rows_before(
    windows: Sequence[Sequence[PieceSlice]], files: Sequence[SourceFile], num_sources: int
) -> np.ndarray:
    """Returns (windows, datasets) int64: the rows of each dataset in all earlier windows."""
    counts = np.zeros((len(windows), num_sources), np.int64)
    for number, slices in enumerate(windows):
        for slice_ in slices:
            counts[number, files[slice_.piece.file].source] += slice_.num_rows
    return np.cumsum(counts, axis=0) - counts


def _group_by_dataset(pieces: Sequence[DataPiece], files: Sequence[SourceFile]) -> list[list[DataPiece]]:
    return [list(group) for _, group in groupby(pieces, lambda piece: files[piece.file].source)]


def _split_strata(
    datasets: Sequence[list[DataPiece]], shares: list[int], *, spare_bytes: int, seed: int
) -> Iterator[tuple[int, PieceSlice]]:
    """Yields each window's share of each stratum, with the window's number."""
    rng = np.random.default_rng(seed)
    first_pieces = {dataset[0] for dataset in datasets}
    for stratum in _list_strata(datasets, len(shares), spare_bytes=spare_bytes):
        # Without a random shift, a window could hit the same spot in each of many similarly sorted files. But the
        # checks before training need a row of even the smallest dataset, so each one begins in the first window.
        shift = 0 if stratum[0] in first_pieces else int(rng.integers(len(shares)))
        for number, slice_ in _split_by_bytes(stratum, shares[shift:] + shares[:shift], is_spread=True):
            yield (number + shift) % len(shares), slice_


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


def _split_by_bytes(
    pieces: Sequence[DataPiece], shares: Sequence[int], *, is_spread: bool
) -> Iterator[tuple[int, PieceSlice]]:
    """Yields slices of the pieces with the number of their window, whose bytes are proportional to its share. The rows
    of a piece count as equally long."""
    borders = list(accumulate(shares))
    total_bytes = _count_bytes(pieces)
    bytes_before = 0
    for piece in pieces:
        # Positions are multiplied by the number of rows, so that they are integers.
        position = bytes_before * piece.num_rows
        end = total_bytes * piece.num_rows
        start = 0
        while start < piece.num_rows:
            number = bisect_right(borders, (position + start * piece.num_bytes) * borders[-1] // end)
            border = _divide_up(borders[number] * end, borders[-1])
            stop = min(piece.num_rows, _divide_up(border - position, piece.num_bytes))
            yield number, PieceSlice(piece, start, stop, is_spread)
            start = stop
        bytes_before += piece.num_bytes


def _count_bytes(pieces: Sequence[DataPiece]) -> int:
    return sum(piece.num_bytes for piece in pieces)


def _divide_up(dividend: int, divisor: int) -> int:
    """Returns the quotient, rounded up. The dividends are too large for `math.ceil` of a float."""
    return (dividend + divisor - 1) // divisor

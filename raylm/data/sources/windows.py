"""Divides the pieces of some datasets into windows, the parts of an epoch that are shuffled and packed together.

A window has about `data.window_bytes` of text, and an equal part of every dataset. Neighboring pieces go to different
windows, so each window is a sample of the whole data, also if the files are sorted by topic. The windows depend only on
the list of pieces and the seed, so they are known before any row is tokenized.
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby

import numpy as np

from raylm.data.sources.pieces import DataPiece
from raylm.data.sources.resolve import SourceFile


@dataclass(frozen=True, slots=True)
class PiecePart:
    """The rows of a piece from `start` up to `stop`, counted from 0. A small dataset has one piece in many windows."""

    piece: DataPiece
    start: int
    stop: int


def assign_windows(
    pieces: Sequence[DataPiece], files: Sequence[SourceFile], *, window_bytes: int | None, shuffle: bool, seed: int
) -> list[list[PiecePart]]:
    """Returns the parts of each window, in the order of the files. Each row is in one window, and there is at least one
    window.

    pieces: in the order of the files.
    window_bytes: None for a single window.
    shuffle: if false, the windows are consecutive parts of the files.
    """
    total_bytes = sum(piece.num_bytes for piece in pieces)
    count = math.ceil(total_bytes / window_bytes) if window_bytes else 1
    windows: list[list[PiecePart]] = [[] for _ in range(count)]
    groups = [list(pieces)]
    if shuffle:
        datasets = groupby(pieces, lambda piece: files[piece.file].source)
        groups = [_deal(list(group), count, np.random.default_rng([seed, source, 2])) for source, group in datasets]
    for group in groups:
        for number, part in _split_evenly(group, count):
            windows[number].append(part)
    for parts in windows:
        parts.sort(key=lambda part: (part.piece.file, part.piece.first_index))
    return [parts for parts in windows if parts] or [[]]


def count_rows_before(
    windows: Sequence[Sequence[PiecePart]], files: Sequence[SourceFile], num_sources: int
) -> np.ndarray:
    """Returns (windows, datasets) int64: the rows of each dataset in all earlier windows."""
    counts = np.zeros((len(windows), num_sources), np.int64)
    for number, parts in enumerate(windows):
        for part in parts:
            counts[number, files[part.piece.file].source] += part.stop - part.start
    return np.cumsum(counts, axis=0) - counts


def _deal(pieces: Sequence[DataPiece], count: int, rng: np.random.Generator) -> list[DataPiece]:
    """Returns the pieces in an order in which each of `count` equal parts has about one of `count` neighbors."""
    targets = np.concatenate([rng.permutation(count) for _ in range(0, len(pieces), count)])
    return [pieces[index] for index in np.argsort(targets[: len(pieces)], kind="stable")]


def _split_evenly(pieces: Sequence[DataPiece], count: int) -> Iterator[tuple[int, PiecePart]]:
    """Yields parts of the pieces with the number of their window, such that all windows get the same number of bytes.
    The rows of a piece count as equally long."""
    total_bytes = sum(piece.num_bytes for piece in pieces)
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
            yield number, PiecePart(piece, start, stop)
            start = stop
        bytes_before += piece.num_bytes


def _divide_up(dividend: int, divisor: int) -> int:
    """Returns the quotient, rounded up. The dividends are too large for `math.ceil` of a float."""
    return (dividend + divisor - 1) // divisor

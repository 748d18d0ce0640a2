"""Each row is in one window, and each window is a sample of all data."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raylm.data.batching.sampler import BatchOrder
from raylm.data.detection.resolve import SourceFile
from raylm.data.streaming.pieces import DataPiece
from raylm.data.streaming.windows import PieceSlice, assign_windows, estimate_examples
from raylm.data.tokenization.table import make_row_keys
from tests.data.remote_support import put
from tests.data.support import make_length_table, make_piece_source, make_texts, write_rows

FILES = [SourceFile("a/1"), SourceFile("a/2"), SourceFile("b", source=1), SourceFile("c", source=2)]
SIZES = st.lists(st.lists(st.tuples(st.integers(1, 9), st.integers(9, 99)), max_size=6), max_size=len(FILES))


def _make_pieces(sizes: Sequence[Sequence[tuple[int, int]]]) -> list[DataPiece]:
    """sizes: for each file, the rows and the bytes of each piece."""
    pieces = []
    for file, sizes_of_file in enumerate(sizes):
        index = 0
        for num_rows, num_bytes in sizes_of_file:
            pieces.append(DataPiece(file, "", num_bytes, num_rows, index, index + 1, index + num_rows))
            index += num_rows
    return pieces


def _list_rows(slices: Sequence[PieceSlice]) -> list[tuple[int, int]]:
    """Returns the file and the index of each row."""
    return [
        (slice_.piece.file, slice_.piece.first_index + row) for slice_ in slices for row in slice_.list_rows().tolist()
    ]


@given(SIZES, st.none() | st.integers(1, 600), st.booleans(), st.integers(0, 3))
def test_each_row_is_in_one_window(
    sizes: list[list[tuple[int, int]]], window_bytes: int | None, shuffle: bool, seed: int
) -> None:
    pieces = _make_pieces(sizes)
    windows = assign_windows(pieces, FILES, window_bytes=window_bytes, shuffle=shuffle, seed=seed)
    expected = _list_rows([PieceSlice(piece, 0, piece.num_rows) for piece in pieces])
    rows = [row for slices in windows for row in _list_rows(slices)]
    assert sorted(rows) == expected
    assert shuffle or rows == expected
    assert all(windows) if pieces else windows == [[]]
    if window_bytes is None or sum(piece.num_bytes for piece in pieces) <= window_bytes:
        assert len(windows) == 1
    for slices in windows:
        assert _list_rows(slices) == sorted(_list_rows(slices))
        assert len({slice_.piece for slice_ in slices}) == len(slices)
        assert all(0 <= slice_.start < slice_.stop <= slice_.piece.num_rows for slice_ in slices)
        row_bytes = [slice_.piece.num_bytes / slice_.piece.num_rows for slice_ in slices]
        size = sum(row * (slice_.stop - slice_.start) for row, slice_ in zip(row_bytes, slices, strict=True))
        assert window_bytes is None or size <= window_bytes + sum(row_bytes), "at most one extra row per piece"


@pytest.mark.parametrize("num_pieces", [190, 500, 1000, 6431])
def test_each_window_has_all_topics_of_a_sorted_file(num_pieces: int) -> None:
    """A window has about 64 pieces, as with the default settings."""
    pieces = _make_pieces([[(10, 100)] * num_pieces])
    first_windows = []
    for seed in range(3):
        windows = assign_windows(pieces, FILES, window_bytes=6400, shuffle=True, seed=seed)
        first_windows.append(tuple(windows[0]))
        for slices in windows:
            topics = [index // num_pieces for _, index in _list_rows(slices)]
            ratios = np.bincount(topics, minlength=10) / len(topics)
            assert 0.07 <= ratios.min() <= ratios.max() <= 0.13
    assert len(set(first_windows)) == 3


@pytest.mark.parametrize(
    ("sorted_mib", "other_mib", "num_labels"), [(2, 200, 10), (20, 1024, 10), (20, 10_240, 10), (10_240, 0, 90)]
)
def test_every_window_has_every_label_and_reads_a_bounded_amount(
    sorted_mib: int, other_mib: int, num_labels: int
) -> None:
    """A file that is sorted by label, mixed with another dataset, at the default sizes."""
    piece = (2000 if other_mib else 50, 2**21)
    pieces = _make_pieces([[piece] * (sorted_mib // 2), [], [piece] * (other_mib // 2)])
    num_rows = piece[0] * sorted_mib // 2
    for slices in assign_windows(pieces, FILES, window_bytes=2**27, shuffle=True, seed=0):
        rows = np.concatenate(
            [slice_.piece.first_index + slice_.list_rows() for slice_ in slices if slice_.piece.file == 0]
        )
        shares = np.bincount(rows * num_labels // num_rows, minlength=num_labels) / len(rows) * num_labels
        assert shares == pytest.approx(1, abs=0.1 if other_mib else 0.6)
        assert sum(slice_.piece.num_bytes for slice_ in slices) <= 4.5 * 2**27


@pytest.mark.parametrize("period", [2, 3, 4, 5, 8])
def test_labels_that_take_turns_are_in_every_window(period: int) -> None:
    """Dealing rows like cards would give each window a single label."""
    for (slice_,) in assign_windows(
        _make_pieces([[(800 * period, period)]]), FILES, window_bytes=1, shuffle=True, seed=0
    ):
        assert np.bincount(slice_.list_rows() % period, minlength=period) == pytest.approx(
            slice_.num_rows / period, rel=0.05
        )


def test_small_windows_get_smaller_pieces(tmp_path: Path) -> None:
    file = write_rows(tmp_path / "a.jsonl", [{"text": "x" * 1000}] * 4000)
    source = make_piece_source(tmp_path, file, piece_bytes=2**21, window_bytes=2**19)
    for slices in assign_windows(source.list_pieces(), source.files, window_bytes=2**19, shuffle=True, seed=0):
        assert sum(slice_.piece.num_bytes for slice_ in slices) <= 4.5 * 2**19
        assert {index // 200 for _, index in _list_rows(slices)} == set(range(20))


@pytest.mark.parametrize("is_remote", [False, True])
def test_a_small_compressed_dataset_is_spread_over_the_epoch(
    request: pytest.FixtureRequest, tmp_path: Path, is_remote: bool
) -> None:
    """The sizes of the files say nothing about the number of rows. The small dataset has fewer pieces than there are
    windows."""
    paths = []
    for name, numbers in (("large.jsonl.gz", [0] * 19_000), ("small.jsonl.gz", range(1000))):
        file = write_rows(tmp_path / name, make_texts(numbers))
        if is_remote:
            bucket: Any = request.getfixturevalue("bucket")
            put(bucket, name, file.read_bytes())
        paths.append(f"s3://data/{name}" if is_remote else str(file))
    source = make_piece_source(tmp_path, paths, piece_bytes=8192)
    windows = assign_windows(source.list_pieces(), source.files, window_bytes=21_000, shuffle=True, seed=0)
    order = BatchOrder(1, 0, ())
    epoch = []
    for number, slices in enumerate(windows):
        is_small = np.array([file for file, _ in _list_rows(slices)])
        epoch.append(is_small[order.list_examples(make_length_table([16] * len(is_small)), epoch=0, window=number)])
    ratios = np.concatenate(epoch).reshape(10, 2000).mean(axis=1)
    assert len(windows) == 24
    assert 0.04 <= ratios.min() <= ratios.max() <= 0.06


@pytest.mark.parametrize("num_pieces", [65, 100, 640])
def test_only_the_first_window_is_small_and_it_has_every_dataset(num_pieces: int) -> None:
    pieces = _make_pieces([[(100, 100)] * num_pieces, [], [(1, 1)], [(2, 2)]])
    first, *later = assign_windows(pieces, FILES, window_bytes=6400, shuffle=True, seed=1)
    assert len(_list_rows(first)) <= 3250
    assert [len(_list_rows(slices)) for slices in later] == pytest.approx(
        [2 * len(_list_rows(first))] * len(later), 0.03
    )
    assert {slice_.piece.file for slice_ in first} == {0, 2, 3}


@pytest.mark.parametrize("num_windows", [3, 9, 40])
@pytest.mark.parametrize("num_sorted_runs", [1, 7, 200, 400_000])
@pytest.mark.parametrize("long_rows", ["rejected", "chunked"])
def test_the_estimate_is_within_two_percent_for_rows_sorted_by_length(
    num_windows: int, num_sorted_runs: int, long_rows: str
) -> None:
    """A sixth of the rows are long, and they have half of the text."""
    rng = np.random.default_rng(0)
    lengths = np.sort(rng.lognormal(6, 1, (num_sorted_runs, 400_000 // num_sorted_runs))).astype(int).ravel() + 30
    examples = lengths < 1100 if long_rows == "rejected" else 1 + lengths // 1100
    window_bytes = int(lengths.sum()) // num_windows
    starts = np.flatnonzero(np.diff(lengths.cumsum() // (window_bytes // 64))) + 1
    pieces = _make_pieces([[(len(rows), int(rows.sum())) for rows in np.split(lengths, starts)]])
    window = assign_windows(pieces, FILES, window_bytes=window_bytes, shuffle=True, seed=0)[0]
    rows = np.concatenate([slice_.piece.first_index + slice_.list_rows() for slice_ in window])
    keys = make_row_keys(np.zeros_like(rows), rows).repeat(examples[rows])
    assert estimate_examples(pieces, FILES, window, keys) == {0: pytest.approx(examples.sum(), rel=0.02)}

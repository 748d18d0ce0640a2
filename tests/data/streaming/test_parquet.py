"""Parquet files are read in place, and give the rows that a plain pass does."""

import json
import os
import random
import shutil
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from raylm.data.streaming.pieces import group_reads, parse_piece
from raylm.data.tokenization.table import make_row_keys
from raylm.errors import DataError
from tests.data.support import fill_cache, make_piece_source, open_windows

pytestmark = pytest.mark.integration

TEXTS = [f"text {number:04d}" for number in range(300)]


def _write(file: Path, texts: Sequence[str], **options: object) -> Path:
    file.parent.mkdir(exist_ok=True)
    pq.write_table(pa.table({"text": pa.array(texts, pa.string())}), file, **options)
    return file


def _count_read_bytes() -> int:
    return int(Path("/proc/self/io").read_text().split()[1])


@pytest.mark.parametrize("row_group_size", [1, 7, 100, 1000])
@pytest.mark.parametrize("batch_bytes", [1, 100, 2**18])
def test_any_pieces_have_their_own_rows(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, row_group_size: int, batch_bytes: int
) -> None:
    monkeypatch.setattr("raylm.data.streaming.parquet._BATCH_BYTES", batch_bytes)
    source = make_piece_source(tmp_path, _write(tmp_path / "a.parquet", TEXTS, row_group_size=row_group_size))
    pieces = source.list_pieces()
    assert [row for piece in pieces for row in range(piece.first_index, piece.last_line)] == list(range(300))
    assert all(256 <= piece.num_bytes < 400 for piece in pieces[:-1]), "whatever the size of a row group"
    for piece, content in [*source.read_pieces(pieces), *source.read_pieces(pieces[2::5])]:
        rows = [(row["index"], json.loads(row["text"])["text"]) for row in parse_piece(piece, content).to_pylist()]
        assert rows == list(enumerate(TEXTS))[piece.first_index : piece.last_line]
    assert source.read_rows(pieces, make_row_keys([0], [299, 0, 150]))["index"].to_pylist() == [0, 150, 299]
    assert len(group_reads(pieces)) <= np.ceil(300 / row_group_size), "a row group is decoded once"
    assert not (tmp_path / "cache" / "rows").exists()


def test_reading_a_piece_skips_most_of_the_file(tmp_path: Path) -> None:
    rng = random.Random(0)
    texts = [rng.randbytes(1000).hex() for _ in range(16_000)]
    file = _write(tmp_path / "a.parquet", texts, row_group_size=100, compression=None, write_statistics=False)
    source = make_piece_source(tmp_path, file, piece_bytes=2**18)
    source.list_pieces()
    before = _count_read_bytes()
    (read,) = source.read_pieces(source.list_pieces()[-1:])
    assert _count_read_bytes() - before < file.stat().st_size / 5
    assert texts[-1] in parse_piece(*read)["text"][-1].as_py()


def test_a_repeated_value_counts_for_every_row(tmp_path: Path) -> None:
    """The file stores it once, so its footer suggests a single small piece."""
    source = make_piece_source(tmp_path, _write(tmp_path / "a.parquet", ["x" * 1000] * 500), piece_bytes=10_000)
    assert [piece.num_rows for piece in source.list_pieces()] == [10] * 50


def test_a_repeated_value_is_found_after_the_first_rows(tmp_path: Path) -> None:
    file = _write(tmp_path / "a.parquet", ["x"] * 100 + ["x" * 6000] * 20_000)
    pieces = make_piece_source(tmp_path, file, piece_bytes=2**21).list_pieces()
    assert sum(piece.num_bytes for piece in pieces) == pytest.approx(6000 * 20_000, rel=0.1)


@pytest.mark.parametrize("plain", [False, True])
def test_an_edit_anywhere_in_a_large_file_misses_the_cache(tiny_model_dir: Path, tmp_path: Path, plain: bool) -> None:
    """The edit keeps the size and the footer, and lies between the samples that identify a file with plain values."""
    rng = random.Random(0)
    table = pa.table({"text": TEXTS, "id": [rng.randbytes(6_000_000 // len(TEXTS)) for _ in TEXTS]})
    file = tmp_path / "a.parquet"
    pq.write_table(table, file, compression=None, write_statistics=False, row_group_size=1)
    before = open_windows(tiny_model_dir, tmp_path, file, plain_values=plain)
    assert fill_cache(before) > 0 == fill_cache(before)
    edited = TEXTS[len(TEXTS) // 5 + 1].encode()
    file.write_bytes(file.read_bytes().replace(edited, edited.upper()))
    after = open_windows(tiny_model_dir, tmp_path, file, plain_values=plain)
    assert fill_cache(after) > 0
    assert (after.digest_source(0) == before.digest_source(0)) == plain


@pytest.mark.parametrize("row_group_size", [10, 1000])
def test_row_groups_that_dwarf_a_window_get_a_warning(
    tiny_model_dir: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture, row_group_size: int
) -> None:
    file = _write(tmp_path / "a.parquet", TEXTS * 10, row_group_size=row_group_size)
    open_windows(tiny_model_dir, tmp_path, file, piece_bytes=256, window_bytes=1024)
    assert ("row_group_size=" in caplog.text) == (row_group_size == 1000)


def test_max_rows_spans_files_and_leaves_the_rest_unread(tmp_path: Path) -> None:
    for name, texts in {"1": TEXTS[:3], "2": [], "3": TEXTS}.items():
        _write(tmp_path / "in" / f"{name}.parquet", texts)
    (tmp_path / "in" / "4.parquet").write_text("damaged")
    pieces = make_piece_source(tmp_path, tmp_path / "in", max_rows=5).list_pieces()
    assert [(piece.file, piece.num_rows, piece.is_copy) for piece in pieces] == [(0, 3, False), (2, 2, False)]


def test_a_file_is_identified_by_its_content(tiny_model_dir: Path, tmp_path: Path) -> None:
    """The edit keeps the size, the footer and the modification time."""
    file = _write(tmp_path / "a.parquet", TEXTS, compression=None)
    original = open_windows(tiny_model_dir, tmp_path, file, piece_bytes=4000)
    assert fill_cache(original) == 2
    copy = Path(shutil.copy(file, tmp_path / "b.parquet"))
    os.utime(copy, (1, 1))
    copied = open_windows(tiny_model_dir, tmp_path, copy, piece_bytes=4000)
    assert (copied.pieces, fill_cache(copied)) == (original.pieces, 0)
    os.utime(file, (2, 2))
    assert len(list(original.piece_source.read_pieces(original.pieces))) == 2

    copy.write_bytes(file.read_bytes().replace(b"text 0150", b"text 015x"))
    os.utime(copy, (1, 1))
    assert fill_cache(open_windows(tiny_model_dir, tmp_path, copy, piece_bytes=4000)) == 2
    with pytest.raises(DataError, match=r"b\.parquet:1-\d+: has changed since the run started"):
        list(copied.piece_source.read_pieces(copied.pieces))
    copy.unlink()
    with pytest.raises(DataError, match=r"b\.parquet.*: cannot be read"):
        list(copied.piece_source.read_pieces(copied.pieces))

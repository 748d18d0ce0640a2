"""The rows of all pieces are those that the plain reader finds in the file."""

from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path

import pyarrow as pa
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from raylm.config.data import DataConfig
from raylm.data.copies.columns import RowReader
from raylm.data.detection.resolve import SourceFile
from raylm.data.files.readers import has_plain_lines, read_rows
from raylm.data.prompts import PromptUse
from raylm.data.streaming.index import _join_ranges
from raylm.data.streaming.pieces import DataPiece, copy_rows, parse_piece, read_range, scan_range
from raylm.data.tokenization.raw_tables import build_raw_table
from raylm.errors import DataError
from raylm.storage.files import LFS_START

BOM = "\ufeff".encode()
MAX_ROW_BYTES = 40
FRAGMENTS = [b"\n", b"\n", b"\r\n", b"\r", b" ", b"\t", b"\0", BOM, b"\xff", b"{}", "é€\u2028😀".encode(), b"x" * 19]
CONTENTS = st.lists(st.sampled_from(FRAGMENTS), max_size=40).map(b"".join).filter(has_plain_lines)


@pytest.fixture(scope="module")
def file(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("pieces") / "a.jsonl"


def _scan(file: Path, piece_bytes: int, pieces_per_range: int) -> list[DataPiece]:
    size = file.stat().st_size
    ranges = pairwise([*range(0, size, piece_bytes * pieces_per_range), size])
    return list(_join_ranges(list(scan_range(3, str(file), start, stop, piece_bytes)) for start, stop in ranges))


def _assert_rows_of_file(file: Path, pieces: Sequence[DataPiece], tables: Sequence[pa.Table]) -> None:
    expected = build_raw_table(3, list(read_rows(str(file)))).to_pylist()
    assert [row for table in tables for row in table.to_pylist()] == expected
    for piece, table in zip(pieces, tables, strict=True):
        lines = table["line"].to_pylist()
        assert (piece.num_rows, piece.first_index) == (table.num_rows, table["index"][0].as_py())
        assert piece.first_line <= lines[0] <= lines[-1] <= piece.last_line
    assert all(before.last_line < after.first_line for before, after in pairwise(pieces))


@given(CONTENTS, st.integers(1, 60), st.integers(1, 4))
@example(b"", 4, 1)
@example(BOM + b"\n" + BOM + b"\n", 4, 1)
@example(b"a\n" + b"x" * 200 + b"\nb\n" + b" " * 200 + b"\nc", 8, 2)
@example(b"x" * 39 + b"\n" + b"x" * 40 + b"\n" + b"x" * 41 + b"\n" + b"x" * 40, 1, 3)
def test_ranges_have_the_rows_of_the_file(file: Path, content: bytes, piece_bytes: int, pieces_per_range: int) -> None:
    file.write_bytes(content)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("raylm.data.files.readers.MAX_ROW_BYTES", MAX_ROW_BYTES)
        pieces = _scan(file, piece_bytes, pieces_per_range)
        assert pieces == _scan(file, piece_bytes, 10_000), "the pieces do not depend on the ranges"
        _assert_rows_of_file(file, pieces, [parse_piece(piece, read_range(piece, str(file))) for piece in pieces])
    assert all(piece.num_bytes <= piece_bytes + MAX_ROW_BYTES + 1 for piece in pieces)


@given(CONTENTS, st.integers(1, 60))
def test_copies_have_the_rows_of_the_file(file: Path, content: bytes, piece_bytes: int) -> None:
    file.write_bytes(content)
    whole = RowReader(SourceFile(str(file)), DataConfig(train=str(file)), PromptUse())  # an agent gets every column
    copies = list(copy_rows(3, whole, read_rows(str(file)), piece_bytes))
    pieces = [piece for piece, _ in copies]
    _assert_rows_of_file(file, pieces, [parse_piece(piece, copy) for piece, copy in copies])
    assert all(piece.num_bytes >= piece_bytes for piece in pieces[:-1])
    assert len({piece.digest for piece in pieces}) == len(pieces), "copies are stored by digest, with their positions"


def test_a_git_lfs_pointer_is_not_scanned(file: Path) -> None:
    file.write_bytes(b"{}\n" + LFS_START + b"\n")
    assert [piece.num_rows for piece in _scan(file, 3, 1)] == [1, 1]
    file.write_bytes(LFS_START + b"\n")
    with pytest.raises(DataError, match=r"a\.jsonl: is a Git LFS pointer.*git lfs pull"):
        _scan(file, 3, 1)


def test_a_changed_range_is_named_by_its_lines(file: Path) -> None:
    file.write_bytes(b"a\n\nb\nc\nd\n\ne\n")
    first, second, third = _scan(file, 5, 1)
    file.write_bytes(b"a\n\nb\nc\nx\n\ne\nappended\n")
    assert [read_range(piece, str(file)) for piece in (first, third)] == [b"a\n\nb\n", b"e\n"]
    with pytest.raises(DataError, match=r"a\.jsonl:4-6: has changed since the run started"):
        read_range(second, str(file))
    file.write_bytes(b"a\n")
    with pytest.raises(DataError, match=r"a\.jsonl:7-7: has changed since the run started"):
        read_range(third, str(file))
    file.unlink()
    with pytest.raises(DataError, match=r"a\.jsonl:1-3: cannot be read"):
        read_range(first, str(file))

"""The list of pieces of datasets, the copies of their rows, and the cache of both."""

import os
import random
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from raylm.data.files.readers import read_rows
from raylm.data.streaming.index import PieceSource
from raylm.data.streaming.pieces import DataPiece, parse_piece
from raylm.errors import DataError
from tests.data.remote_support import FORMATS, put
from tests.data.support import make_piece_source, make_texts, write_rows
from tests.support.fake_hub import FakeHub

Row = tuple[int, int, int, str | None, str]
"""File, index, line, text and format."""


def _read(source: PieceSource, pieces: Sequence[DataPiece]) -> list[Row]:
    tables = [parse_piece(*read) for read in source.read_pieces(pieces)]
    rows = [row for table in tables for row in table.to_pylist()]
    return [(row["file"], row["index"], row["line"], row["text"], row["format"]) for row in rows]


def _read_plainly(source: PieceSource, file: int = 0) -> list[Row]:
    return [(file, row.index, row.line, row.text, row.format) for row in read_rows(source.files[file].path)]


@pytest.mark.parametrize("name", FORMATS)
def test_every_file_type_has_the_rows_of_the_plain_reader(tmp_path: Path, name: str) -> None:
    """All of them, the first ones, or a sample. The second list of pieces is from the cache."""
    (tmp_path / name).write_bytes(FORMATS[name][0])
    rows = _read_plainly(make_piece_source(tmp_path, tmp_path / name))
    cases: list[tuple[dict[str, Any], list[Row]]] = [({}, rows), ({"max_rows": 17}, rows[:17])]
    for seed in (0, 1):
        draw = np.random.default_rng([seed, 0]).random
        sample = [row for row in rows if draw() < 0.5]
        cases += [
            ({"sample": 0.5, "split_seed": seed}, sample),
            ({"sample": 0.5, "split_seed": seed, "max_rows": 3}, sample[:3]),
        ]
    for options, expected in cases:
        source = make_piece_source(tmp_path, tmp_path / name, **options)
        pieces = source.list_pieces()
        assert _read(source, pieces) == expected
        assert source.list_pieces() == pieces
        assert options or len(pieces) > 1


@pytest.mark.parametrize("name", ["a.jsonl", "a.jsonl.gz", "a.parquet"])
def test_objects_have_the_pieces_of_local_files(bucket: Any, tmp_path: Path, name: str) -> None:
    put(bucket, name, FORMATS[name][0])
    (tmp_path / name).write_bytes(FORMATS[name][0])
    local = make_piece_source(tmp_path, tmp_path / name, cache=False)
    remote = make_piece_source(tmp_path / "remote", f"s3://data/{name}", cache="s3://data/cache")
    pieces = remote.list_pieces()
    assert pieces == local.list_pieces()
    assert _read(remote, pieces) == _read_plainly(local)
    assert not remote.scratch.exists()


def test_only_files_that_cannot_be_read_from_the_middle_are_copied(tmp_path: Path) -> None:
    make_piece_source(tmp_path, write_rows(tmp_path / "a.jsonl", make_texts(range(30)))).list_pieces()
    assert not (tmp_path / "cache" / "rows").exists()
    pieces = make_piece_source(tmp_path, write_rows(tmp_path / "a.jsonl.gz", make_texts(range(30)))).list_pieces()
    assert len(list((tmp_path / "cache" / "rows").iterdir())) == len(pieces) > 1


def test_max_rows_counts_the_files_of_each_dataset_together(tmp_path: Path) -> None:
    """The cached list of a dataset is also used in another position. The last file would be an error."""
    for name, count in (("a/1", 2), ("a/2", 0), ("a/3", 5), ("b", 9)):
        write_rows(tmp_path / f"{name}.jsonl", make_texts(range(count)))
    (tmp_path / "a" / "4.json").write_text("[")
    a, b = str(tmp_path / "a"), str(tmp_path / "b.jsonl")
    for train, files in (([a, b], [0, 0, 2, 2, 4, 4, 4, 4]), ([b, a], [0, 0, 0, 0, 1, 1, 3, 3])):
        source = make_piece_source(tmp_path, train, max_rows=4, piece_bytes=1000)
        assert [row[0] for row in _read(source, source.list_pieces())] == files
    assert len(list(tmp_path.glob("cache/pieces/*"))) == 2


@pytest.mark.parametrize("name", ["a.jsonl", "a.jsonl.gz"])
@pytest.mark.parametrize("rows", [[], [""] * 600])
def test_a_file_without_rows_has_no_pieces(tmp_path: Path, name: str, rows: list[str]) -> None:
    assert make_piece_source(tmp_path, write_rows(tmp_path / name, rows)).list_pieces() == []


def test_an_edit_with_the_same_size_and_time_is_noticed(tmp_path: Path) -> None:
    """It is in the middle of the file, which `read_version` does not read."""
    file = write_rows(tmp_path / "a.jsonl", [{"text": "x" * 2**21}, *make_texts([1]), {"text": "x" * 2**21}])
    source = make_piece_source(tmp_path, file, piece_bytes=2**20)
    before = source.list_pieces()
    status = file.stat()
    file.write_bytes(file.read_bytes().replace(b"00001", b"00002"))
    os.utime(file, ns=(status.st_atime_ns, status.st_mtime_ns))
    while file.stat().st_ctime_ns == status.st_ctime_ns:  # the clock of the file system is coarse
        os.utime(file, ns=(status.st_atime_ns, status.st_mtime_ns))
    assert [old == new for old, new in zip(before, source.list_pieces(), strict=True)] == [True, False]


@pytest.mark.parametrize("folder", ["pieces", "rows"])
@pytest.mark.parametrize("is_deleted", [True, False])
def test_lost_lists_and_copies_are_made_again(tmp_path: Path, folder: str, is_deleted: bool) -> None:
    source = make_piece_source(
        tmp_path, write_rows(tmp_path / "a.jsonl.gz", make_texts(random.Random(0).choices(range(10**5), k=200)))
    )
    pieces = source.list_pieces()
    file = min((tmp_path / "cache" / folder).iterdir())
    content = file.read_bytes()
    if is_deleted:
        file.unlink()
    else:
        file.write_bytes(content[:-1])
    assert source.list_pieces() == pieces
    assert _read(source, pieces) == _read_plainly(source)
    assert file.read_bytes() == content


def test_a_lost_copy_of_changed_rows_is_named_by_its_lines(tmp_path: Path) -> None:
    file = write_rows(tmp_path / "a.jsonl.gz", make_texts(range(30)))
    source = make_piece_source(tmp_path, file, cache=False)
    pieces = source.list_pieces()
    rows = _read_plainly(source)
    write_rows(file, make_texts([*range(15), 99, *range(16, 30)]))
    assert _read(source, pieces) == rows, "the run continues with its copies"
    shutil.rmtree(source.scratch)
    with pytest.raises(DataError, match=r"a\.jsonl\.gz:12-22: has changed since the run started"):
        _read(source, pieces)


def test_copies_go_to_the_scratch_folder_if_the_cache_cannot_be_written(tmp_path: Path) -> None:
    """Files are in the place of the folders, because permissions do not apply to root."""
    source = make_piece_source(tmp_path, write_rows(tmp_path / "a.jsonl.gz", make_texts(range(30))))
    (tmp_path / "cache").write_text("")
    assert _read(source, source.list_pieces()) == _read_plainly(source)
    shutil.rmtree(source.scratch)
    source.scratch.write_text("")
    with pytest.raises(DataError, match=r"a\.jsonl\.gz: its rows cannot be copied to .*scratch.* Free up space"):
        source.list_pieces()


@pytest.mark.parametrize(
    ("name", "content", "problem"),
    [
        ("a.json", b'[{"text": "a"}, {', "line 1, column 18: not valid JSON"),
        ("a.jsonl.gz", FORMATS["a.jsonl.gz"][0][:-20], "cannot be read"),
        ("a.parquet", b"no table", "cannot be read"),
    ],
    ids=["json", "gzip", "parquet"],
)
def test_a_file_that_cannot_be_read_is_an_error(tmp_path: Path, name: str, content: bytes, problem: str) -> None:
    """Also with settings that skip rows. Its first rows are not cached as the whole file."""
    (tmp_path / name).write_bytes(content)
    source = make_piece_source(tmp_path, tmp_path / name, on_bad_row="quarantine", sample=0.01)
    for _ in range(2):
        with pytest.raises(DataError, match=f"{name}: {problem}"):
            source.list_pieces()


@pytest.mark.parametrize("name", ["a.jsonl", "a.parquet", "a.csv"])
def test_pieces_have_only_the_rows_of_a_slice(hub: FakeHub, tmp_path: Path, name: str) -> None:
    (tmp_path / "rows").mkdir()
    (tmp_path / "rows" / name).write_bytes(FORMATS[name][0])
    hub.commit({name: FORMATS[name][0]})
    for path in (str(tmp_path / "rows"), "hf://org/rows"):
        for split, rows in (("train[3:17]", slice(3, 17)), ("train[50%:]", slice(10, 20))):
            source = make_piece_source(tmp_path, {"path": path, "split": split})
            pieces = source.list_pieces()
            assert _read(source, pieces) == _read_plainly(source)[rows]
            assert any(piece.is_copy for piece in pieces) == (name != "a.parquet")


def test_a_new_commit_on_the_hub_is_not_read_from_the_cache(hub: FakeHub, tmp_path: Path) -> None:
    for text in ('{"text": "old"}', '{"text": "new"}'):
        hub.commit({"train.jsonl": text.encode()})
        source = make_piece_source(tmp_path, "hf://org/rows")
        assert _read(source, source.list_pieces()) == [(0, 0, 1, text, "")]

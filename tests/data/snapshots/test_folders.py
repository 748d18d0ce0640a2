"""Snapshots of objects are complete or absent, and stored results are reused only for the same rows."""

import os
import resource
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

import datasets
import pytest

from raylm.config.generate import GenerateConfig
from raylm.data.snapshots.folders import SnapshotFolder, count_needed_rows, snapshot_for_results
from raylm.data.snapshots.objects import DataObject, load_with_objects
from raylm.errors import DataError
from raylm.storage.locations import parse_location
from tests.support.tables import read_dataset


def stream(texts: Iterable[str]) -> Any:
    return datasets.Dataset.from_dict({"text": list(texts)}).to_iterable_dataset()


def call(output: Path, data: Any, *, is_interrupted: bool = False, **options: Any) -> Path:
    """Returns the snapshot that a command would read."""
    loaded = load_with_objects(GenerateConfig, {"model": "m", "data": data})
    with suppress(KeyboardInterrupt), snapshot_for_results(loaded, output, **options) as config:
        if is_interrupted:
            raise KeyboardInterrupt
    return Path(config.data[0].path)


def read_texts(path: Path) -> str:
    return "".join(row["text"] for row in read_dataset(path))


def test_an_error_of_the_users_function_leaves_no_file(tmp_path: Path) -> None:
    rows = stream("ab").map(lambda row: {"number": 1 / "ba".index(row["text"])})
    with pytest.raises(DataError, match=r"data\.0: cannot be read: ZeroDivisionError: division by zero") as raised:
        SnapshotFolder(tmp_path).save_object(DataObject("data", 0, rows, {}))
    assert isinstance(raised.value.__cause__, ZeroDivisionError)
    assert not list(tmp_path.iterdir())


def test_a_full_disk_leaves_no_file(tmp_path: Path) -> None:
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (2**20, limits[1]))
    try:
        with pytest.raises(DataError, match=r"cannot be written: .*File too large"):
            SnapshotFolder(tmp_path).save_object(DataObject("data", 0, [{"text": os.urandom(2**21).hex()}], {}))
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert not list(tmp_path.iterdir())


def test_equal_rows_keep_their_file_and_other_rows_replace_it_only_after_success(tmp_path: Path) -> None:
    output = tmp_path / "out.jsonl"
    first = call(output, stream("abc"))
    (file,) = first.glob("*.parquet")
    fingerprint = parse_location(str(file)).read_version()
    refused = call(output, stream("abd"), is_interrupted=True)
    assert refused != first
    assert call(output, stream("abc")) == first
    assert parse_location(str(file)).read_version() == fingerprint
    assert list(first.parent.iterdir()) == [first]
    file.write_bytes(file.read_bytes()[:-1])
    assert read_texts(call(output, stream("abc"))) == "abc"
    call(output, stream("abd"), is_shared=True)
    assert first.exists()


def test_only_an_interrupted_call_continues_with_the_earlier_order(tmp_path: Path) -> None:
    output = tmp_path / "out.jsonl"
    call(output, stream("abc"), is_interrupted=True)
    assert read_texts(call(output, stream("abd"), is_interrupted=True)) == "abd"
    assert read_texts(call(output, stream("cab"))) == "abc"
    assert read_texts(call(output, stream("cab"), is_interrupted=True)) == "cab"
    assert read_texts(call(output, [{"text": text} for text in "bca"], is_interrupted=True)) == "bca"


def test_an_interrupted_overwrite_continues_with_its_own_order(tmp_path: Path) -> None:
    for first, second in (("abc", "cba"), ("cba", "abc")):
        output = tmp_path / f"{first}.jsonl"
        call(output, stream(first))
        call(output, stream(second), is_interrupted=True, overwrite=True)
        for order in (first, second, "acb"):
            assert read_texts(call(output, stream(order), is_interrupted=True, overwrite=True)) == second
        assert read_texts(call(output, stream("bac"))) == second


def test_the_limit_leaves_room_for_the_sample() -> None:
    assert count_needed_rows(None, 0.5) is None
    assert count_needed_rows(10, 1.0) == 10
    assert count_needed_rows(10, 0.5) == 240


def test_a_commands_snapshot_is_whole_but_private(tmp_path: Path) -> None:
    (tmp_path / ".out.jsonl.datasets").mkdir(mode=0o755)
    rows = [{"text": "a", "email": "b"}]
    snapshot = call(tmp_path / "out.jsonl", rows)
    assert read_dataset(snapshot) == rows
    assert snapshot.parent.stat().st_mode & 0o777 == 0o700


def test_a_temporary_snapshot_only_outlives_a_streams_interrupted_call(tmp_path: Path) -> None:
    options = {"is_shared": True, "is_temporary": True}
    assert not call(tmp_path / "out", [{"text": "a"}], is_interrupted=True, **options).exists()
    unfinished = call(tmp_path / "out", stream("ab"), is_interrupted=True, **options)
    assert read_texts(unfinished) == "ab"
    assert call(tmp_path / "out", stream("ba"), **options) == unfinished
    assert not list(unfinished.parent.iterdir())

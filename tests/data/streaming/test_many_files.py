"""A bucket with many files costs no serial request or new client for each of them."""

import math
import multiprocessing
import pickle
import threading
from pathlib import Path
from typing import Any

import pytest
from pyarrow import fs

from raylm.data.streaming.window_reader import WindowReader
from raylm.errors import DataError
from raylm.storage import filesystem
from raylm.storage.remote_path import RemotePath
from tests.data.remote_support import FORMATS, put
from tests.data.support import make_piece_source, open_windows


@pytest.fixture
def clients(monkeypatch: pytest.MonkeyPatch) -> list[fs.FileSystem]:
    """The S3 clients that have been created. They don't expire."""
    created = []
    open_s3 = filesystem._open_s3

    def record(*arguments: Any) -> fs.FileSystem:
        created.append(open_s3(*arguments))
        return created[-1]

    monkeypatch.setattr(filesystem, "_open_s3", record)
    monkeypatch.setattr(filesystem, "_REUSE_S", math.inf)
    return created


def test_only_the_first_files_are_opened_one_by_one(
    bucket: Any, clients: list[fs.FileSystem], tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    names = ["a.jsonl"] * 9 + ["a.jsonl.gz", "a.csv", "a.parquet"]
    for number, name in enumerate(names):
        put(bucket, f"in/{number:02}/{name}", FORMATS[name][0])
    opened_serially = set()
    open_reader = RemotePath.open_reader

    def record(path: RemotePath) -> Any:
        if threading.current_thread() is threading.main_thread():
            opened_serially.add(path.parent.name)
        return open_reader(path)

    monkeypatch.setattr(RemotePath, "open_reader", record)
    dataset = open_windows(tiny_model_dir, tmp_path, "s3://data/in")
    table, _ = WindowReader(dataset, "test").read(0)
    assert len(table.lengths) == 20 * len(names)
    assert opened_serially == {f"{number:02}" for number in range(8)}
    assert len(clients) == 1


def test_the_index_reports_a_file_that_was_not_sampled(bucket: Any, tmp_path: Path) -> None:
    for number in range(9):
        put(bucket, f"in/{number}.jsonl")
    source = make_piece_source(tmp_path, "s3://data/in", cache=False)
    bucket.Object("in/8.jsonl").delete()
    with pytest.raises(DataError) as error:
        source.list_pieces()
    assert error.value.where == "s3://data/in/8.jsonl"


def test_a_client_is_shared_until_it_may_be_stale(
    bucket: Any, clients: list[fs.FileSystem], monkeypatch: pytest.MonkeyPatch
) -> None:
    put(bucket, "a", b"text")
    pickled = pickle.dumps(RemotePath.from_url("s3://data/a"))

    def read(num_clients: int) -> None:
        assert pickle.loads(pickled).read_bytes() == b"text"  # noqa: S301
        assert len(clients) == num_clients

    read(1)
    child = multiprocessing.get_context("fork").Process(target=read, args=(2,), daemon=True)
    child.start()
    child.join()
    assert child.exitcode == 0
    read(1)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "another")
    read(2)
    monkeypatch.setattr(filesystem, "_REUSE_S", 1e-9)
    read(3)

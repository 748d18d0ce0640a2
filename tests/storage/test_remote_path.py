"""Files, checkpoints, datasets and adapters behave the same in a folder, on S3 and on Google Cloud Storage."""

import pickle
import re
from pathlib import Path

import pytest
import torch

from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.data.snapshots.folders import SnapshotFolder, is_complete
from raylm.data.snapshots.objects import DataObject
from raylm.errors import ConfigError, StorageError
from raylm.runs.checkpoints.layout import CheckpointMeta, find_checkpoint, read_meta
from raylm.runs.checkpoints.reader import SavedState
from raylm.runs.checkpoints.state import TensorRange
from raylm.runs.checkpoints.writer import CheckpointWriter
from raylm.runs.deletion import delete_run
from raylm.serving.lora.store import AdapterStore
from raylm.storage.paths import (
    AnyPath,
    copy_file,
    delete_path,
    list_names,
    move_file,
    parse_path,
    read_file_size,
    read_file_version,
    to_location,
    write_file,
)
from raylm.storage.remote_path import RemotePath
from tests.data.remote_support import FORMATS, LINES, ROWS, paths, read, values_of
from tests.support.source_files import FILES, ROOT

in_buckets = pytest.mark.parametrize("store", ["s3", "gs"], indirect=True)


def fill(store: AnyPath, *names: str, content: bytes = LINES) -> None:
    for name in names:
        (store / name).parent.mkdir(parents=True, exist_ok=True)
        write_file(store / name, content)


def test_folders_are_listed_without_marker_objects(store: AnyPath) -> None:
    fill(store, "a/x", "a/.hidden", "a/b/c/x", "a/b/y", "a/é #%20+/x", "ab/x")
    assert list_names(store) == ["a", "ab"]
    assert list_names(store / "a") == [".hidden", "b", "x", "é #%20+"]
    assert list(store.glob("?b")) == [store / "ab"]
    kinds = [((store / name).is_dir(), (store / name).is_file()) for name in ("a/b", "a/x", "a/.h")]
    assert kinds == [(True, False), (False, True), (False, False)]


@in_buckets
def test_marker_objects_are_folders(store: RemotePath) -> None:
    """Cloud consoles create them."""
    for name in ("empty", "full"):
        store._filesystem.create_dir(f"data/store/{name}")
    fill(store, "full/x", "plain/x", "x", content=b"abc")
    assert store.parent.list_folders() == ["store"]
    assert sorted(store.list_folders()) == ["empty", "full", "plain"]
    assert store.list_sizes() == {"full/x": 3, "plain/x": 3, "x": 3}
    assert store.list_versions(re.compile("x"), re.compile("plain")).keys() == {"x", "plain/x"}
    store.delete()
    assert list_names(store.parent) == []


def test_deleting_spares_names_with_the_same_prefix(store: AnyPath) -> None:
    fill(store, "a/x", "a/b/x", "ab/x", "f", "f.txt")
    for name in ("a", "f", "a", "missing/x"):
        delete_path(store / name)
    assert list_names(store) == ["ab", "f.txt"]


def test_a_missing_file_is_not_found(store: AnyPath) -> None:
    assert list_names(store / "missing") == []
    for function in (type(store).read_bytes, read_file_size, read_file_version):
        with pytest.raises(FileNotFoundError):
            function(store / "missing")


@pytest.mark.parametrize("content", [b"", bytes(range(251)) * 5000], ids=["empty", "several chunks"])
def test_files_keep_their_bytes(
    store: AnyPath, content: bytes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in ("paths", "remote_path"):
        monkeypatch.setattr(f"raylm.storage.{module}.CHUNK_BYTES", 300_000)
    (tmp_path / "source").write_bytes(content)
    fill(store, "b.gz")
    version = read_file_version(store / "b.gz")
    copy_file(tmp_path / "source", store / "a.gz")
    assert read_file_version(store / "b.gz") == version
    move_file(store / "a.gz", store / "b.gz")
    assert read_file_version(store / "b.gz") != version
    assert list_names(store) == ["b.gz"]
    assert read_file_size(store / "b.gz") == len(content)
    assert pickle.loads(pickle.dumps(store / "b.gz")).read_bytes() == content  # noqa: S301


@in_buckets
def test_a_missing_bucket_is_named(store: RemotePath) -> None:
    file = parse_path(store.url.replace("data/", "absent/"))
    with pytest.raises(StorageError, match=r"absent/store: cannot be written: .*bucket"):
        file.write_bytes(b"a")


def test_checkpoints_are_found_pruned_and_deleted(store: AnyPath) -> None:
    root = store / "checkpoints"
    for step, score in enumerate((1.0, 3.0, 2.0), start=1):
        writer = CheckpointWriter(root, asynchronous=False, keep_last=1, keep_best=True)
        writer.save({"a": TensorRange(torch.arange(4.0) * step, 0, (4,))}, CheckpointMeta(step, score=score))
    assert list_names(root) == ["step-00000001", "step-00000003"]
    last = find_checkpoint(root, "last")
    assert SavedState(last, read_meta(last)).read_range("a", 1, 2).tolist() == [3, 6]
    fill(store, "rows/a", "mine/a")
    delete_run(store, keep=["datasets"])
    assert list_names(store) == ["mine"]


def test_datasets_are_read_in_every_format(store: AnyPath) -> None:
    for name, (content, rows) in FORMATS.items():
        fill(store, name, content=content)
        assert values_of(read(to_location(store / name))) == rows, name


def test_dataset_folders_and_patterns(store: AnyPath) -> None:
    fill(store, "in/a.jsonl", "in/.b.jsonl", "in/sub/c d.jsonl", "in/notes.md", "inner.jsonl")
    files = [to_location(store / name) for name in ("in/a.jsonl", "in/sub/c d.jsonl")]
    for name, expected in {"in": files, "in/**/*.jsonl": files, "i*/*.jsonl": files[:1]}.items():
        assert paths(to_location(store / name)) == expected, name


def test_snapshots_of_objects_are_reused_and_deleted(store: AnyPath, tmp_path: Path) -> None:
    folder = SnapshotFolder(store)
    fill(store, "mine/a", ".copying.1/lock")
    first, second = (folder.save_object(DataObject("data", 0, ROWS, {})) for _ in range(2))
    assert (first.is_new, second.is_new) == (True, False)
    assert values_of(read(first.path)) == ROWS
    assert list_names(store) == [parse_path(first.path).name, "mine"]
    folder.delete_snapshots()
    assert not is_complete(first.path)
    assert list_names(store) == ["mine"]


def test_adapters_are_listed(store: AnyPath) -> None:
    fill(store, "one/adapter_config.json", "run/adapter/adapter_config.json")
    assert AdapterStore(to_location(store)).list_names() == ["one", "run"]


@pytest.mark.parametrize("scheme", ["abfs", "abfss", "ABFS", "az", "hdfs", "https"])
def test_runs_are_refused_on_other_storage(scheme: str) -> None:
    settings = {"model.path": "any", "data.train": "any", "run.storage_path": f"{scheme}://host/runs?sig=SECRET"}
    with pytest.raises(ConfigError, match=f"runs can't be stored on {scheme.lower()}://.*s3:// or gs://") as raised:
        load_config(TrainConfig, settings)
    assert "SECRET" not in str(raised.value)


def test_only_remote_path_uses_arrow_file_systems() -> None:
    use = re.compile(r"\b(pyarrow|pa)\.fs\b|from pyarrow import .*\bfs\b|resolve_filesystem|\._filesystem")
    users = {str(path) for path in FILES if use.search((ROOT / path).read_text())}
    assert users == {"raylm/storage/filesystem.py", "raylm/storage/remote_path.py"}

"""Checkpoints that the ranks write straight to object storage."""

import threading
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import flask
import pytest
import torch
from safetensors.torch import load

from raylm.errors import CheckpointError, StorageError
from raylm.runs.checkpoints.layout import CheckpointMeta, find_checkpoint, list_checkpoints, read_meta
from raylm.runs.checkpoints.reader import SavedState
from raylm.runs.checkpoints.shard import serialize_shard
from raylm.runs.checkpoints.state import TensorRange
from raylm.runs.checkpoints.writer import CheckpointWriter
from raylm.storage.remote_path import RemotePath
from tests.support.s3_requests import record_checkpoint_downloads

pytestmark = pytest.mark.integration


@pytest.fixture
def root(bucket: object) -> RemotePath:
    return RemotePath.from_url("s3://data/run/checkpoints")


def save(writer: CheckpointWriter, value: float, *, step: int = 1, start: int = 0, size: int = 2) -> None:
    writer.save({"a": TensorRange(torch.full((2,), value), start, (size,))}, CheckpointMeta(step, score=value))


def read_last(root: RemotePath) -> list[float]:
    path = find_checkpoint(root, "last")
    return SavedState(path, read_meta(path))["a"].tolist()


def test_shards_are_safetensors_files(tmp_path: Path) -> None:
    dtypes = (torch.uint8, torch.bfloat16, torch.bool, torch.float32, torch.int64, torch.float16)
    tensors = {str(dtype): torch.arange(3).to(dtype) for dtype in dtypes}
    views = {"empty": torch.zeros(0), "strided": torch.arange(6.0)[1::2], "one": torch.arange(6.0)[2::9]}
    torch.testing.assert_close(load(b"".join(serialize_shard(tensors | views))), tensors | views)
    ranges = {name: TensorRange(tensor, 0, (3,)) for name, tensor in tensors.items()}
    CheckpointWriter(tmp_path, asynchronous=False).save(ranges, CheckpointMeta(1))
    path = find_checkpoint(tmp_path, "last")
    for name, tensor in tensors.items():
        torch.testing.assert_close(SavedState(path, read_meta(path)).read_range(name, 1, 2), tensor[1:])


def test_a_retry_streams_and_converts_all_chunks_again(root: RemotePath, monkeypatch: pytest.MonkeyPatch) -> None:
    failures = [OSError("AWS Error SLOW_DOWN")]

    def fail_midway(tensors: Mapping[str, torch.Tensor], **options: Any) -> Iterator[memoryview]:
        for number, chunk in enumerate(serialize_shard(tensors, **options)):
            if number == 2 and failures:
                raise failures.pop()
            yield chunk

    monkeypatch.setattr("raylm.runs.checkpoints.shard.serialize_shard", fail_midway)
    monkeypatch.setattr("raylm.runs.checkpoints.shard._COPIED_BYTES", 2**20)
    transposed = torch.randn(1100, 1001).T
    writer = CheckpointWriter(root, asynchronous=False, dtype=torch.bfloat16)
    writer.save({"a": TensorRange(transposed, 0, (1001, 1100))}, CheckpointMeta(1))
    path = find_checkpoint(root, "last")
    assert not failures
    assert torch.equal(SavedState(path, read_meta(path))["a"], transposed.bfloat16())


def test_a_large_shard_is_split_into_files(root: RemotePath, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raylm.runs.checkpoints.writer.MAX_FILE_BYTES", 16)
    tensors = {name: torch.full((2,), float(number)) for number, name in enumerate("abcde")}
    ranges = {name: TensorRange(tensor, 0, (2,)) for name, tensor in tensors.items()}
    CheckpointWriter(root, asynchronous=False).save(ranges, CheckpointMeta(1))
    path = find_checkpoint(root, "last")
    assert len(read_meta(path).files) == 3
    torch.testing.assert_close(dict(SavedState(path, read_meta(path))), tensors)


def test_a_checkpoint_counts_only_with_all_shards_of_its_own_group(root: RemotePath) -> None:
    first, second = (CheckpointWriter(root, rank=rank, world_size=2, token="new") for rank in range(2))
    lost = CheckpointWriter(root, rank=1, world_size=2, token="lost", asynchronous=False)
    save(lost, 9.0, start=2, size=4)
    save(first, 1.0, size=4)
    assert not first.wait(0.3)
    assert list_checkpoints(root) == []
    save(second, 2.0, start=2, size=4)
    first.wait()
    assert len(root.list_sizes()) == 3
    save(lost, 9.0, start=2, size=4)
    assert read_last(root) == [1, 1, 2, 2]


def test_receipts_are_read_together_and_deleted_together(root: RemotePath) -> None:
    """The server holds each receipt after rank 1's until both have been asked for."""
    writers = [CheckpointWriter(root, rank=rank, world_size=4, asynchronous=False) for rank in range(4)]
    for rank in (1, 2, 3):
        save(writers[rank], float(rank), start=2 * rank, size=8)
    all_asked = threading.Barrier(2, timeout=10)
    deleted = []

    def watch(app: flask.Flask) -> None:
        request = flask.request
        if request.method == "DELETE":
            deleted.append(request.path)
        if request.method == "GET" and request.path.endswith(".json") and "00001-of" not in request.path:
            all_asked.wait()

    with flask.request_started.connected_to(watch):
        save(writers[0], 0.0, size=8)
    assert not all_asked.broken
    assert not any(path.endswith(".json") for path in deleted)
    assert len(root.list_sizes()) == 5
    assert read_last(root) == [0, 0, 1, 1, 2, 2, 3, 3]


def test_new_workers_keep_the_best_checkpoint_and_delete_unfinished_ones(root: RemotePath) -> None:
    (root / "step-00000009/lost-state-00001-of-00002.safetensors").write_bytes(b"half")
    for step, score in enumerate((1.0, 3.0, 2.0), start=1):
        save(CheckpointWriter(root, asynchronous=False, keep_last=1, keep_best=True), score, step=step)
    assert sorted(path.name for path in root.glob("*")) == ["step-00000001", "step-00000003"]


def test_a_failed_upload_names_the_checkpoint(bucket: object) -> None:
    root = RemotePath.from_url("s3://absent/checkpoints")
    with pytest.raises(CheckpointError, match="s3://absent/checkpoints/step-00000001: cannot be written"):
        save(CheckpointWriter(root, asynchronous=False), 1.0)


def test_an_outage_is_not_an_empty_folder(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raylm.storage.filesystem._ATTEMPTS", 1)
    with pytest.raises(StorageError, match="s3://data/run: cannot be read"):
        list_checkpoints(RemotePath.from_url("s3://data/run?endpoint_override=127.0.0.1:9&scheme=http"))


NAMES = [f"model/{number}" for number in range(30)] + [f"optimizer/{number}/exp_avg" for number in range(30)]
TENSORS = dict(zip(NAMES, torch.arange(60 * 512.0).view(60, 512), strict=True))


@pytest.fixture
def sharded(root: RemotePath, monkeypatch: pytest.MonkeyPatch) -> SavedState:
    """TENSORS, written by four ranks in ranges of 512 bytes, with four checksums each."""
    monkeypatch.setattr("raylm.runs.checkpoints.shard._CHECKED_BYTES", 128)
    writers = [CheckpointWriter(root, rank=rank, world_size=4, asynchronous=False) for rank in range(4)]
    for rank in (3, 2, 1, 0):
        ranges = {name: TensorRange(tensor.chunk(4)[rank], 128 * rank, (512,)) for name, tensor in TENSORS.items()}
        writers[rank].save(ranges, CheckpointMeta(1))
    path = find_checkpoint(root, "last")
    return SavedState(path, read_meta(path))


@pytest.mark.parametrize(
    ("start", "count", "limits", "num_files", "expected"),
    [
        pytest.param(256, 128, {}, 1, [30 * 512] * 2, id="same ranks"),
        pytest.param(256, 256, {}, 2, [30 * 512] * 4, id="fewer ranks"),
        pytest.param(300, 50, {}, 1, [30 * 512 - 128] * 2, id="more ranks"),
        pytest.param(300, 50, {"shard._MAX_UNUSED_BYTES": 100}, 1, [256] * 60, id="more ranks, large tensors"),
        pytest.param(0, 512, {"reader._BUFFER_BYTES": 4 * 5120}, 4, [5120] * 24, id="larger than the buffer"),
    ],
)
def test_a_rank_downloads_only_its_rows_in_few_requests(
    start: int,
    count: int,
    limits: dict[str, int],
    num_files: int,
    expected: list[int],
    sharded: SavedState,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for name, value in limits.items():
        monkeypatch.setattr(f"raylm.runs.checkpoints.{name}", value)
    with record_checkpoint_downloads() as downloads:
        for name, tensor in TENSORS.items():
            assert torch.equal(sharded.read_range(name, start, count), tensor[start : start + count])
    assert len(set(downloads.urls)) == num_files
    assert downloads.sizes[num_files:] == expected, "after the headers"


def test_fetched_weights_need_no_more_requests(sharded: SavedState, tmp_path: Path) -> None:
    assert sharded.count_download_bytes(["model"]) == 30 * 2048
    with record_checkpoint_downloads() as downloads:
        sharded.fetch(["model"], tmp_path)
        assert all(torch.equal(sharded[name], TENSORS[name]) for name in NAMES[:30])
    assert downloads.sizes == [30 * 512] * 4


@pytest.mark.parametrize("position", [20, -1], ids=["header", "weights"])
def test_a_damaged_object_is_found(position: int, sharded: SavedState, root: RemotePath, tmp_path: Path) -> None:
    (file,) = find_checkpoint(root, "last").glob("*00003-of-*")
    content = bytearray(file.read_bytes())
    content[position] ^= 1
    file.write_bytes(bytes(content))
    with pytest.raises(CheckpointError, match=f"{file.name} is damaged"):
        sharded.read_range("model/29", 500, 12)
    with pytest.raises(CheckpointError, match=f"{file.name} is damaged"):
        sharded.fetch(["model"], tmp_path)


def test_a_background_save_keeps_master_weights_in_reading_order(root: RemotePath) -> None:
    ranges = {name: TensorRange(TENSORS[name], 0, (512,), is_constant=name in NAMES[::2]) for name in NAMES[:30]}
    writer = CheckpointWriter(root)
    writer.save(ranges, CheckpointMeta(1))
    writer.wait()
    path = find_checkpoint(root, "last")
    state = SavedState(path, read_meta(path))
    with record_checkpoint_downloads() as downloads:
        assert all(torch.equal(state[name], TENSORS[name]) for name in ranges)
    assert downloads.sizes[1:] == [30 * 2048]

"""Checkpoints that the ranks write straight to object storage."""

from pathlib import Path

import pytest
import torch
from safetensors.torch import load, save_file

from raylm.errors import CheckpointError, StorageError
from raylm.runs.checkpoints.layout import CheckpointMeta, find_checkpoint, list_checkpoints, open_state, read_meta
from raylm.runs.checkpoints.shard import ShardReader, serialize_shard
from raylm.runs.checkpoints.state import Piece
from raylm.runs.checkpoints.writer import CheckpointWriter
from raylm.storage.remote_path import RemotePath


@pytest.fixture
def root(bucket: object) -> RemotePath:
    return RemotePath.from_url("s3://data/run/checkpoints")


def save(writer: CheckpointWriter, value: float, *, step: int = 1, start: int = 0, size: int = 2) -> None:
    writer.save({"a": Piece(torch.full((2,), value), start, (size,))}, CheckpointMeta(step, score=value))


def read_last(root: RemotePath) -> list[float]:
    path = find_checkpoint(root, "last")
    return open_state(path, read_meta(path))["a"].tolist()


def test_shards_are_safetensors_files(tmp_path: Path) -> None:
    dtypes = (torch.uint8, torch.bfloat16, torch.bool, torch.float32, torch.int64, torch.float16)
    tensors = {str(dtype): torch.arange(3).to(dtype) for dtype in dtypes}
    views = {"empty": torch.zeros(0), "strided": torch.arange(6.0)[1::2], "one": torch.arange(6.0)[2::9]}
    torch.testing.assert_close(load(b"".join(serialize_shard(tensors | views))), tensors | views)
    save_file(tensors, tmp_path / "shard")
    for name, tensor in tensors.items():
        torch.testing.assert_close(ShardReader(tmp_path / "shard").read(name, 1, 2), tensor[1:])


def test_a_large_shard_is_split_into_files(root: RemotePath, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raylm.runs.checkpoints.writer.MAX_FILE_BYTES", 16)
    tensors = {name: torch.full((2,), float(number)) for number, name in enumerate("abcde")}
    pieces = {name: Piece(tensor, 0, (2,)) for name, tensor in tensors.items()}
    CheckpointWriter(root, asynchronous=False).save(pieces, CheckpointMeta(1))
    path = find_checkpoint(root, "last")
    assert len(read_meta(path).files) == 3
    torch.testing.assert_close(dict(open_state(path, read_meta(path))), tensors)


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


def test_new_workers_keep_the_best_checkpoint_and_delete_unfinished_ones(root: RemotePath) -> None:
    (root / "step-00000009/lost-state-00001-of-00002.safetensors").write_bytes(b"half")
    for step, score in enumerate((1.0, 3.0, 2.0), start=1):
        save(CheckpointWriter(root, asynchronous=False, keep_last=1, keep_best=True), score, step=step)
    assert sorted(path.name for path in root.glob("*")) == ["step-00000001", "step-00000003"]


def test_a_failed_upload_is_retried(root: RemotePath, s3_server: str, monkeypatch: pytest.MonkeyPatch) -> None:
    import boto3

    root = RemotePath.from_url("s3://late/checkpoints")
    monkeypatch.setattr("raylm.storage.remote_path.RETRY_DELAYS_S", (0,))
    with pytest.raises(CheckpointError, match="s3://late/checkpoints/step-00000001: cannot be written"):
        save(CheckpointWriter(root, asynchronous=False), 1.0)
    client = boto3.client("s3", endpoint_url=s3_server)
    monkeypatch.setattr("raylm.storage.remote_path.logger.warning", lambda *_: client.create_bucket(Bucket="late"))
    save(CheckpointWriter(root, asynchronous=False), 1.0)
    assert read_last(root) == [1, 1]


def test_an_outage_is_not_an_empty_folder(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raylm.storage.filesystem._ATTEMPTS", 1)
    with pytest.raises(StorageError, match="s3://data/run: cannot be read"):
        list_checkpoints(RemotePath.from_url("s3://data/run?endpoint_override=127.0.0.1:9&scheme=http"))

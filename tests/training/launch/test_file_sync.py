from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
from raylm.runs.checkpoints.mirror import Mirror

from raylm.runs.checkpoints.layout import CheckpointMeta, list_checkpoints, open_state, read_meta
from raylm.runs.checkpoints.state import Piece
from raylm.runs.checkpoints.writer import CheckpointWriter
from raylm.runs.metrics import EventsWriter, MetricsWriter, read_events, read_metrics
from raylm.runs.run_dir import RunDir
from raylm.training.launch.file_sync import FileChange, FileState, Receiver, list_changes
from raylm.training.launch.ray_train import update_checkpoints


def test_the_driver_gets_only_what_is_new(tmp_path: Path) -> None:
    here = tmp_path / "worker"
    there = tmp_path / "driver"
    here.mkdir()
    there.mkdir()
    driver = Receiver(there)
    (here / "events.jsonl").touch()
    sent: dict[str, FileState] = {}
    driver.write(list(list_changes(here, sent)))
    metrics = MetricsWriter(here, start_step=0)
    metrics.write(1, {"train/loss": 3.0})
    (here / "ranks").mkdir()
    (here / "ranks" / "00000.json").write_text("{}")
    (here / "checkpoints").mkdir()
    (here / "checkpoints" / "large").write_text("weights")
    driver.write(list(list_changes(here, sent)))
    EventsWriter(there).write("waiting")
    EventsWriter(here).write("training")
    metrics.write(2, {"train/loss": 2.0})
    changes = list(list_changes(here, sent))
    assert [(name, appends) for name, appends, _ in sorted(changes)] == [
        ("events.jsonl", True),
        ("metrics.jsonl", True),
    ]
    driver.write(changes)
    assert [line["phase"] for line in read_events(there)] == ["waiting", "training"]
    assert [line["train/loss"] for line in read_metrics(there)] == [3.0, 2.0]
    assert {path.name for path in there.iterdir()} == {"events.jsonl", "metrics.jsonl", "ranks"}
    assert not list(list_changes(here, sent))


def test_ranks_without_a_shared_folder_write_one_checkpoint(tmp_path: Path) -> None:
    first = RunDir(tmp_path / "first")
    second = RunDir(tmp_path / "second")
    receiver = Receiver(first.path)

    def send(path: Path) -> None:
        receiver.write([FileChange(str(path.relative_to(second.path)), False, path.read_bytes())])
        path.unlink()

    writers = [
        CheckpointWriter(first.checkpoints, rank=0, world_size=2),
        CheckpointWriter(second.checkpoints, rank=1, world_size=2, send=send),
    ]
    for rank, writer in enumerate(writers):
        writer.save({"a": Piece(torch.full((2,), rank), 2 * rank, (4,))}, CheckpointMeta(1, {}))
    for writer in writers:
        writer.wait()
    [checkpoint] = list_checkpoints(first.checkpoints)
    assert open_state(checkpoint, read_meta(checkpoint))["a"].tolist() == [0, 0, 1, 1]


def _save(root: Path, step: int, value: int, address: Path | None = None) -> None:
    writer = CheckpointWriter(root, mirror=Mirror(str(address), root) if address else None)
    writer.save({"a": Piece(torch.full((2,), value), 0, (2,))}, CheckpointMeta(step, {}))
    writer.close()


def test_a_node_never_uses_its_checkpoints_of_an_older_run(tmp_path: Path) -> None:
    address = tmp_path / "storage"
    run = RunDir(tmp_path / "run", uri="unused")
    _save(tmp_path / "other", 2, 5, address)
    _save(run.checkpoints, 2, 7)
    _save(run.checkpoints, 9, 7)
    settings = SimpleNamespace(checkpoint=SimpleNamespace(mirror=str(address)), training=SimpleNamespace(resume="auto"))
    job: Any = SimpleNamespace(run=run, config=settings)
    update_checkpoints(job, run.checkpoints / "step-00000002")
    [checkpoint] = list_checkpoints(run.checkpoints)
    assert open_state(checkpoint, read_meta(checkpoint))["a"].tolist() == [5, 5]

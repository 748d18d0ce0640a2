"""The export after the workers have ended: where it runs, which checkpoint it reads, and how it fails."""

import logging
import shutil
import signal
import threading
from pathlib import Path
from typing import Any

import psutil
import pytest
import torch
from safetensors.torch import load_file, save_file

import raylm
from raylm.cluster.placement import Node, Placement
from raylm.config.train import TrainConfig
from raylm.errors import CheckpointError, TrainingError
from raylm.runs.checkpoints.layout import find_checkpoint
from raylm.runs.events import (
    ExportProgress,
    parse_event,
    read_events,
)
from raylm.runs.metrics import JsonlTail
from raylm.runs.run_dir import RunDir
from raylm.trainer.job import WorkerJob, WorkerResult
from raylm.training.launch import export_task
from raylm.training.launch.export_task import choose_export_node, export_trained_model, run_export
from tests.support.conversations import PAIRS
from tests.support.processes import command_line
from tests.support.tiny_model import build_tiny_model
from tests.support.waiting import wait_until
from tests.trainer.support import ONE_MICRO_BATCH, Rows, make_attempt, make_config, read_checkpoint, run_in_process

ROWS = Rows()
BEST_OF_TWO = (
    *("training.max_steps=2", "data.eval=unused.json", "training.eval_interval_steps=1", ONE_MICRO_BATCH),
    *("export.which=best", "export.dtype=fp32"),
    *("optimizer.learning_rate=1.0", "schedule.name=constant"),  # so large that the second step raises the loss
)


@pytest.fixture(scope="module")
def trained(tiny_model_dir: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    run = tmp_path_factory.mktemp("trained")
    run_in_process(make_config(tiny_model_dir, run, *BEST_OF_TWO), ROWS, evaluation=lambda: [ROWS.batch(range(8))])
    assert find_checkpoint(run / "checkpoints", "best").name == "step-00000001"
    return run


@pytest.fixture
def job(tiny_model_dir: Path, trained: Path, tmp_path: Path) -> WorkerJob:
    """A run whose workers have ended after step 2. Step 1 is its best."""
    run = shutil.copytree(trained, tmp_path / "run")
    config = make_config(tiny_model_dir, run, *BEST_OF_TWO, "export.enabled=true")
    return WorkerJob(config, RunDir(run), 2, (2,), None)


def assert_has_weights(export: Path, checkpoint: Path) -> None:
    state = read_checkpoint(checkpoint)
    weights = {name.removeprefix("model/"): value for name, value in state.items() if name.startswith("model/")}
    torch.testing.assert_close(load_file(export / "model.safetensors"), weights, rtol=0, atol=0)


def damage_digest(checkpoint: Path) -> None:
    meta = checkpoint / "checkpoint.json"
    meta.write_text(meta.read_text().replace('"header_sha256": "', '"header_sha256": "0'))


@pytest.mark.parametrize(
    ("alive", "lost", "placement", "expected"),
    [
        ("head first large", [], Placement(), "first"),
        ("head other large", [], Placement(), "large"),
        ("head first other large", ["first"], Placement(), "large"),
        ("head other large", [], Placement(accelerator_type="L4"), "other"),
        ("head first", ["first"], Placement(), "first"),
        ("head", [], Placement(), "head"),
    ],
)
def test_the_task_prefers_the_node_of_rank_0_and_avoids_the_head(
    alive: str, lost: list[str], placement: Placement, expected: str
) -> None:
    resources: dict[str, dict[str, float]] = {
        "head": {"memory": 99},
        "first": {"CPU": 4, "memory": 8},
        "other": {"CPU": 4, "memory": 8, "accelerator_type:L4": 1},
        "large": {"CPU": 4, "memory": 64},
    }
    nodes = [Node(resources[name], id=name) for name in alive.split()]
    assert choose_export_node(nodes, placement, "first", lost) == expected


def test_the_progress_rises_to_the_end(job: WorkerJob) -> None:
    export_trained_model(job, WorkerResult(2, None))
    lines = JsonlTail(job.run_dir.path / "events.jsonl", from_start=True).read()
    percents = [event.export_percent for event in map(parse_event, lines) if isinstance(event, ExportProgress)]
    assert percents == sorted(percents)
    assert percents[0] < 20
    assert percents.index(100) == len(percents) - 1 > 10
    assert not any(isinstance(parse_event(event), ExportProgress) for event in read_events(job.run_dir.path))


def test_damaged_weights_are_never_exported(job: WorkerJob) -> None:
    (file,) = find_checkpoint(job.run_dir.checkpoints, 1).glob("*.safetensors")
    content = bytearray(file.read_bytes())
    content[content.index(load_file(file)["model/model.norm.weight@0"].numpy().tobytes())] ^= 1
    file.write_bytes(content)
    with pytest.raises(CheckpointError, match="checksum doesn't match"):
        export_trained_model(job, WorkerResult(2, None))
    assert not job.run_dir.export.exists()


def test_a_failed_export_is_explained_and_resuming_repeats_it(job: WorkerJob, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr("raylm.exporting.checkpoint.export_and_read_back", lambda *_, **__: torch.empty(10**15))
        with pytest.raises(TrainingError, match=r"out of host memory while exporting.*run `raylm export`") as caught:
            export_trained_model(job, WorkerResult(2, None))
    assert job.run_dir.failure.read_text() == str(caught.value)
    last = find_checkpoint(job.run_dir.checkpoints, 2)
    run_in_process(job.config, ROWS, start_from=last, start=2, evaluation=lambda: [ROWS.batch(range(8))])
    assert_has_weights(job.run_dir.export, find_checkpoint(job.run_dir.checkpoints, 1))


def find_processes(title: str) -> list[psutil.Process]:
    return [process for process in psutil.Process().children(recursive=True) if title in command_line(process)]


@pytest.mark.slow
def test_a_task_exports_after_the_workers_have_released_their_resources(
    ray_cluster: Any,
    tiny_model_dir: Path,
    write_dataset: Any,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """The local Ray stands in for a cluster. A worker's CPUs are in the same placement group as its GPU."""
    run = RunDir(tmp_path / "run")
    waiting: list[psutil.Process] = []

    def check_release(config: TrainConfig, *arguments: Any, **options: Any) -> Any:
        def is_released() -> bool:
            group = ray_cluster.util.placement_group_table()[run.placement_group.read_text()]
            return group["state"] == "REMOVED" and not find_processes("RayTrainWorker")

        wait_until(is_released, "the workers have ended", timeout_s=20)
        assert not run.export.exists()
        wait_until(lambda: find_processes("ray::Exporter"), "the export's process has started")
        waiting.extend(find_processes("ray::Exporter"))
        assert options["node_id"] == ray_cluster.get_runtime_context().get_node_id()
        return run_export(config, *arguments, **options)

    monkeypatch.setattr(export_task, "run_export", check_release)
    monkeypatch.setattr(export_task, "is_on_cluster", lambda: True)
    settings = [f"data.train={write_dataset(PAIRS)}", "training.max_steps=1", "metrics.report_to=[]"]
    with caplog.at_level(logging.INFO, "raylm"):
        result = raylm.train(make_config(tiny_model_dir, run.path, *settings, "export.enabled=true"))
    assert (result.export_dir, result.exported_step) == (str(run.export), 1)
    assert_has_weights(run.export, find_checkpoint(run.checkpoints, 1))
    [event] = [event for event in read_events(run.path) if "of the fine-tuning update" in str(event)]
    assert event["process"].endswith(f":{waiting[0].pid}"), "it came from the process that was waiting"
    wait_until(lambda: not find_processes("ray::Exporter"), "it has ended")


@pytest.mark.slow
@pytest.mark.usefixtures("ray_cluster")
def test_a_lost_task_is_repeated_and_raises_its_own_error(job: WorkerJob, monkeypatch: pytest.MonkeyPatch) -> None:
    checkpoint = find_checkpoint(job.run_dir.checkpoints, 1)
    damage_digest(checkpoint)
    monkeypatch.setattr(export_task, "is_on_cluster", lambda: True)

    def kill_exporter() -> None:
        [process] = wait_until(lambda: find_processes("ray::Exporter"), "the export's process has started")
        process.kill()
        wait_until(lambda: process not in find_processes("ray::Exporter"), "it has ended")

    with export_task.keep_exporter_ready(job.config):
        kill_exporter()  # while it only waits, which is no failure
        threading.Thread(target=kill_exporter, daemon=True).start()
        with pytest.raises(CheckpointError, match="checksum doesn't match") as caught:
            run_export(job.config, job.run_dir, checkpoint)
    assert type(caught.value) is CheckpointError
    assert str(read_events(job.run_dir.path)).count("The export was lost and is restarting") == 1


def make_lora_job(tmp_path: Path) -> WorkerJob:
    """Returns a LoRA run on its own base, whose workers have ended."""
    settings = (build_tiny_model(tmp_path / "base"), tmp_path / "run", "training.method=lora", "training.max_steps=1")
    config = make_config(*settings, ONE_MICRO_BATCH)
    run_in_process(config, ROWS, attempts=(make_attempt(config),))
    config = make_config(*settings, ONE_MICRO_BATCH, "export.enabled=true")
    return WorkerJob(config, RunDir(tmp_path / "run"), 1, (1,), None)


def test_a_base_that_was_replaced_during_training_is_not_merged(tmp_path: Path) -> None:
    job = make_lora_job(tmp_path)
    weights = tmp_path / "base" / "model.safetensors"
    save_file({name: 2 * weight for name, weight in load_file(weights).items()}, weights)
    with pytest.raises(CheckpointError, match=r"the content of model\.path has changed"):
        export_trained_model(job, WorkerResult(1, None))
    assert not job.run_dir.export.exists()


def test_ctrl_c_during_the_adapter_skips_the_merged_model(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    job = make_lora_job(tmp_path)
    monkeypatch.setattr("raylm.exporting.checkpoint.export_adapter", lambda *_: signal.raise_signal(signal.SIGINT))
    with pytest.raises(KeyboardInterrupt):
        export_trained_model(job, WorkerResult(1, None))
    assert not job.run_dir.export.exists()

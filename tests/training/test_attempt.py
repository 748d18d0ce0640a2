"""What a start records, and what it refuses. No worker starts in these tests."""

import json
import os
import re
import shutil
from collections.abc import Callable
from dataclasses import replace
from datetime import date
from pathlib import Path
from typing import Any

import pytest
import torch

from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.data.streaming.window_reader import WindowReader
from raylm.errors import CheckpointError, RunDirError
from raylm.runs.attempts import ATTEMPTS_FILE, read_attempts
from raylm.runs.checkpoints.layout import CheckpointMeta
from raylm.runs.checkpoints.state import TensorRange
from raylm.runs.checkpoints.writer import CheckpointWriter
from raylm.runs.storage import keep_history_stored
from raylm.trainer.job import Resources, WorkerJob
from raylm.trainer.supervisor import CheckpointSaved
from raylm.training.attempt import begin_attempt, open_run
from raylm.training.data.datasets import prepare_data
from raylm.training.preflight import check_run
from raylm.training.resolve import ResolvedRun
from raylm.training.supervisor import RunSupervisor
from tests.support.auto import choose_for_cpus
from tests.support.fake_hub import FakeHub
from tests.support.history import connect, write_metrics
from tests.support.settings import PLAIN_FULL
from tests.support.tiny_model import build_tiny_model

Start = Callable[..., WorkerJob]
RESUME = {"training.resume": "auto"}
GRPO = {"objective.name": "grpo", "rollout": {"rewards": "rewards.py:first", "max_tokens": 8}}


def write_rows(file: Path, word: str, count: int = 8) -> None:
    rows = [{"prompt": f"{word} {number}", "completion": "yes"} for number in range(count)]
    file.write_text("\n".join(map(json.dumps, rows)))


def begin(resolved: ResolvedRun) -> WorkerJob:
    with open_run(resolved) as run:
        data = prepare_data(resolved, run.dir.start, run.scratch, run=run.dir)
        return begin_attempt(run, data, choose_for_cpus(run, data), Resources())


@pytest.fixture
def start(tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Start:
    """Starts a run in the folder `run`, and ends it before its workers."""
    monkeypatch.chdir(tmp_path)
    write_rows(tmp_path / "rows.jsonl", "hello")
    write_rows(tmp_path / "other.jsonl", "world")
    (tmp_path / "rewards.py").write_text("def first(completions): ...\ndef second(completions): ...")
    base = {
        **PLAIN_FULL,
        "model.path": str(tiny_model_dir),
        "data.train": "rows.jsonl",
        "data.max_seq_len": 64,
        "run.output": "run",
    }

    def start(*changes: dict[str, Any]) -> WorkerJob:
        config = load_config(TrainConfig, base)
        for overrides in changes:
            config = load_config(TrainConfig, config, overrides)
        return begin(check_run(config))

    return start


def take_step(job: WorkerJob) -> None:
    RunSupervisor(job.run_dir).begin_group(0, job.attempt_number)
    write_metrics(job.run_dir.path, 1, {"train/loss": 1.0})


def save(job: WorkerJob, step: int) -> Path:
    writer = CheckpointWriter(job.run_dir.checkpoints, asynchronous=False)
    meta = CheckpointMeta(step, attempts=job.attempts)
    writer.save({"weight": TensorRange(torch.zeros(1), 0, (1,))}, meta)
    connect(job.run_dir).send(CheckpointSaved(step))
    return job.run_dir.checkpoints / f"step-{step:08d}"


def read_files(folder: Path) -> dict[Path, bytes]:
    files = [file for file in folder.iterdir() if file.is_file() and not file.name.startswith(".")]
    return {file: file.read_bytes() for file in files}


@pytest.mark.integration
@pytest.mark.parametrize(
    ("change", "key"),
    [
        ({"data.train": "other.jsonl"}, "the content of data.train"),
        ({"rollout.rewards": "rewards.py:second"}, "rollout.rewards"),
        ({"rollout.temperature": 0.5}, "rollout.temperature"),
        ({"model.path": "other-model"}, "model.path"),
        ({"data.system": "Be brief."}, "data.system"),
    ],
)
def test_a_run_without_a_checkpoint_refuses_other_settings(
    start: Start, tmp_path: Path, change: dict[str, Any], key: str
) -> None:
    build_tiny_model(tmp_path / "other-model", hidden_size=128)
    job = start(GRPO)
    (job.run_dir.path / "metrics.jsonl").write_text('{"step": 1, "train/loss": 1.0}\n')
    before = read_files(job.run_dir.path)
    with pytest.raises(CheckpointError, match=rf"run: can't be resumed: {key}.*a new output"):
        start(GRPO, RESUME, change)
    assert read_files(job.run_dir.path) == before


@pytest.mark.parametrize("data", [{}, {"data.window_bytes": 2000}])
def test_the_choice_of_auto_is_stored_and_survives_a_resume(start: Start, tmp_path: Path, data: dict[str, Any]) -> None:
    write_rows(tmp_path / "rows.jsonl", "hello", 160)
    job = start(data)
    stored = read_attempts(job.run_dir.path)[-1].load_config()
    assert stored.training.global_batch_size == 2
    assert stored.training.num_epochs == pytest.approx(2.7, abs=0.3 if data else 0), "the first window is a sample"
    save(job, 1)
    resumed = start(data, RESUME, {"cluster.num_workers": 3, "training.micro_batch_tokens": 32})
    assert job.num_steps == resumed.num_steps == round(80 * stored.training.num_epochs)


@pytest.mark.integration
@pytest.mark.parametrize("has_checkpoint", [True, False])
def test_a_resumed_run_does_not_count_its_windows_again(
    start: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_checkpoint: bool
) -> None:
    file = tmp_path / "rows.jsonl"
    write_rows(file, "hello", 160)
    file.write_text(file.read_text().replace('"hello 2"', f'"{"7" * 80}"').replace("hello 150", "8" * 80))
    settings = {"data.window_bytes": 2000, "data.shuffle": False, "training.global_batch_size": 2}
    job = start(settings, {"training.num_epochs": 1})
    if has_checkpoint:
        save(job, 1)
    monkeypatch.setattr(WindowReader, "read_all", lambda *_, **__: pytest.fail("the other windows were read"))
    for epochs in (1, 2):
        assert start(settings, RESUME, {"training.num_epochs": epochs}).num_steps == 79 * epochs
        rejected = (job.run_dir.path / "rejected.jsonl").read_text().splitlines()
        assert [json.loads(line)["line"] for line in rejected] == [3, 151]
        assert json.loads((job.run_dir.path / "data.json").read_text())["used"] == 158


def test_a_run_that_took_no_step_may_continue_with_any_settings(start: Start) -> None:
    """For example after its model did not fit into memory, in a job script that always resumes."""
    start(RESUME)
    job = start(RESUME, {"training.method": "lora"})
    take_step(job)
    with pytest.raises(CheckpointError, match=r'training\.method was "lora" and is now "full"'):
        start(RESUME)


def test_resuming_without_a_checkpoint_warns_only_of_lost_steps(start: Start, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "raylm")
    take_step(start(RESUME))
    start(RESUME)
    assert [record.levelname for record in caplog.records if record.module == "point"] == ["INFO", "WARNING"]


def test_each_attempt_is_recorded_and_its_changes_are_logged(
    start: Start, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    save(start(GRPO, {"data.date": "2026-01-02", "training.max_steps": 5}), 3)
    with (tmp_path / "run" / ATTEMPTS_FILE).open("a") as file:
        file.write('{"number": 1, "first_st')  # the disk was full
    (tmp_path / "rewards.py").write_text("def first(completions): return []")
    with caplog.at_level("INFO", "raylm"):
        job = start(GRPO, RESUME, {"optimizer.learning_rate": 0.5, "training.max_steps": 7})
    first, second = read_attempts(job.run_dir.path)
    assert [(one.number, one.first_step, one.num_steps) for one in (first, second)] == [(0, 0, 5), (1, 3, 7)]
    assert list(second.files) == [str(tmp_path / "rows.jsonl")]
    assert [attempt.num_steps for attempt in job.attempts] == [5, 7]
    assert job.config.data.date == date(2026, 1, 2)
    for change in ("optimizer.learning_rate was", "and is now 0.5", "the code of rollout.rewards has changed"):
        assert change in caplog.text


def test_the_date_stays_also_before_the_first_checkpoint(start: Start) -> None:
    take_step(start({"data.date": "2026-01-02"}))
    assert start(RESUME).config.data.date == date(2026, 1, 2)


@pytest.mark.parametrize(
    "resume", ["auto", pytest.param("other/checkpoints/step-00000002", marks=pytest.mark.integration)]
)
@pytest.mark.parametrize("result", ["export/config.json", "adapter/adapter_config.json", "saved_step.txt"])
def test_results_are_not_replaced_because_the_checkpoints_are_deleted(start: Start, result: str, resume: str) -> None:
    save(start({"run.output": "other"}), 2)
    run = start().run_dir
    (run.path / result).parent.mkdir(exist_ok=True)
    (run.path / result).write_text("500")
    before = read_files(run.path)
    with pytest.raises(RunDirError, match=r"but no checkpoint to continue from.*overwrite=true resume=null"):
        start({"training.resume": resume})
    assert read_files(run.path) == before
    start({"training.resume": resume}, {"run.overwrite": True, "training.resume": None})
    assert not (run.path / result).exists()


@pytest.mark.integration
@pytest.mark.parametrize("changes", [{}, RESUME])
def test_results_in_object_storage_are_not_replaced_either(
    start: Start, bucket: Any, changes: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HF_HOME", str(tmp_path))
    bucket.put_object(Key="runs/run/.raylm-run", Body=b"")
    bucket.put_object(Key="runs/run/export/config.json", Body=b"{}")
    with pytest.raises(RunDirError, match=r"s3://data/runs/run: .*overwrite=true"):
        start({"run.storage_path": "s3://data/runs"}, changes)


def test_a_run_from_the_checkpoint_of_another_returns_there_until_it_has_its_own(start: Start) -> None:
    origin = save(start({"run.output": "other"}), 2)
    take_step(start({"training.resume": "other/checkpoints/step-00000002"}))
    job = start(RESUME)
    assert job.start_from == origin
    assert [attempt.first_step for attempt in job.attempts] == [0, 2]
    with pytest.raises(RunDirError, match=f"contains a run that started from {origin}"):
        start({"training.resume": str(shutil.copytree(origin, origin.with_name("step-00000003")))})


@pytest.mark.integration
@pytest.mark.parametrize("data", [{}, {"data.window_bytes": 256, "training.max_steps": 2}])
def test_the_digest_of_a_pattern_depends_on_the_content_of_its_files(
    start: Start, tmp_path: Path, data: dict[str, Any]
) -> None:
    def digests() -> list[str]:
        job = start({"data.train": ["parts/*.jsonl", "rows.jsonl"], "run.overwrite": True}, data)
        return [dataset.digest for dataset in job.attempts[-1].datasets]

    (tmp_path / "parts").mkdir()
    write_rows(tmp_path / "parts/a.jsonl", "one")
    before = digests()
    write_rows(tmp_path / "parts/a.jsonl", "one")
    assert digests() == before
    write_rows(tmp_path / "parts/a.jsonl", "two")
    assert [new == old for new, old in zip(digests(), before, strict=True)] == [False, True]


WINDOWS = {"data.piece_bytes": 1000, "data.window_bytes": 1000, "training.max_steps": 9}


@pytest.mark.usefixtures("ray_cluster")
@pytest.mark.parametrize("settings", [WINDOWS, {"data.piece_bytes": 4000}], ids=["windows", "one window"])
def test_a_changed_row_stops_a_resume_and_is_named_by_its_piece(
    start: Start, tmp_path: Path, settings: dict[str, Any]
) -> None:
    file = tmp_path / "rows.jsonl"
    write_rows(file, "hello", count=80)
    original = file.read_text()
    job = start(settings)
    save(job, 2)
    before = read_files(job.run_dir.path)
    for number in (0, 33, 79):
        status = file.stat()
        file.write_text(original.replace(f'"hello {number}"', f'"hallo {number}"'))
        os.utime(file, ns=(status.st_atime_ns, status.st_mtime_ns))
        with pytest.raises(CheckpointError, match=r"the content of data\.train") as caught:
            start(settings, RESUME)
        lines = re.search(r"The first change is in \S+rows\.jsonl:(\d+)-(\d+)\.", str(caught.value))
        assert lines, caught.value
        assert int(lines[1]) <= number + 1 <= int(lines[2])
    assert read_files(job.run_dir.path) == before
    (tmp_path / "moved").mkdir()
    (tmp_path / "moved/rows.jsonl").write_text(original)
    assert start(settings, RESUME, {"data.train": "moved/rows.jsonl", "data.cache": False}).start_from


@pytest.mark.usefixtures("ray_cluster")
def test_records_of_windows_are_kept_only_for_the_same_data(start: Start, tmp_path: Path) -> None:
    write_rows(tmp_path / "rows.jsonl", "hello", count=80)
    write_rows(tmp_path / "other.jsonl", "world", count=80)
    origin = {"training.resume": str(save(start(WINDOWS, {"run.output": "other"}), 2))}
    record = start(WINDOWS, {"data.train": "other.jsonl"}).run_dir.windows / "000001.sha256"
    record.touch()  # the feeder writes it while the model loads
    start(WINDOWS, origin)
    assert not record.exists()
    record.touch()
    start(WINDOWS, origin, {"optimizer.learning_rate": 0.5, "training.max_steps": 20})
    assert record.exists()


@pytest.mark.integration
def test_a_changed_piece_is_named_on_another_machine(
    start: Start, bucket: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = {"run.storage_path": "s3://data/runs"}
    monkeypatch.setenv("HF_HOME", str(tmp_path / "first"))
    job = start(settings)
    with keep_history_stored(job.run_dir):
        save(job, 2)
    monkeypatch.setenv("HF_HOME", str(tmp_path / "second"))
    write_rows(tmp_path / "rows.jsonl", "hallo")
    with pytest.raises(CheckpointError, match=r"The first change is in \S+rows\.jsonl:1-8"):
        start(settings, RESUME)


def test_a_file_that_appears_during_the_start_is_not_read(start: Start, tiny_model_dir: Path, tmp_path: Path) -> None:
    settings = {"model.path": str(tiny_model_dir), "data.train": "*.jsonl", "data.max_seq_len": 64}
    resolved = check_run(load_config(TrainConfig, settings))
    write_rows(tmp_path / "a.jsonl", "late")
    job = begin(resolved)
    assert json.loads((job.run_dir.path / "data.json").read_text())["used"] == 16
    assert [Path(path).name for path in read_attempts(job.run_dir.path)[0].files] == ["other.jsonl", "rows.jsonl"]


@pytest.mark.integration
def test_a_resumed_run_keeps_its_hub_dataset_s_commit(start: Start, hub: FakeHub, tmp_path: Path) -> None:
    first = hub.commit({"train.jsonl": (tmp_path / "rows.jsonl").read_bytes()})
    settings = {"data.train": "hf://org/rows"}
    save(start(settings), 1)
    second = hub.commit({"train.jsonl": (tmp_path / "other.jsonl").read_bytes()})
    assert start(settings, {"training.resume": "auto"}).config.data.train[0].revision == first
    assert start(settings, {"run.output": "new"}).config.data.train[0].revision == second


@pytest.mark.integration
def test_a_hub_dataset_works_offline_after_one_run(
    start: Start, hub: FakeHub, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    commit = hub.commit({"train.jsonl": (tmp_path / "rows.jsonl").read_bytes()})
    settings = {"data.train": "hf://org/rows", "data.cache": False}
    save(start(settings), 1)
    hub.requests.clear()
    start(settings, {"training.resume": "auto"})
    assert not hub.requests, "an outage can't stop a resume"
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    for change in ({"training.resume": "auto"}, {"run.output": "new"}):
        assert start(settings, change).config.data.train[0].revision == commit


@pytest.mark.parametrize("num_workers", [3, (2, 4)])
def test_workers_get_the_layout_but_the_runs_file_keeps_auto(
    start: Start, tiny_model_dir: Path, num_workers: int | tuple[int, int]
) -> None:
    settings = [f"model={tiny_model_dir}", "data=rows.jsonl", "output=run", "method=full", "max_time_s=60"]
    resolved = check_run(load_config(TrainConfig, None, [*settings, "global_batch_size=3", "num_epochs=2"]))
    with open_run(resolved, start_time=1000.0) as run:
        data = prepare_data(resolved, run.dir.start, run.scratch, run=run.dir)
        layout = {"num_workers": num_workers, "strategy": "fsdp", "micro_batch_tokens": 96, "engine_gpu_share": 0.5}
        job = begin_attempt(
            run, data, replace(choose_for_cpus(run, data), **layout), Resources((2, 4), cpus_per_worker=5)
        )
    assert job.resources == Resources(num_workers, cpus_per_worker=5, engine_gpu_share=0.5)
    assert (job.config.strategy, job.config.training.micro_batch_tokens) == ("fsdp", 96)
    assert (job.num_steps, job.steps_per_epoch, job.deadline) == (6, (3, 3), 1060.0)
    stored = load_config(TrainConfig, job.run_dir.path / "config.yaml")
    assert (stored.training.strategy, stored.cluster.num_workers, stored.optimizer.learning_rate) == ("auto",) * 3


def test_a_preference_run_stores_its_reference_in_its_folder(start: Start) -> None:
    Path("rows.jsonl").write_text(json.dumps({"prompt": "Pick a color", "chosen": "red", "rejected": "no"}))
    job = start({"objective.name": "dpo"})
    job.reference_caches[0].write("rows", b"values")
    assert list(job.run_dir.reference.iterdir())

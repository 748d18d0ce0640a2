"""Reports of a running trial, without Ray: each is a checkpoint with its metric."""

import json
import threading
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import asdict
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.data.batching.sampler import PackingOptions, plan_run
from raylm.errors import TrainingError
from raylm.runs.checkpoints.layout import CheckpointMeta, format_checkpoint_name
from raylm.runs.control import PAUSE_FILE
from raylm.runs.run_dir import RunDir
from raylm.training.job import Resources, WorkerResult
from raylm.tuning.controller import TrialPlan
from raylm.tuning.journal import TrialReport
from raylm.tuning.trainable import RunningTrial


@pytest.fixture
def start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., RunningTrial]:
    """Starts a trial of 9 steps with 10 tokens each. train: runs in place of the training."""

    def begin(train: Callable[[], None], *, interval: int | None = 3, mode: str = "min") -> RunningTrial:
        settings = {"model.path": "m", "data.train": "d", "run.dir": str(tmp_path / "run"), "checkpoint.mode": mode}
        resolved: Any = SimpleNamespace(config=load_config(TrainConfig, settings))
        lengths = np.full(9, 10)
        order = plan_run(lengths, PackingOptions(10, False, False, 0), num_epochs=1, global_batch_size=1)
        data = SimpleNamespace(order=order, table=SimpleNamespace(lengths=lengths))
        job = SimpleNamespace(run=RunDir(tmp_path / "run"), num_steps=9)
        job.run.path.mkdir(exist_ok=True)
        monkeypatch.setattr("raylm.tuning.trainable.begin_trial", lambda *_: nullcontext((job, data)))
        monkeypatch.setattr("raylm.tuning.trainable.train_trial", lambda *_: train() or WorkerResult(9, None))
        return RunningTrial(TrialPlan(0, resolved, "eval/loss", interval, 0, Resources(1, 1, False)), {})

    return begin


def save(run: Path, step: int, score: float | None) -> None:
    hidden = run / "new"
    folder = run / "checkpoints" / format_checkpoint_name(step)
    hidden.mkdir()
    (hidden / "checkpoint.json").write_text(json.dumps(asdict(CheckpointMeta(step, score=score))))
    folder.parent.mkdir(exist_ok=True)
    hidden.rename(folder)


def test_a_training_pauses_after_each_report(start: Any, tmp_path: Path) -> None:
    may_continue = threading.Event()

    def train() -> None:
        save(tmp_path / "run", 3, 2.0)
        may_continue.wait(30)
        save(tmp_path / "run", 6, None)  # before a preemption, without an evaluation
        save(tmp_path / "run", 9, 1.0)

    trial = start(train)
    assert trial.wait_for_report() == (TrialReport(3, 2.0, 9, 30), False)
    assert (tmp_path / "run" / PAUSE_FILE).read_text() == "3"
    may_continue.set()
    assert trial.wait_for_report() == (TrialReport(9, 1.0, 9, 90), True)
    assert (tmp_path / "run" / PAUSE_FILE).read_text() in ("6", "9")


def test_a_trial_without_intervals_has_one_report(start: Any, tmp_path: Path) -> None:
    """Accuracies are stored with the opposite sign, because the best checkpoint has the lowest score."""
    trial = start(lambda: save(tmp_path / "run", 9, -0.75), interval=None, mode="max")
    assert trial.wait_for_report() == (TrialReport(9, 0.75, 9, 90), True)


def test_a_training_that_stops_between_reports_has_no_new_one(start: Any, tmp_path: Path) -> None:
    assert start(lambda: save(tmp_path / "run", 2, None)).wait_for_report() == (None, True)


def test_errors_and_infinite_metrics_fail_the_trial(start: Any, tmp_path: Path) -> None:
    def fail() -> None:
        raise MemoryError("no memory")

    with pytest.raises(MemoryError, match="no memory"):
        start(fail).wait_for_report()
    with pytest.raises(TrainingError, match="step 9: eval/loss is nan"):
        start(lambda: save(tmp_path / "run", 9, float("nan"))).wait_for_report()

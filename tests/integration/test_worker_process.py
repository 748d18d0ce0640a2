"""`raylm.train` with one worker: it is another process, which shares nothing with the caller but its messages."""

import logging
import os
import random
import time
import warnings
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

import raylm
from raylm.runs.metrics import read_events
from raylm.training.callbacks import Callback, Run, StepResult
from tests.conftest import PAIRS
from tests.training.support import make_config

pytestmark = pytest.mark.usefixtures("ray_cluster")


class Talkative(Callback):
    def __init__(self) -> None:
        self.steps: list[int] = []

    def after_step(self, run: Run, result: StepResult) -> None:
        self.steps.append(run.step)
        run.log({"my/process": os.getpid()})
        logging.getLogger("my.callback").warning("a warning of all ranks")
        if run.strategy.rank == run.strategy.world_size - 1:
            warnings.warn("a warning of the last rank", stacklevel=1)


class HangsOnce(Callback):
    def before_step(self, run: Run) -> None:
        if run.step == 1 and not run.job.run.stuck.exists():
            time.sleep(600)


def random_states() -> list[Any]:
    return [random.getstate()[1][:4], np.random.get_state()[1][:4].tolist(), torch.initial_seed()]


@pytest.mark.slow
@pytest.mark.parametrize("num_workers", [1, 2])
def test_a_run_changes_nothing_of_the_caller_and_reports_its_warnings(
    tiny_model_dir: Path, write_dataset: Any, tmp_path: Path, caplog: pytest.LogCaptureFixture, num_workers: int
) -> None:
    """The check of `optimizer.learning_rates` and the export initialize adapters in this process."""
    settings = ["training.max_steps=1", "training.method=lora", "optimizer.learning_rates={layers.1: 0.1}"]
    settings += [f"data.train={write_dataset(PAIRS)}", f"cluster.num_workers={num_workers}"]
    torch.manual_seed(1234)
    before = random_states()
    callback = Talkative()
    with caplog.at_level("INFO", "raylm"):
        result = raylm.train(make_config(tiny_model_dir, tmp_path / "run", *settings), callbacks=[callback])
    raylm.export(result.run_dir)
    assert random_states() == before
    assert callback.steps == []
    assert result.metrics["my/process"] != os.getpid()
    recorded = [event["warning"] for event in read_events(tmp_path / "run") if "warning" in event]
    last = "UserWarning: a warning of the last rank"
    assert sorted(recorded) == [last, *["a warning of all ranks"] * num_workers]
    assert caplog.text.count("a warning of all ranks") == 1
    assert f"{'rank 1: ' if num_workers == 2 else ' '}{last}" in caplog.text
    assert "parameters are trained" in caplog.text


@pytest.mark.slow
def test_a_single_worker_that_hangs_is_restarted(tiny_model_dir: Path, write_dataset: Any, tmp_path: Path) -> None:
    settings = [f"data.train={write_dataset(PAIRS)}", "training.max_steps=2", "cluster.stuck_timeout_s=10"]
    assert raylm.train(make_config(tiny_model_dir, tmp_path / "run", *settings), callbacks=[HangsOnce()]).steps == 2
    assert "rank 0 (process" in (tmp_path / "run/stuck.txt").read_text()

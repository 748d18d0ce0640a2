"""The workers of `raylm.train` are separate processes that share nothing with the caller but their messages."""

import logging
import os
import random
import warnings
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

import raylm
from raylm.runs.events import read_events
from raylm.training.callbacks import Callback, Run, StepResult
from tests.support.conversations import PAIRS
from tests.support.notebook import run_cells
from tests.trainer.support import make_config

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


def random_states() -> list[Any]:
    return [random.getstate()[1][:4], np.random.get_state()[1][:4].tolist(), torch.initial_seed()]


@pytest.mark.slow
def test_a_run_changes_nothing_of_the_caller_and_reports_its_warnings(
    tiny_model_dir: Path, write_dataset: Any, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The check of `optimizer.learning_rates` and the export initialize adapters in this process."""
    settings = ["training.max_steps=1", "training.method=lora", "optimizer.learning_rates={layers.1: 0.1}"]
    settings += [f"data.train={write_dataset(PAIRS)}", "cluster.num_workers=2"]
    torch.manual_seed(1234)
    before = random_states()
    callback = Talkative()
    notebook = run_cells("def loss(log_probs):\n    return log_probs - log_probs.detach() + 7")
    objects = {"objective.function": notebook["loss"]}
    with caplog.at_level("INFO", "raylm"):
        result = raylm.train(make_config(tiny_model_dir, tmp_path / "run", *settings), objects, callbacks=[callback])
    raylm.export(result.run_dir)
    assert random_states() == before
    assert callback.steps == []
    assert result.metrics["train/loss"] == pytest.approx(7)
    assert result.metrics["my/process"] != os.getpid()
    recorded = [event["warning"] for event in read_events(tmp_path / "run") if "warning" in event]
    last = "UserWarning: a warning of the last rank"
    assert sorted(recorded) == [last, *["a warning of all ranks"] * 2]
    assert caplog.text.count("a warning of all ranks") == 1
    assert f"rank 1: {last}" in caplog.text
    assert "2 on CPU" in caplog.text
    assert "parameters are trained" not in caplog.text

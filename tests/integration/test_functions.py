"""Functions of a notebook: they train and resume, and no file contains them."""

import json
import os
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import raylm
from raylm.config.rollout import RolloutConfig
from raylm.errors import CheckpointError, ConfigError
from raylm.rollouts.groups import RolloutGroup
from raylm.rollouts.rewards import CombinedRewards
from raylm.runs.attempts import read_attempts
from tests.support import in_process
from tests.support.conversations import PAIRS
from tests.support.notebook import find_files_with, run_cells
from tests.support.settings import PLAIN_FULL

pytestmark = [pytest.mark.usefixtures("ray_cluster"), pytest.mark.slow]

MARKER = "only in the pickle"
CELL = f"""
import os
from raylm.training.callbacks import Callback

LOSS = 7.0

def loss(log_probs, marker={MARKER!r}):
    return log_probs - log_probs.detach() + LOSS

class LogProcess(Callback):
    def after_step(self, run, result):
        run.log({{"my/process": os.getpid()}})
"""


@pytest.fixture
def settings(tiny_model_dir: Path, write_dataset: Any) -> dict[str, Any]:
    training = {"max_steps": 1, "global_batch_size": 2, "precision": "fp32"}
    data = {"train": Path(write_dataset(PAIRS)), "max_seq_len": 64}
    return {**PLAIN_FULL, "model.path": tiny_model_dir, "data": data, "training": training, "metrics.report_to": []}


def test_a_run_resumes_only_with_its_function_and_notices_a_change(
    settings: dict[str, Any], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    run = tmp_path / "run"
    notebook = run_cells(CELL)
    objects = {"objective.function": notebook["loss"], "training.callbacks": [notebook["LogProcess"]]}
    result = in_process.train(settings, {"run.output": run, **objects})
    assert result.metrics["train/loss"] == pytest.approx(7)
    assert "my/process" in result.metrics
    assert "were Python objects" in (run / "export/README.md").read_text()
    assert raylm.export(run).step == 1
    assert raylm.explain(run, step=1)
    longer = {"training.resume": "auto", "training.max_steps": 2}
    with pytest.raises(ConfigError, match="was a Python object"):
        raylm.train(run / "config.yaml", longer)
    longer["training.callbacks"] = [run_cells(CELL)["LogProcess"]]
    with pytest.raises(CheckpointError, match=r'objective\.function was "python:__main__\.loss"'):
        raylm.train(run / "config.yaml", {**longer, "objective.function": lambda log_probs: -log_probs})
    with caplog.at_level("INFO", "raylm"):
        result = in_process.train(
            run / "config.yaml", {**longer, "objective.function": run_cells(CELL, "LOSS = 8.0")["loss"]}
        )
    assert result.metrics["train/loss"] == pytest.approx(8)
    assert "the code of objective.function has changed" in caplog.text
    assert "the code of training.callbacks" not in caplog.text
    assert [attempt.first_step for attempt in read_attempts(run)] == [0, 1]
    assert find_files_with(run, MARKER) == []


def test_rewards_of_a_notebook_run_in_actors() -> None:
    cell = "import functools, os\nlength = functools.cache(lambda text: len(text))"
    rewards = "rewards = [lambda completions: map(length, completions), lambda completions: [os.getpid()]]"
    group = RolloutGroup(json.dumps({"prompt": "hello", "columns": {}}), ["four"])
    with closing(CombinedRewards(RolloutConfig(rewards=run_cells(cell, rewards)["rewards"]))) as scorer:
        ((scored,),) = scorer.score([group])
    length, process = scored.by_source
    assert length == 4
    assert 0 < process != os.getpid()

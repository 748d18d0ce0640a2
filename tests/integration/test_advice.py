"""Errors that stop a started run say how to continue. Each test follows this advice to the end of the run.

Those of rewards and agents are in tests/rollouts/test_collector.py and test_online.py.
"""

import errno
import os
import re
import shutil
import signal
from pathlib import Path
from typing import Any

import pytest
import torch

import raylm
from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.errors import CheckpointError, RaylmError, RunDirError, TrainingError
from raylm.runs.metrics import read_metrics
from raylm.training.callbacks import Callback, Run, StepResult
from tests.support.conversations import PAIRS
from tests.support.in_process import train
from tests.trainer.support import make_config

pytestmark = pytest.mark.usefixtures("ray_cluster")

NUM_STEPS = 6


class Fails(Callback):
    def __init__(self, step: int, error: Exception) -> None:
        self._step = step
        self._error = error

    def after_step(self, run: Run, result: StepResult) -> None:
        if run.step == self._step:
            raise self._error


class Dies(Callback):
    def after_step(self, run: Run, result: StepResult) -> None:
        if run.step == 3:
            os.kill(os.getpid(), signal.SIGKILL)


@pytest.fixture
def config(tiny_model_dir: Path, write_dataset: Any, tmp_path: Path) -> TrainConfig:
    settings = [f"data.train={write_dataset(PAIRS)}", f"training.max_steps={NUM_STEPS}", "metrics.report_to=[]"]
    settings += ["training.global_batch_size=4", "checkpoint.interval_steps=2", "checkpoint.asynchronous=false"]
    return make_config(tiny_model_dir, tmp_path / "run", *settings)


def follow(error: RaylmError, config: TrainConfig, *changes: str) -> None:
    """Starts the run again with `changes`, and with the settings of `training.resume` and `run.overwrite` that the
    error names. Checks that it has all steps afterwards."""
    named = re.findall(r"\b(?:resume|overwrite)=\w+", error.remedy)
    assert named
    result = train(config, [*named, *changes])
    assert (result.steps, result.stopped) == (NUM_STEPS, None)
    steps = [line["step"] for line in read_metrics(Path(result.run_dir)) if "train/loss" in line]
    assert steps == list(range(1, NUM_STEPS + 1))


@pytest.mark.parametrize("interval", [1, 500])
def test_a_run_that_has_diverged(config: TrainConfig, interval: int) -> None:
    """With a checkpoint after each step, the newest one has the weights that give no finite loss."""
    diverging = ["optimizer.learning_rate=1e30", f"checkpoint.interval_steps={interval}"]
    with pytest.raises(TrainingError, match=r"the gradient norm is nan.*Lower learning_rate") as caught:
        train(config, diverging)
    if interval == 1:
        with pytest.raises(TrainingError, match="already has these weights") as caught:
            train(config, ["training.resume=auto"])
    follow(caught.value, config)


def test_a_run_that_starts_from_the_diverged_checkpoint_of_another(config: TrainConfig, tmp_path: Path) -> None:
    """The checkpoint is not this run's, so the advice must not be to delete it."""
    with pytest.raises(TrainingError):
        train(config, ["optimizer.learning_rate=1e30", "checkpoint.interval_steps=1"])
    branch = [f"training.resume={tmp_path}/run/checkpoints/step-00000001", f"output={tmp_path}/branch"]
    with pytest.raises(TrainingError, match=r"start in a new output, from an older checkpoint .* or the base model"):
        train(config, branch)
    assert train(config, [f"output={tmp_path}/new"]).steps == NUM_STEPS


@pytest.mark.parametrize("step", [1, 3])
def test_a_full_disk(config: TrainConfig, step: int) -> None:
    with pytest.raises(RunDirError, match="Free up disk space") as caught:
        train(config, callbacks=[Fails(step, OSError(errno.ENOSPC, os.strerror(errno.ENOSPC)))])
    follow(caught.value, config)


def test_advice_names_the_folder_that_raylm_chose(config: TrainConfig, tmp_path: Path) -> None:
    """The second run gets a numbered folder, which `resume=auto` alone wouldn't select."""
    config = config.replace({"run.output": "auto", "run.storage_path": str(tmp_path)})
    train(config, ["max_steps=1"])
    with pytest.raises(RunDirError) as caught:
        train(config, callbacks=[Fails(3, OSError(errno.ENOSPC, os.strerror(errno.ENOSPC)))])
    (output,) = re.findall(r"output=\S+-2\b", caught.value.remedy)
    follow(caught.value, config, output)


def test_a_checkpoint_that_cannot_be_written(config: TrainConfig, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: Any, **options: bool) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with monkeypatch.context() as patch:
        patch.setattr("raylm.runs.checkpoints.shard.serialize_shard", fail)
        with pytest.raises(CheckpointError, match="cannot be written") as caught:
            train(config)
    follow(caught.value, config)


@pytest.mark.parametrize("keep_last", [1, 2])
def test_a_damaged_checkpoint(config: TrainConfig, keep_last: int) -> None:
    """If it was the only one, the next error says how to start again."""
    with pytest.raises(ZeroDivisionError):
        train(config, [f"checkpoint.keep_last={keep_last}"], callbacks=[Fails(5, ZeroDivisionError())])
    (file,) = Path(config.run.output).glob("checkpoints/step-00000004/*.safetensors")
    file.write_bytes(file.read_bytes()[:-1] + b"?")
    with pytest.raises(RaylmError, match=r"is damaged.*Delete the folder") as caught:
        train(config, ["training.resume=auto"])
    shutil.rmtree(caught.value.where)
    if keep_last == 1:
        with pytest.raises(RunDirError, match="has trained to at least step 4, but no checkpoint") as caught:
            train(config, ["training.resume=auto"])
    follow(caught.value, config)


@pytest.mark.parametrize("step", [1, 3])
def test_too_little_memory(config: TrainConfig, step: int) -> None:
    """The run continues with the settings that the error names."""
    config = load_config(TrainConfig, config, {"micro_batch_tokens": 128, "gradient_checkpointing": False})
    with pytest.raises(TrainingError, match="memory") as caught:
        train(config, callbacks=[Fails(step, torch.OutOfMemoryError("CUDA out of memory."))])
    changes = re.findall(r"\b(?!output=)\w+=\w+", caught.value.remedy)
    assert "gradient_checkpointing=true" in changes
    follow(caught.value, config, *changes)


def test_a_time_limit(config: TrainConfig) -> None:
    result = train(config, ["training.max_time_s=0.001"])
    assert result.stopped == "training.max_time_s is over"
    assert f'output="{result.run_dir}", resume="auto"' in " ".join(str(result).split())
    stored = Path(result.run_dir, "config.yaml")
    assert result.summarize(for_shell=True).endswith(f"to continue     raylm train {stored} resume=auto")
    assert train(stored, ["training.resume=auto"]).steps > result.steps


@pytest.mark.slow
def test_workers_that_were_lost_too_often(config: TrainConfig) -> None:
    """The first failure comes before any checkpoint, so it doesn't count against the crash that keeps recurring."""
    lost = Path(config.run.output).with_name("lost")

    class DiesEarlyOnce(Callback):
        def after_step(self, run: Run, result: StepResult) -> None:
            if run.step == 1 and not lost.exists():
                lost.touch()
                os.kill(os.getpid(), signal.SIGKILL)

    with pytest.raises(TrainingError, match=r"more often than cluster\.max_failures allows") as caught:
        raylm.train(config, ["cluster.max_failures=1"], callbacks=[DiesEarlyOnce(), Dies()])
    assert [folder.name.split("-")[1] for folder in sorted(Path(config.run.output, "rows").iterdir())] == [
        "0",
        "0",
        "2",
    ]
    follow(caught.value, config)

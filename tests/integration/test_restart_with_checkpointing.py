"""If the planner chooses to store activations and a GPU runs out of memory, the run restarts once, recomputing all.

The planner only does that on GPUs, so these tests add the choice to a CPU's layout, and a callback raises CUDA's error.
"""

import gc
import weakref
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch

import raylm
from raylm.config.train import TrainConfig
from raylm.errors import HostMemoryError, OutOfMemoryError
from raylm.models.structure import get_decoder_blocks
from raylm.runs.events import Phase, read_events
from raylm.runs.metrics import read_metrics
from raylm.runs.run_dir import RunDir
from raylm.trainer.job import Resources
from raylm.training.callbacks import Callback, Run, StepResult
from raylm.training.planning import layout
from raylm.training.planning.hardware import Machines
from raylm.tuning.datasets import SweepData
from raylm.tuning.trainable import RunningTrial
from raylm.tuning.trials import Trial, write_trial
from tests.support.conversations import PAIRS, WriteDataset
from tests.support.in_process import train
from tests.trainer.support import make_config
from tests.tuning.support import load_sweep

pytestmark = pytest.mark.integration

NUM_STEPS = 5
RUNS_OUT_AFTER_A_REPORT = """
import torch
import raylm

class RunsOut(raylm.Callback):
    def after_step(self, run, result):
        if run.step == 3 and not run.strategy.module.model.is_gradient_checkpointing:
            raise torch.OutOfMemoryError("CUDA out of memory.")
"""


class RunsOut(Callback):
    def __init__(self, step: int, *, always: bool = False, message: str = "CUDA out of memory.") -> None:
        self._step = step
        self._always = always
        self._message = message

    def after_step(self, run: Run, result: StepResult) -> None:
        recomputes = all(block.gradient_checkpointing for block in get_decoder_blocks(run.model))
        if run.step == self._step and (self._always or not recomputes):
            raise torch.OutOfMemoryError(self._message)


@pytest.fixture(autouse=True)
def has_ample_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    plan_layout = layout.plan_layout

    def store_if_auto(config: TrainConfig, *arguments: Any, **options: Any) -> Any:
        is_auto = config.training.gradient_checkpointing == "auto"
        return replace(plan_layout(config, *arguments, **options), lighter_checkpointing=False if is_auto else None)

    monkeypatch.setattr(layout, "plan_layout", store_if_auto)


@pytest.fixture
def config(tiny_model_dir: Path, write_dataset: WriteDataset, tmp_path: Path) -> TrainConfig:
    settings = [f"data.train={write_dataset(PAIRS)}", f"training.max_steps={NUM_STEPS}", "metrics.report_to=[]"]
    settings += ["training.global_batch_size=4", "checkpoint.interval_steps=2", "checkpoint.asynchronous=false"]
    return make_config(tiny_model_dir, tmp_path / "run", *settings)


def read_losses(folder: Path) -> list[float]:
    return [line["train/loss"] for line in read_metrics(folder) if "train/loss" in line]


def count_restarts(folder: Path) -> int:
    phases = [event["phase"] for event in read_events(folder) if event["kind"] == "PhaseStart"]
    return phases.count(Phase.RESTARTING_WORKERS)


def list_start_steps(folder: Path) -> list[int]:
    return [int(group.name.split("-")[1]) for group in sorted(RunDir(folder).rows.iterdir())]


@pytest.mark.parametrize(("step", "restart_step"), [(1, 0), (3, 2)])
def test_it_continues_from_its_checkpoint_with_the_same_losses(
    config: TrainConfig, tmp_path: Path, step: int, restart_step: int
) -> None:
    train(config, [f"output={tmp_path / 'plain'}"])
    result = train(config, callbacks=[RunsOut(step)])
    folder = tmp_path / "run"
    assert (result.steps, list_start_steps(folder)) == (NUM_STEPS, [0, restart_step])
    assert read_losses(folder) == pytest.approx(read_losses(tmp_path / "plain"), rel=1e-5)
    assert not RunDir(folder).failure.exists()
    assert "gradient_checkpointing: auto" in (folder / "config.yaml").read_text()


def test_every_second_block_falls_back_too(config: TrainConfig, monkeypatch: pytest.MonkeyPatch) -> None:
    plan_layout = layout.plan_layout
    monkeypatch.setattr(
        layout, "plan_layout", lambda *args, **options: replace(plan_layout(*args, **options), lighter_checkpointing=2)
    )
    assert train(config, callbacks=[RunsOut(3)]).steps == NUM_STEPS
    assert list_start_steps(Path(config.run.output)) == [0, 2]


def test_the_first_model_is_freed_before_the_restart(config: TrainConfig) -> None:
    models: list[weakref.ref[torch.nn.Module]] = []
    num_alive = []

    class Counts(Callback):
        def start(self, run: Run) -> None:
            models.append(weakref.ref(run.strategy.module))
            num_alive.append(sum(model() is not None for model in models))

    gc.disable()
    try:
        train(config, callbacks=[Counts(), RunsOut(1)])
    finally:
        gc.enable()
    assert num_alive == [1, 1]


def test_a_trial_restarts_and_reports_each_step_once(config: TrainConfig, tmp_path: Path) -> None:
    callback = tmp_path / "runs_out.py"
    callback.write_text(RUNS_OUT_AFTER_A_REPORT)
    base = config.model_dump(mode="json", exclude_unset=True, exclude={"run", "export", "checkpoint"})
    sweep = {
        "base": base,
        "output": str(tmp_path / "sweep"),
        "space": {"optimizer.weight_decay": [0.0]},
        "search": "grid",
    }
    changes = {"data.eval_ratio": 0.2, "training.eval_interval_steps": 2, "training.callbacks": [f"{callback}:RunsOut"]}
    configs = load_sweep(sweep, {f"base.{key}": value for key, value in changes.items()})
    trial = Trial(0, {})
    write_trial(configs.dir.path, trial)
    machines = Machines(host_bytes=2**34, use_gpu=False)
    running = RunningTrial(trial, configs, SweepData(configs.check(), tmp_path), Resources(threads=1), machines)
    try:
        while running.advance():
            pass
    finally:
        running.close()
    assert count_restarts(configs.trial_dir(0)) == 1
    assert (trial.state, [report.step for report in trial.reports]) == ("finished", [2, 4, 5])


@pytest.mark.usefixtures("ray_cluster")
def test_ray_train_restarts_too(config: TrainConfig, tmp_path: Path) -> None:
    assert raylm.train(config, callbacks=[RunsOut(3)]).steps == NUM_STEPS
    assert list_start_steps(tmp_path / "run") == [0, 2]


@pytest.mark.parametrize(
    ("settings", "callback", "error_class", "num_restarts"),
    [
        ([], RunsOut(1, always=True), OutOfMemoryError, 1),
        (["gradient_checkpointing=false"], RunsOut(1), OutOfMemoryError, 0),
        ([], RunsOut(1, message="DefaultCPUAllocator: can't allocate memory"), HostMemoryError, 0),
    ],
    ids=["twice", "the user's choice", "host memory"],
)
def test_other_shortages_end_the_run(
    config: TrainConfig,
    tmp_path: Path,
    settings: list[str],
    callback: RunsOut,
    error_class: type[Exception],
    num_restarts: int,
) -> None:
    with pytest.raises(error_class):
        train(config, settings, callbacks=[callback])
    assert count_restarts(tmp_path / "run") == num_restarts
    assert RunDir(tmp_path / "run").failure.exists()

"""Helpers for sweep tests: a tiny real sweep, and searches whose trials only compute a number."""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import torch
from ray.tune.experiment import Trial as TuneTrial

from raylm.config.load import load_config
from raylm.config.sweep import SweepConfig
from raylm.runs.checkpoints.layout import CheckpointMeta
from raylm.runs.checkpoints.state import TensorRange
from raylm.runs.checkpoints.writer import CheckpointWriter
from raylm.runs.metrics import read_metrics
from raylm.trainer.supervisor import TrialReport
from raylm.tuning.ray_tune import ResumingSearcher
from raylm.tuning.recorder import TrialRecorder
from raylm.tuning.space import Settings
from raylm.tuning.sweep_dir import SweepDir
from raylm.tuning.trial_configs import TrialConfigs
from raylm.tuning.trials import Trial, write_trial

RATE = "optimizer.learning_rate"
SIGNS = {"min": 1, "max": -1}
"""What a loss is multiplied by, so that the same trial and step win in either mode."""
SWEEP = {
    "base": {
        "training.method": "full",
        "model": {"path": "m"},
        "data": {"train": "d", "eval": "e"},
        "training.eval_interval_steps": 1,
    },
    "space": {RATE: {"loguniform": [1e-5, 1e-1]}},
    "budget": {"trials": 30},
}


def make_trial_configs(folder: Path, **overrides: object) -> TrialConfigs:
    """Returns a sweep that minimizes eval/loss, without a model or data."""
    return TrialConfigs(load_config(SweepConfig, SWEEP, overrides), SweepDir(folder))


def load_sweep(sweep: dict[str, Any], overrides: dict[str, object] | None = None) -> TrialConfigs:
    """Loads the `sweep` fixture, with overrides as `raylm.sweep` takes them."""
    config = load_config(SweepConfig, sweep, overrides or {})
    return TrialConfigs(config, SweepDir(Path(config.output)))


def make_recorder(
    configs: TrialConfigs, fingerprint: dict[str, str] | None = None, *, retry_failed: bool = False
) -> TrialRecorder:
    return TrialRecorder(configs, configs.merge({}).cluster, fingerprint or {}, retry_failed=retry_failed)


def make_reports(losses: Sequence[float], mode: str = "min") -> list[TrialReport]:
    """Returns a report for each step of a four-step trial with 8 tokens per step."""
    return [TrialReport(step, SIGNS[mode] * loss, 25 * step, 8 * step) for step, loss in enumerate(losses, start=1)]


def run_search(
    folder: Path, count: int, objective: Callable[[Settings], float | None] = lambda _: 1.0, **overrides: object
) -> list[Trial]:
    """Runs or resumes a search up to `count` trials. objective: a trial's best loss, or None if it fails."""
    recorder = make_recorder(make_trial_configs(folder, budget={"trials": count}, **overrides))
    searcher = ResumingSearcher(recorder)
    while isinstance(settings := searcher.suggest(str(number := len(searcher.numbers))), dict):
        trial = recorder.trials[number]
        loss = objective(settings)
        trial.state = "failed" if loss is None else "finished"
        trial.reports = make_reports([0.0] if loss is None else [loss, loss + number], recorder.configs.config.mode)
        write_trial(folder, trial)
        searcher.on_trial_complete(str(number), trial.last.to_result(recorder.configs.metric), error=loss is None)
    return list(recorder.trials.values())


def read_losses(run_dir: Path) -> list[tuple[int, str, float]]:
    """Returns every training and validation loss of a run."""
    names = ("train/loss", "eval/loss")
    return [(line["step"], name, line[name]) for line in read_metrics(run_dir) for name in names if name in line]


def make_tune_trial(number: int) -> TuneTrial:
    return TuneTrial("trial", stub=True, trial_name_creator=lambda _: str(number))


def write_checkpoints(configs: TrialConfigs, trial: Trial) -> None:
    """Gives each report a checkpoint, without a model."""
    writer = CheckpointWriter(configs.dir.locate_trial(trial.number).checkpoints, asynchronous=False)
    for report in trial.reports:
        writer.save({"w": TensorRange(torch.ones(2), 0, (2,))}, CheckpointMeta(report.step))


def list_trials_with_checkpoints(folder: Path) -> set[int]:
    return {int(path.parent.parent.name) for path in folder.glob("trials/*/checkpoints/step-*")}

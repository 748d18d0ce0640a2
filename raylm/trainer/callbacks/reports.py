"""Reports metrics and checkpoints to Ray Train, via training/launch/ray_train.py.

A report is a barrier across all ranks, and blocks until Ray Train's controller has fetched the previous report, so a
run reports only about twice a minute. Rank 0 announces the next reporting step each time, so the steps in between need
no communication. If several checkpoints fall between two reports, Ray Train only sees the latest.
"""

import math
from collections.abc import Mapping

from raylm.runs.checkpoints.layout import format_checkpoint_name
from raylm.runs.metrics import read_step_metrics
from raylm.trainer.callbacks.base import Callback, Run, StepResult
from raylm.trainer.job import Report

INTERVAL_S = 30.0
MIN_INTERVAL_STEPS = 5


class Reports(Callback):
    """Reports after the first step, at intervals, and in `send` after the last step."""

    def __init__(self, report: Report) -> None:
        self._report = report
        self._next_step = 0
        self._metrics: dict[str, float] = {}
        self._saved_step: int | None = None

    def start(self, run: Run) -> None:
        """Notes the checkpoint that the workers start from, so that it isn't reported as new."""
        self._saved_step = run.job.run_dir.read_saved_step()

    def after_step(self, run: Run, result: StepResult) -> None:
        """Collects the step's metrics, and reports if a report is due."""
        self._metrics |= run.metrics
        if self._next_step <= run.step < run.num_steps:
            self.send(run)
            interval = max(MIN_INTERVAL_STEPS, math.ceil(INTERVAL_S / result.seconds))
            self._next_step = run.strategy.broadcast(run.step + interval)

    def send(self, run: Run) -> None:
        """Reports the latest metrics, or a new complete checkpoint with its step's metrics. All ranks must call it."""
        if run.strategy.rank:
            self._report({}, None)
            return
        step = run.job.run_dir.read_saved_step()
        if step is None or step == self._saved_step:
            self._report(_select_numbers({**self._metrics, "step": run.step}), None)
            return
        self._saved_step = step
        metrics = read_step_metrics(run.job.run_dir.path, step)
        self._report({**metrics, "step": step}, run.job.run_dir.checkpoints / format_checkpoint_name(step))


def _select_numbers(metrics: Mapping[str, object]) -> dict[str, float]:
    """Returns the metrics that are numbers. Users' callbacks can log other values."""
    return {name: value for name, value in metrics.items() if isinstance(value, int | float)}

"""Reports metrics and checkpoints to Ray Train, via training/launch/ray_train.py.

A report is a barrier across all ranks, and blocks until Ray Train's controller has fetched the previous report, so a
run reports only about twice a minute. Rank 0 announces the next reporting step each time, so the steps in between need
no communication. If several checkpoints fall between two reports, Ray Train only sees the latest.
"""

import math

from raylm.runs.checkpoints.layout import format_checkpoint_name
from raylm.runs.metrics import select_numbers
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
        self._unreported: dict[int, dict[str, float]] = {}
        """The metrics of each new checkpoint, by step."""

    def after_step(self, run: Run, result: StepResult) -> None:
        """Collects the step's metrics, and reports if a report is due."""
        self._metrics |= run.metrics
        if self._next_step <= run.step < run.num_steps:
            self.send(run)
            interval = max(MIN_INTERVAL_STEPS, math.ceil(INTERVAL_S / result.seconds))
            self._next_step = run.strategy.broadcast(run.step + interval)

    def save(self, run: Run) -> None:
        """Keeps the checkpoint's metrics until it's complete."""
        if run.strategy.rank == 0:
            self._unreported[run.step] = select_numbers({**run.metrics, "step": run.step})

    def send(self, run: Run) -> None:
        """Reports the latest metrics, or a new complete checkpoint with its step's metrics. All ranks must call it."""
        saved_step = run.saved_step
        if run.strategy.rank:
            self._report({}, None)
        elif saved_step in self._unreported:
            self._report(self._unreported[saved_step], run.job.run_dir.checkpoints / format_checkpoint_name(saved_step))
            self._unreported = {step: metrics for step, metrics in self._unreported.items() if step > saved_step}
        else:
            self._report(select_numbers({**self._metrics, "step": run.step}), None)

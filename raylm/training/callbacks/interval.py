"""Intervals between evaluations, and between checkpoints."""

from itertools import accumulate

import torch

from raylm.training.callbacks.base import Run, StepResult


class Interval:
    """Finds the steps with which an interval ends: every `steps` steps, `per_epoch` times per epoch, or after `minutes`
    of training. The last two replace `steps`."""

    def __init__(self, run: Run, *, steps: int | None, per_epoch: int | None, minutes: float | None) -> None:
        self._steps = steps
        self._minutes = minutes
        self._trained_s = 0.0
        epochs = run.job.steps_per_epoch
        parts = per_epoch or 0
        self._ends = {
            end - size + -(-size * part // parts)
            for size, end in zip(epochs, accumulate(epochs), strict=True)
            for part in range(1, parts + 1)
        }

    def ends(self, run: Run, result: StepResult) -> bool:
        """Returns whether an interval ends with this step. All ranks must call it after each step."""
        if self._minutes:
            self._trained_s += result.seconds
            is_over = run.strategy.rank == 0 and self._trained_s >= 60 * self._minutes
            if not run.strategy.sum_over_ranks(torch.tensor(int(is_over), device=run.strategy.device)):
                return False
            self._trained_s = 0.0
            return True
        if self._ends:
            return run.planned_step in self._ends
        return bool(self._steps and run.step % self._steps == 0)

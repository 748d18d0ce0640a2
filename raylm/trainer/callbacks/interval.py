"""Decides when evaluations and checkpoints are due."""

import math
from collections.abc import Sequence

import torch

from raylm.trainer.callbacks.base import Run, StepResult


class Interval:
    """Fires every `steps` steps, `per_epoch` times per epoch, or every `minutes` of training. The last two override
    `steps`."""

    def __init__(self, run: Run, *, steps: int | None, per_epoch: int | None, minutes: float | None) -> None:
        self._steps = steps
        self._minutes = minutes
        self._trained_s = 0.0
        self._last_steps = _divide_epochs(run.job.steps_per_epoch, per_epoch or 0)

    def is_due(self, run: Run, result: StepResult) -> bool:
        """Returns whether an interval ends with this step. All ranks must call it after each step."""
        if self._minutes:
            self._trained_s += result.seconds
            is_over = run.strategy.rank == 0 and self._trained_s >= 60 * self._minutes
            if not run.strategy.sum_over_ranks(torch.tensor(int(is_over), device=run.strategy.device)):
                return False
            self._trained_s = 0.0
            return True
        if self._last_steps:
            is_overrun = run.job.num_steps <= run.step < run.num_steps  # the real end of the epoch is still to come
            return run.step in self._last_steps and not is_overrun
        return bool(self._steps and run.step % self._steps == 0)


def _divide_epochs(steps_per_epoch: Sequence[int], num_parts: int) -> set[int]:
    """Returns the last step of each part, if each epoch is divided into `num_parts` parts."""
    last_steps = set()
    epoch_start = 0
    for num_steps in steps_per_epoch:
        for part in range(1, num_parts + 1):
            last_steps.add(epoch_start + math.ceil(num_steps * part / num_parts))
        epoch_start += num_steps
    return last_steps

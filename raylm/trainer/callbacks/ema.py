"""Averages the weights over steps. Evaluation and export use the averages instead of the raw weights.

The averages are part of each parameter's optimizer state, so they are sharded, saved and restored with it.
"""

from collections.abc import Iterator
from contextlib import contextmanager

import torch
from torch import Tensor

from raylm.config.train import TrainConfig
from raylm.optim.build import get_averaging_beta
from raylm.runs.checkpoints.averages import compute_average
from raylm.runs.checkpoints.state import EMA
from raylm.trainer.callbacks.base import Callback, Run, StepResult
from raylm.trainer.strategies.base import Strategy


class MovingAverage(Callback):
    """Exponential moving average of the weights (arXiv:1412.6980, 7.2).

    After step n, average = d x average + (1 - d) x weights, where d = min(decay, (1 + n) / (10 + n)). The initial
    average is the weights before the first step. With a constant d, short runs would return nearly these weights. The
    formula matches tf.train.ExponentialMovingAverage.
    """

    def __init__(self, decay: float) -> None:
        self._decay = decay

    @torch.no_grad()
    def start(self, run: Run) -> None:
        """Copies the initial weights."""
        # Not stored in the optimizer state yet, because optimizers initialize their state only if it is empty.
        self._initial_weights = {
            parameter: parameter.detach().clone() for _, parameter in run.strategy.module.named_trainable_parameters()
        }

    @torch.no_grad()
    def after_step(self, run: Run, result: StepResult) -> None:
        """Updates the averages."""
        if result.grad_norm == float("inf"):  # a skipped step
            return
        decay = min(self._decay, (1 + result.step) / (10 + result.step))
        for _, parameter in run.strategy.module.named_trainable_parameters():
            slots = run.strategy.optimizer.state[parameter]
            slots.setdefault(EMA, self._initial_weights.get(parameter)).lerp_(parameter.detach(), 1.0 - decay)
        self._initial_weights = {}


@contextmanager
def use_averaged_weights(strategy: Strategy, config: TrainConfig) -> Iterator[None]:
    """Swaps in the averaged weights for the block, if averaging is on. All ranks must call it.

    Moving averages are swapped with the weights, which needs no memory. A schedule-free optimizer's averages
    are computed, and the weights are backed up in host memory, because reversing the computation would round them.
    """
    swapped = []
    backups = []
    beta = get_averaging_beta(config.optimizer)
    with torch.no_grad():
        for _, parameter in strategy.module.named_trainable_parameters():
            slots = strategy.optimizer.state.get(parameter, {})
            average = compute_average(parameter, slots, beta)
            if EMA in slots:
                swapped.append((parameter, slots[EMA]))
                _swap(parameter, slots[EMA])
            elif average is not None:
                backups.append((parameter, parameter.detach().to("cpu", copy=True)))
                parameter.copy_(average)
    try:
        yield
    finally:
        with torch.no_grad():
            for parameter, weights in swapped:
                _swap(parameter, weights)
            for parameter, weights in backups:
                parameter.copy_(weights)


def _swap(first: Tensor, second: Tensor) -> None:
    values = first.detach().clone()
    first.copy_(second)
    second.copy_(values)

"""Reads averaged weights, which are stored in the optimizer state (trainer/callbacks/ema.py)."""

from collections.abc import Mapping

from torch import Tensor

from raylm.config.train import TrainConfig
from raylm.optim.build import get_averaging_beta
from raylm.runs.checkpoints.state import EMA, State

ITERATE = "z"
"""Name of the second iterate in the state of a schedule-free optimizer."""
WEIGHT_KINDS = ("model", EMA, ITERATE)
"""The kinds of tensors that `read_trained_weight` needs from a checkpoint."""


def read_trained_weight(state: State, name: str, config: TrainConfig) -> Tensor:
    """Reads a weight from a checkpoint, or its average if the run averages weights."""
    weights = state[f"model/{name}"]
    beta = get_averaging_beta(config.optimizer)
    keys = {slot: f"optimizer/{name}/{slot}" for slot in (EMA, ITERATE)}
    slots = {slot: state[key] for slot, key in keys.items() if key in state}
    average = compute_average(weights, slots, beta)
    return weights if average is None else average


def compute_average(weights: Tensor, slots: Mapping[str, Tensor], beta: float | None) -> Tensor | None:
    """Returns the average of a parameter, or None.

    Args:
        beta: Hyperparameter of a schedule-free optimizer (arXiv:2405.15682), which trains y = beta x + (1 - beta) z and
            stores z. The average is x.
    """
    if beta is not None and ITERATE in slots:
        return weights.detach().lerp(slots[ITERATE], 1.0 - 1.0 / beta)
    return slots.get(EMA)

"""Measures how much of the fine-tuning update survives rounding, directly from the weights.

Each tensor's remaining update is projected onto its trained update, so random errors contribute nothing. Tensors are
weighted by their number of changed elements, so a few large changes, such as new token embeddings, can't mask the loss
of many small ones.
"""

import math
from collections.abc import Iterable, Mapping

from torch import Tensor

_SAMPLE_STRIDE = 509
"""A prime below any large model's width, so a sample covers every row, such as a new token's, and varies the column."""

Samples = Mapping[str, Tensor]
"""Evenly spaced values from each weight, by name."""


def sample_tensors(weights: Iterable[tuple[str, Tensor]]) -> Samples:
    """Returns samples of the floating-point weights, as copies that don't keep the weights in memory."""
    return {
        name: weight.detach().flatten()[::_SAMPLE_STRIDE].clone()
        for name, weight in weights
        if weight.is_floating_point()
    }


def measure_kept_fraction(base: Samples, trained: Samples, stored: Samples) -> float | None:
    """Returns the fraction of the change from `base` to `trained` that `stored` keeps, from 0 to 1.

    Returns None if no value has changed. Weights and tokens that the base model lacks are not counted.
    """
    total = 0.0
    total_changed = 0
    for name in trained:
        if name in base:
            fraction, num_changed = _measure_tensor_fraction(base[name], trained[name], stored[name])
            total += fraction * num_changed
            total_changed += num_changed
    if not total_changed:
        return None
    return min(max(total / total_changed, 0.0), 1.0) if math.isfinite(total) else 0.0


def _measure_tensor_fraction(base: Tensor, trained: Tensor, stored: Tensor) -> tuple[float, int]:
    """Returns the kept fraction of one sample's change, and the number of changed elements."""
    size = min(len(base), len(trained))
    change = trained[:size].float() - base[:size].float()
    squared_norm = float(change @ change)
    if not squared_norm or base.isinf().any():  # a clipped layer's bound can be infinite
        return 0.0, 0
    # The rounding error of an fp32 base is no part of the change.
    remaining = stored[:size].float() - base[:size].to(stored.dtype).float()
    return float(remaining @ change) / squared_norm, int(change.count_nonzero())

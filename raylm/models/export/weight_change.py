"""Measures how much of the fine-tuning update survives rounding, directly from the weights.

Each tensor's remaining update is projected onto its trained update, so random errors contribute nothing. Tensors are
weighted by their number of changed elements, so a few large changes, such as new token embeddings, can't mask the loss
of many small ones. Unlike log-probabilities, this measure doesn't depend on prompts.
"""

import math
from collections.abc import Callable, Iterable, Mapping, Sequence

import torch
from torch import Tensor

_CHUNK_ELEMENTS = 2**20
_SAMPLE_STRIDE = 509
"""A prime below any large model's width, so a sample covers every row, such as a new token's, and varies the column."""

StoredVersion = Callable[[str, Tensor], Tensor]
"""Returns a stored version of a trained weight, from its name and its values."""


def sample_weight(weight: Tensor) -> Tensor:
    """Returns a view of evenly spaced values from a weight."""
    return weight.detach().flatten()[::_SAMPLE_STRIDE]


@torch.no_grad()
def measure_weight_fractions(
    base: Mapping[str, Tensor], trained: Iterable[tuple[str, Tensor]], versions: Sequence[StoredVersion]
) -> list[float] | None:
    """Returns the fraction of the change from `base` to `trained` that each version keeps, from 0 to 1.

    Returns None if no weight has changed. Weights and tokens that the base model lacks are not counted.
    """
    totals = [0.0] * len(versions)
    total_changed = 0
    for name, weight in trained:
        if name not in base or not weight.is_floating_point():
            continue
        for index, version in enumerate(versions):
            fraction, num_changed = _measure_tensor_fraction(base[name], weight, version(name, weight))
            totals[index] += fraction * num_changed
        total_changed += num_changed
    if not total_changed:
        return None
    return [min(max(total / total_changed, 0.0), 1.0) if math.isfinite(total) else 0.0 for total in totals]


def _measure_tensor_fraction(base: Tensor, trained: Tensor, stored: Tensor) -> tuple[float, int]:
    """Returns the kept fraction of one tensor's change, and the number of changed elements."""
    size = min(base.numel(), trained.numel())
    chunks = (tensor.flatten()[:size].split(_CHUNK_ELEMENTS) for tensor in (base, trained, stored))
    kept = 0.0
    full = 0.0
    num_changed = 0
    for before, after, rounded in zip(*chunks, strict=True):
        if before.isinf().any():  # an open bound of a clipped layer, whose change would be NaN
            continue
        change = after.cpu().float() - before.float()
        # The rounding error of an fp32 base is no part of the change.
        remaining = rounded.cpu().float() - before.to(stored.dtype).float()
        kept += float(remaining @ change)
        full += float(change @ change)
        num_changed += int(change.count_nonzero())
    return (kept / full, num_changed) if full else (0.0, 0)

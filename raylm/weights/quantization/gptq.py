"""GPTQ: rounds weights to INT4 so that the outputs of a layer change least (arXiv:2210.17323)."""

import torch
from torch import Tensor

from raylm.weights.quantization.int4_int8 import QuantizedWeight, compute_scales, round_to_grid

_DAMPING = 0.01
"""Fraction of the mean that is added to the diagonal."""
_LAZY = 128
"""Number of columns after which all other columns are corrected."""
_SHARES = (1.0, 0.95, 0.9, 0.85, 0.8, 0.75, 0.7)


def quantize_gptq(weight: Tensor, products: Tensor, group: int, dtype: torch.dtype) -> QuantizedWeight:
    """Rounds to 4 bits, and corrects the columns that follow for the error of each column (GPTQ, arXiv:2210.17323,
    Algorithm 1). Columns with large inputs come first, because the last ones are corrected least.

    weight: (out, in) fp32. products: (in, in) fp32, the sum of x x^T over the inputs x of the layer. group: columns of
    a scale. dtype: that of the scales.
    """
    order = products.diagonal().argsort(descending=True)
    scales = _best_scales(weight, products.diagonal(), group, dtype)
    weight = weight[:, order]
    products = products[order][:, order]
    by_column = scales.float()[:, order // group]
    products.diagonal().add_(_DAMPING * products.diagonal().mean() + 1e-8)
    factor = torch.linalg.cholesky(torch.cholesky_inverse(torch.linalg.cholesky(products)), upper=True)
    numbers = torch.empty_like(weight, dtype=torch.int8)
    for start in range(0, len(order), _LAZY):
        end = min(start + _LAZY, len(order))
        part = weight[:, start:end]
        rows = factor[start:end]
        errors = torch.empty(len(weight), end - start)
        for column in range(end - start):
            scale = by_column[:, start + column]
            numbers[:, start + column] = round_to_grid(part[:, column] / scale, "int4")
            rounded = numbers[:, start + column] * scale
            errors[:, column] = (part[:, column] - rounded) / rows[column, start + column]
            part[:, column + 1 :] -= errors[:, column, None] * rows[column, start + column + 1 : end]
        weight[:, end:] -= errors @ rows[:, end:]
    return QuantizedWeight("int4", numbers[:, order.argsort()], scales)


def _best_scales(weight: Tensor, importance: Tensor, group: int, dtype: torch.dtype) -> Tensor:
    """Returns the scales for which rounding has the smallest squared error. Smaller ones cut off the largest weights.

    importance: (in,), weight of the error of each column.
    """
    parts = weight.unflatten(1, (-1, group))
    largest = compute_scales(parts, "int4", torch.float32)
    found = torch.empty(0)
    least = torch.empty(0)
    for share in _SHARES:
        scales = (largest * share).to(dtype)
        rounded = round_to_grid(parts / scales[..., None].float(), "int4") * scales[..., None].float()
        errors = ((rounded - parts).square() * importance.view(-1, group)).sum(-1)
        found = torch.where(errors < least, scales, found) if len(found) else scales
        least = torch.minimum(errors, least) if len(least) else errors
    return found

"""GPTQ: rounds a layer's weights to INT4 while minimizing its output error (arXiv:2210.17323, Algorithm 1).

Columns are rounded one at a time, and the remaining columns compensate for each error. Columns with large inputs go
first (activation order), because the last ones get the least compensation. `calibrate` in quantize.py collects the
inputs.
"""

import torch
from torch import Tensor

from raylm.weights.quantization.int4_int8_fp8 import QuantizedWeight, compute_scales, round_to_grid

_DAMPING = 0.01
"""Fraction of the mean of the Hessian's diagonal that is added to this diagonal."""
_BLOCK_SIZE = 128
"""Number of columns after which all other columns are corrected."""
_CLIP_RATIOS = (1.0, 0.95, 0.9, 0.85, 0.8, 0.75, 0.7)
"""Candidates for the scale of a group, as fractions of the scale that clips no weight."""


def quantize_gptq(weight: Tensor, hessian: Tensor, group_size: int, dtype: torch.dtype) -> QuantizedWeight:
    """Quantizes a weight to INT4.

    Args:
        weight: (out, in) fp32.
        hessian: (in, in) fp32, the sum of x x^T over the inputs x of the layer.
        group_size: Number of columns that share a scale.
        dtype: Data type of the scales.
    """
    order = hessian.diagonal().argsort(descending=True)
    scales = _search_scales(weight, hessian.diagonal(), group_size, dtype)
    weight = weight[:, order]
    hessian = hessian[order][:, order]
    column_scales = scales.float()[:, order // group_size]
    hessian.diagonal().add_(_DAMPING * hessian.diagonal().mean() + 1e-8)
    inverse_cholesky = torch.linalg.cholesky(torch.cholesky_inverse(torch.linalg.cholesky(hessian)), upper=True)
    codes = torch.empty_like(weight, dtype=torch.int8)
    for start in range(0, len(order), _BLOCK_SIZE):
        end = min(start + _BLOCK_SIZE, len(order))
        block = weight[:, start:end]
        rows = inverse_cholesky[start:end]
        errors = torch.empty(len(weight), end - start)
        for column in range(end - start):
            scale = column_scales[:, start + column]
            codes[:, start + column] = round_to_grid(block[:, column] / scale, "int4")
            rounded = codes[:, start + column] * scale
            errors[:, column] = (block[:, column] - rounded) / rows[column, start + column]
            block[:, column + 1 :] -= errors[:, column, None] * rows[column, start + column + 1 : end]
        weight[:, end:] -= errors @ rows[:, end:]
    return QuantizedWeight("int4", codes[:, order.argsort()], scales)


def _search_scales(weight: Tensor, importance: Tensor, group_size: int, dtype: torch.dtype) -> Tensor:
    """Returns the scales for which rounding has the smallest squared error. Smaller ones clip the largest weights.

    Args:
        importance: (in,), weight of the error of each column.
    """
    groups = weight.unflatten(1, (-1, group_size))
    largest = compute_scales(groups, "int4", torch.float32)
    best_scales = torch.empty(0)
    best_errors = torch.empty(0)
    for ratio in _CLIP_RATIOS:
        scales = (largest * ratio).to(dtype)
        rounded = round_to_grid(groups / scales[..., None].float(), "int4") * scales[..., None].float()
        errors = ((rounded - groups).square() * importance.view(-1, group_size)).sum(-1)
        if len(best_scales):
            best_scales = torch.where(errors < best_errors, scales, best_scales)
            best_errors = torch.minimum(errors, best_errors)
        else:
            best_scales = scales
            best_errors = errors
    return best_scales

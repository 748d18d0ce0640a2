"""Muon, GaLore and APOLLO, which update decoder block matrices and leave other parameters to AdamW.

The library versions don't fit. torch.optim's Muon always orthogonalizes in bf16, which is several times slower than
fp32 on CPUs without native support. pytorch-optimizer 4.1.0 keeps GaLore's projection in an object that checkpoints
can't store. Its APOLLO projects the scaled gradient back, giving low-rank updates, whereas the paper scales the full
gradient.
"""

from abc import abstractmethod
from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor

from raylm.optim.elementwise import UpdateRule, compute_adam_direction
from raylm.utils.dtypes import has_native_bf16


class MatrixRule(UpdateRule):
    """Applies `update` to groups marked `hidden`, and torch.optim's AdamW to the rest.

    Matrices are (rows, columns), or (experts, rows, columns) for stacked experts.
    """

    def __init__(self, params: Iterable[dict[str, Any]], lr: float, weight_decay: float = 0.0, **options: Any) -> None:
        super().__init__(params, lr, weight_decay, **options)
        for group in self.param_groups:
            group["fused"] = not group["hidden"]  # tells a resumed run where the step counts belong
        # Each step passes it the groups and the state of this optimizer.
        self._adamw = torch.optim.AdamW([torch.zeros(1)], fused=True)

    @torch.no_grad()
    def step(self, closure: None = None) -> None:
        """Performs one step."""
        adamw_groups = [group for group in self.param_groups if not group["hidden"]]
        self._adamw.param_groups = [{**self._adamw.defaults, **group} for group in adamw_groups]
        self._adamw.state = self.state
        self._adamw.step()
        super().step()


class Muon(MatrixRule):
    """Muon (arXiv:2502.16982, Algorithm 1), with updates scaled to match AdamW's.

    Momentum is an average, not a sum, as in torch.optim. The orthogonalization removes the difference in scale.
    """

    def update(self, group: dict[str, Any], parameter: Tensor, gradient: Tensor, state: dict[str, Any]) -> None:
        """Applies the orthogonalized momentum."""
        if "momentum_buffer" not in state:
            state["momentum_buffer"] = torch.zeros_like(parameter)
        buffer = state["momentum_buffer"].lerp_(gradient, 1 - group["momentum"])
        direction = gradient.lerp(buffer, group["momentum"]) if group["nesterov"] else buffer
        parameter.mul_(1 - group["lr"] * group["weight_decay"])
        scale = 0.2 * max(parameter.shape[-2:]) ** 0.5
        parameter.add_(orthogonalize(direction, group["ns_steps"]), alpha=-group["lr"] * scale)


def orthogonalize(matrix: Tensor, steps: int) -> Tensor:
    """Approximates the nearest matrix with orthonormal rows or columns by Newton-Schulz iteration.

    Args:
        matrix: (…, rows, columns).
    """
    a = 3.4445
    b = -4.7750
    c = 2.0315
    is_tall = matrix.shape[-2] > matrix.shape[-1]
    x = matrix.to(torch.bfloat16 if has_native_bf16(matrix.device) else matrix.dtype)
    x = x.mT if is_tall else x
    x = x / torch.linalg.matrix_norm(x, keepdim=True).clamp(min=1e-7)
    product = torch.addmm if x.ndim == 2 else torch.baddbmm
    for _ in range(steps):
        gram = x @ x.mT
        x = product(x, product(gram, gram, gram, beta=b, alpha=c), x, beta=a)
    return x.mT if is_tall else x


class _LowRank(MatrixRule):
    """Applies Adam to a projection of the gradient, which reduces the shorter side of a matrix to `rank`. The
    projection is replaced every `interval_steps` steps."""

    def update(self, group: dict[str, Any], parameter: Tensor, gradient: Tensor, state: dict[str, Any]) -> None:
        """Projects the gradient, applies Adam to the projection, and maps the result to the full matrix."""
        is_tall = gradient.shape[-2] >= gradient.shape[-1]
        gradient = gradient.mT if is_tall else gradient  # (…, short, long) from here on
        projection_index, steps_since = divmod(int(state.get("step", 0)), group["interval_steps"])
        if steps_since == 0:
            state["projection"] = self._make_projection(
                gradient, min(group["rank"], gradient.shape[-2]), projection_index
            )
        projected = state["projection"].mT @ gradient  # (…, rank, long)
        update = self._compute_full_update(
            group, gradient, projected, compute_adam_direction(group, projected, state), state
        )
        parameter.mul_(1 - group["lr"] * group["weight_decay"])
        parameter.add_(update.mT if is_tall else update, alpha=-group["lr"] * group["scale"])

    @abstractmethod
    def _make_projection(self, gradient: Tensor, rank: int, projection_index: int) -> Tensor:
        """Returns the projection with this 0-based index, (…, short, rank), or (short, rank) for all matrices."""

    @abstractmethod
    def _compute_full_update(
        self, group: dict[str, Any], gradient: Tensor, projected: Tensor, direction: Tensor, state: dict[str, Any]
    ) -> Tensor:
        """Returns the full-size update, (…, short, long), given Adam's `direction` for the projected gradient."""


class GaLore(_LowRank):
    """Adam in the subspace of the gradient's top singular vectors (arXiv:2403.03507, Algorithm 2).

    interval_steps is the paper's subspace change frequency T, and scale is its alpha.
    """

    def _make_projection(self, gradient: Tensor, rank: int, projection_index: int) -> Tensor:
        vectors: Tensor = torch.linalg.svd(gradient, full_matrices=False)[0]
        return vectors[..., :rank].contiguous()

    def _compute_full_update(
        self, group: dict[str, Any], gradient: Tensor, projected: Tensor, direction: Tensor, state: dict[str, Any]
    ) -> Tensor:
        update: Tensor = state["projection"] @ direction
        return update


class Apollo(_LowRank):
    """Scales each gradient channel as Adam would in a random projection (arXiv:2412.05270, Algorithm 1).

    scale_type=tensor uses one scale for the matrix (APOLLO-Mini, with rank=1 and scale=11.3, the square root of 128).
    max_growth limits the growth of the update's norm from one step to the next: the paper's gamma.
    """

    def _make_projection(self, gradient: Tensor, rank: int, projection_index: int) -> Tensor:
        """Depends only on the index and the shape, so all ranks and resumed runs draw the same."""
        short, long = gradient.shape[-2:]
        generator = torch.Generator().manual_seed((projection_index * 1_000_003 + short) * 1_000_003 + long)
        drawn = torch.randn(short, rank, generator=generator, dtype=torch.float64) / rank**0.5
        return drawn.to(gradient.device, gradient.dtype)

    def _compute_full_update(
        self, group: dict[str, Any], gradient: Tensor, projected: Tensor, direction: Tensor, state: dict[str, Any]
    ) -> Tensor:
        dims = -2 if group["scale_type"] == "channel" else (-2, -1)
        length = torch.linalg.vector_norm(projected, dim=dims, keepdim=True).clamp_(1e-30)
        update = gradient * (torch.linalg.vector_norm(direction, dim=dims, keepdim=True) / length)
        norm = torch.linalg.matrix_norm(update, keepdim=True)
        previous_norm = state.get("update_norm")
        if previous_norm is not None:
            limit = (previous_norm * group["max_growth"] / norm.clamp(1e-30)).clamp_(max=1.0)
            limit = torch.where(previous_norm > 0, limit, 1.0)
            update *= limit
            norm *= limit
        state["update_norm"] = norm
        return update

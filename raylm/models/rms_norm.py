"""RMSNorm with few passes over the states. PyTorch has a fused kernel for it only on GPUs."""

import torch
from torch import Tensor
from torch.autograd.function import FunctionCtx, once_differentiable
from torch.nn import functional


def apply_rms_norm(states: Tensor, weight: Tensor, epsilon: float | None) -> Tensor:
    """Normalizes the last dimension of fp32 states, and multiplies it by the fp32 weight."""
    if not states.is_cpu or epsilon is None or torch.compiler.is_compiling():
        return functional.rms_norm(states, weight.shape, weight, epsilon)
    normalized: Tensor = _CpuNorm.apply(states, weight, epsilon)
    return normalized


class _CpuNorm(torch.autograd.Function):
    @staticmethod
    def forward(ctx: FunctionCtx, states: Tensor, weight: Tensor, epsilon: float) -> Tensor:
        factors = torch.linalg.vector_norm(states, dim=-1, keepdim=True).square_().div_(len(weight))
        factors.add_(epsilon).rsqrt_()
        ctx.save_for_backward(states, weight, factors)
        return (states * factors).mul_(weight)

    @staticmethod
    @once_differentiable
    def backward(ctx: FunctionCtx, grad_output: Tensor) -> tuple[Tensor | None, ...]:
        """Uses LayerNorm's fused kernel with a mean of 0, and takes back the term that the mean adds to its result."""
        states, weight, factors = ctx.saved_tensors
        needs_grad = [True, ctx.needs_input_grad[1], False]
        grad_states, grad_weight, _ = torch.ops.aten.native_layer_norm_backward(
            grad_output, states, weight.shape, torch.zeros_like(factors), factors, weight, None, needs_grad
        )
        sums = (grad_output @ weight)[..., None]
        return grad_states.addcmul_(sums, factors, value=1 / len(weight)), grad_weight, None

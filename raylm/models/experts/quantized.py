"""Stores QLoRA's frozen experts as NF4, using bitsandbytes operators.

bitsandbytes has no module for a stack of matrices. Its `replace_parameter_4bit` keeps dequantized stacks for the
backward pass, and PEFT on top of it adds an adapter once more in each forward pass. This is needed with bitsandbytes
0.50, until bitsandbytes-foundation/bitsandbytes#1849 is fixed.

Each expert is quantized alone, so FSDP can shard the experts as it does in 16 bits. The scale of a block is its largest
magnitude, which is exact in the data type of the files. So scales are not quantized again, and a 16-bit weight needs
4.25 bits.
"""

import math
from collections.abc import Callable
from functools import partial

import torch
from torch import Tensor, nn
from torch.autograd.function import FunctionCtx

from raylm.models.experts.products import (
    find_experts,
    get_matrix_names,
    multiply_grouped,
)
from raylm.utils.dtypes import get_matmul_dtype

BLOCK_SIZE = 64
"""Number of consecutive weights that share a scale."""
MAX_DEQUANTIZED_ELEMENTS = 2**27
"""Caps how much is dequantized at once: 256 MiB in bf16, whereas a layer's experts can take 20 GiB. Above the cap, each
matmul syncs with the GPU to find each chunk's rows."""

_LLAMA_4_EXPERTS = "Llama4TextExperts"


class Nf4Matrices(nn.Module):
    """One frozen matrix of each expert of a layer. It replaces their parameter, and multiplies like `multiply_grouped`.

    Args:
        is_transposed: Whether `weight` is (experts, in_features, out_features).
        kept_experts: The experts that this rank keeps. The others are never read, and their values are undefined.

    Attributes:
        shape: (experts, out_features, in_features). As in a linear layer, blocks run along the input.
        weight: The original parameter. After `quantize`: (experts, blocks, BLOCK_SIZE / 2) uint8.
        scales: None. After `quantize`: (experts, blocks).
    """

    def __init__(self, weight: nn.Parameter, *, is_transposed: bool, kept_experts: slice = slice(None)) -> None:
        super().__init__()
        self.shape = weight.mT.shape if is_transposed else weight.shape
        self.weight = weight
        self.scales: nn.Parameter | None = None
        self._is_transposed = is_transposed
        self._kept_experts = kept_experts

    def quantize(self, device: torch.device) -> None:
        """Moves the experts to `device` and quantizes them one at a time. Repeated calls do nothing."""
        import bitsandbytes  # noqa: F401  registers the operators

        if self.scales is not None:
            return
        matrices = self.weight.data.mT if self._is_transposed else self.weight.data
        size = self.shape[1:].numel()
        num_blocks = math.ceil(size / BLOCK_SIZE)
        codes = torch.empty(len(matrices), num_blocks, BLOCK_SIZE // 2, dtype=torch.uint8, device=device)
        scales = torch.empty(len(matrices), num_blocks, dtype=matrices.dtype, device=device)
        if not matrices.is_meta:
            for index in range(len(matrices))[self._kept_experts]:
                values = nn.functional.pad(matrices[index].to(device).flatten(), (0, -size % BLOCK_SIZE))
                packed, magnitudes = torch.ops.bitsandbytes.quantize_4bit(values, BLOCK_SIZE, "nf4", torch.uint8)
                codes[index] = packed.view(num_blocks, -1)
                scales[index] = magnitudes
        self.weight.data = codes  # releases the original values, even if the parameter has other references
        self.scales = nn.Parameter(scales, requires_grad=False)

    def dequantize(self, experts: slice, dtype: torch.dtype) -> Tensor:
        """Returns the matrices of some experts, (experts, out_features, in_features)."""
        assert self.scales is not None, "the experts are quantized before their first use"
        codes = self.weight[experts]
        scales = self.scales[experts].float().flatten()
        blocks_shape = (len(scales), BLOCK_SIZE)
        blocks: Tensor = torch.ops.bitsandbytes.dequantize_4bit(
            codes.view(-1, 1), scales, BLOCK_SIZE, "nf4", blocks_shape, dtype
        )
        return blocks.view(len(codes), -1)[:, : self.shape[1:].numel()].unflatten(1, self.shape[1:])

    def forward(self, rows: Tensor, ends: Tensor) -> Tensor:
        """Returns (rows, out_features) in the data type of `rows`. For the arguments, see `multiply_grouped`."""
        product: Tensor = _Nf4Product.apply(rows, ends, self)
        return product


def list_expert_matrices(blocks: nn.Module) -> list[tuple[nn.Module, str]]:
    """Returns the stacks of matrices in decoder blocks that can be quantized, each as its module and its name."""
    stacks = [(experts, name) for experts in find_experts(blocks).values() for name in get_matrix_names(experts)]
    for module in blocks.modules():
        if type(module).__name__ == _LLAMA_4_EXPERTS:
            stacks += [(module, "gate_up_proj"), (module, "down_proj")]
    return stacks


def replace_with_nf4_experts(blocks: nn.Module, kept_rows: Callable[[torch.Size], slice] | None = None) -> None:
    """Replaces the frozen matrices of the experts in decoder blocks by `Nf4Matrices`, with the same weights.

    Call it after adding adapters. `quantize_weights` quantizes them later.

    Args:
        kept_rows: The argument `rows` with which `load_for_sharding` has loaded the model.
    """
    for experts, name in list_expert_matrices(blocks):
        weight = getattr(experts, name)
        if weight.requires_grad:  # in lora.modules_to_save
            continue
        is_llama_4 = type(experts).__name__ == _LLAMA_4_EXPERTS
        kept_experts = kept_rows(weight.shape) if kept_rows else slice(None)
        matrices = Nf4Matrices(weight, is_transposed=is_llama_4 or experts.is_transposed, kept_experts=kept_experts)
        delattr(experts, name)
        setattr(experts, name, matrices)
        if is_llama_4:
            experts.forward = partial(_compute_llama_4_experts, experts)


class _Nf4Product(torch.autograd.Function):
    """Dequantizes again in the backward pass. Autograd would keep the dequantized experts of all layers."""

    @staticmethod
    def forward(ctx: FunctionCtx, rows: Tensor, ends: Tensor, matrices: Nf4Matrices) -> Tensor:
        ctx.save_for_backward(ends)
        ctx.matrices = matrices
        return _multiply_in_parts(rows, ends, matrices, transposes=True)

    @staticmethod
    def backward(ctx: FunctionCtx, gradient: Tensor) -> tuple[Tensor, None, None]:
        (ends,) = ctx.saved_tensors
        return _multiply_in_parts(gradient.contiguous(), ends, ctx.matrices, transposes=False), None, None


def _multiply_in_parts(rows: Tensor, ends: Tensor, matrices: Nf4Matrices, *, transposes: bool) -> Tensor:
    """Multiplies rows by the matrices or their transposes, a few experts at a time."""
    experts_per_part = max(1, MAX_DEQUANTIZED_ELEMENTS // matrices.shape[1:].numel())
    first_experts = range(0, len(ends), experts_per_part)
    if len(first_experts) == 1 or rows.is_meta:  # in a plan, any division needs the same memory
        parts = rows.tensor_split(len(first_experts))
    else:
        parts = rows.tensor_split(ends[experts_per_part - 1 : -1 : experts_per_part].tolist())
    products = []
    first_row = 0
    for first_expert, part in zip(first_experts, parts, strict=True):
        if len(part):
            experts = slice(first_expert, first_expert + experts_per_part)
            weights = matrices.dequantize(experts, rows.dtype)
            products.append(multiply_grouped(part, weights.mT if transposes else weights, ends[experts] - first_row))
            del weights  # before the next part is dequantized
        first_row += len(part)
    return torch.cat(products)


def _compute_llama_4_experts(experts: nn.Module, hidden_states: Tensor) -> Tensor:
    """Runs Llama 4's experts. Transformers sends every token to every expert in this model.

    The input and output both have shape (experts x tokens, hidden_size).
    """
    num_tokens = len(hidden_states) // experts.num_experts
    ends = num_tokens * torch.arange(1, experts.num_experts + 1, dtype=torch.int32, device=hidden_states.device)
    rows = hidden_states.to(get_matmul_dtype(hidden_states))
    gate, up = experts.gate_up_proj(rows, ends).chunk(2, dim=-1)
    outputs: Tensor = experts.down_proj((up * experts.act_fn(gate)).to(rows.dtype), ends)
    return outputs

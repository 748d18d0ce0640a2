"""Runs a layer's experts by sorting tokens by expert and using grouped matmuls.

Transformers stacks each matrix across experts into one parameter and has an equivalent forward pass. We replace it
because it doesn't support adapters and ignores autocast, which would run trainable experts in fp32. That's so in
Transformers 5.19; this module can go once it handles both.
"""

from collections.abc import Callable, Mapping
from typing import cast

import torch
from torch import Tensor, nn

from raylm.utils.dtypes import DTYPES, get_matmul_dtype

_IMPLEMENTATION = "raylm_grouped_mm"
_ALIGNMENT = 8
"""The kernel of grouped products needs rows that are multiples of 16 bytes, which are 8 elements in bf16."""

Update = Callable[[Tensor, Tensor], Tensor]
"""Function from the arguments `rows` and `ends` of `multiply_grouped` to what an adapter adds to the product."""


def find_experts(model: nn.Module) -> dict[str, nn.Module]:
    """Returns each layer's experts module by name. Skips modules without Transformers' experts interface, such as Llama
    4's."""
    return {name: module for name, module in model.named_modules() if hasattr(module, "is_concatenated")}


def get_matrix_names(experts: nn.Module) -> tuple[str, str]:
    """Returns the names of the two expert weight parameters, in the order they're used."""
    return "gate_up_proj" if experts.has_gate else "up_proj", "down_proj"


def use_grouped_products(model: nn.Module) -> None:
    """Makes a model's experts use this module's forward pass. Does nothing for dense models."""
    layers = find_experts(model).values()
    stacks = [experts.down_proj for experts in layers if isinstance(experts.down_proj, Tensor)]  # not `Nf4Matrices`
    if not layers or any(stack.dtype not in DTYPES.values() for stack in stacks):
        return  # the experts of quantized files have their own kernels
    from transformers.integrations.moe import ALL_EXPERTS_FUNCTIONS

    ALL_EXPERTS_FUNCTIONS.register(_IMPLEMENTATION, _run_experts)
    for experts in layers:
        experts.config._experts_implementation = _IMPLEMENTATION


def multiply_grouped(rows: Tensor, matrices: Tensor, ends: Tensor) -> Tensor:
    """Multiplies each group of rows by its own matrix.

    Args:
        rows: (rows, in_features), sorted by group.
        matrices: (groups, in_features, out_features), in any floating-point type.
        ends: (groups,) int32. Cumulative row count at the end of each group.

    Returns:
        The products, (rows, out_features) in the data type of `rows`.
    """
    # It has no public form, and chooses between PyTorch's kernel and a loop for older GPUs and for torch.compile.
    from transformers.integrations.moe import _grouped_mm

    _, in_features, out_features = matrices.shape
    matrices = matrices.to(rows.dtype)
    in_padding = -in_features % _ALIGNMENT
    out_padding = -out_features % _ALIGNMENT
    if not in_padding and not out_padding:
        return cast(Tensor, _grouped_mm(rows, matrices, ends))
    rows = nn.functional.pad(rows, (0, in_padding))
    matrices = nn.functional.pad(matrices, (0, out_padding, 0, in_padding))
    return cast(Tensor, _grouped_mm(rows, matrices, ends))[:, :out_features]


def _run_experts(
    experts: nn.Module, hidden_states: Tensor, *args: Tensor, **kwargs: Tensor | Mapping[str, Update] | None
) -> Tensor:
    """torch.compile supports grouped products only in bf16. In other types, it would fail at each of them in turn.

    With adapters, they fail in bf16 too: PyTorch 2.13's Inductor drops the copy that gives B the layout that the kernel
    needs. They can be compiled once its lowering of `_grouped_mm` constrains the strides.
    """
    compute: Callable[..., Tensor] = _compute_experts
    if get_matmul_dtype(hidden_states) != torch.bfloat16 or kwargs.get("updates"):
        compute = _compute_experts_uncompiled
    return compute(experts, hidden_states, *args, **kwargs)


def _compute_experts(
    experts: nn.Module,
    hidden_states: Tensor,
    top_k_index: Tensor,
    top_k_weights: Tensor,
    updates: Mapping[str, Update] | None = None,
) -> Tensor:
    """Returns for each token the weighted sum of the outputs of its experts.

    Args:
        hidden_states: (tokens, hidden_size), like the result.
        top_k_index: (tokens, experts per token).
        top_k_weights: (tokens, experts per token).
        updates: The adapters' updates, by the name of the parameter.
    """
    device = hidden_states.device
    expert_ids, order = top_k_index.flatten().sort(stable=True)
    all_ids = torch.arange(experts.num_experts, device=device)
    ends = torch.searchsorted(expert_ids, all_ids, right=True, out_int32=True)

    def project(name: str, inputs: Tensor) -> Tensor:
        product = _multiply_matrices(experts, name, inputs, ends)
        if updates and name in updates:
            product = product + updates[name](inputs, ends)
        if experts.has_bias:  # it keeps its type, because its gradient is summed over tokens in it
            product = (product + getattr(experts, f"{name}_bias")[expert_ids]).to(inputs.dtype)
        return product

    up_name, down_name = get_matrix_names(experts)
    dtype = get_matmul_dtype(hidden_states)
    rows = project(up_name, hidden_states[order // top_k_index.shape[1]].to(dtype))
    rows = experts._apply_gate(rows) if experts.has_gate else experts.act_fn(rows)
    rows = project(down_name, rows.to(dtype))
    by_token = rows[order.argsort()].unflatten(0, top_k_index.shape)
    return (by_token * top_k_weights[..., None]).sum(1).to(hidden_states.dtype)


_compute_experts_uncompiled = torch.compiler.disable(_compute_experts)


def _multiply_matrices(experts: nn.Module, name: str, rows: Tensor, ends: Tensor) -> Tensor:
    """Multiplies rows by the matrices in the parameter `name`. For the arguments, see `multiply_grouped`."""
    matrices = getattr(experts, name)
    if isinstance(matrices, nn.Module):  # in 4 bits (quantized.py)
        return cast(Tensor, matrices(rows, ends))
    return multiply_grouped(rows, matrices if experts.is_transposed else matrices.mT, ends)

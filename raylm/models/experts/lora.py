"""A memory-efficient forward pass for LoRA on experts.

PEFT's `target_parameters` gives these adapters their names, files and merging. Its forward pass adds the update to the
matrices of all experts, so it keeps a second copy of them and computes their full gradient. Here, the tokens of each
expert are multiplied by its two small matrices instead. They are called as modules, because ZeRO-3 gathers a weight in
the hooks of its module. This module can go once PEFT does the same; 0.21 doesn't.
"""

from collections.abc import Mapping
from functools import partial
from typing import TYPE_CHECKING

from torch import Tensor, nn

from raylm.models.experts.products import Update, find_experts, multiply_grouped, use_grouped_products

if TYPE_CHECKING:
    from peft.tuners.lora import ParamWrapper

_ADAPTER = "default"
"""PEFT's name for the only adapter of a model."""


def find_expert_adapters(model: nn.Module) -> list["ParamWrapper"]:
    """Returns the PEFT layers that adapt expert matrices. Each expert layer has two, one nested in the other."""
    experts = set(find_experts(model).values())
    layers = _find_parameter_adapters(model).values()
    return [layer for layer in layers if layer.get_base_layer() in experts and layer.num_experts > 1]


def _find_weight_adapters(model: nn.Module) -> dict[str, "ParamWrapper"]:
    """Returns by name the layers of PEFT that adapt the weight of a linear module as a parameter (lora/targets.py)."""
    layers = _find_parameter_adapters(model)
    return {name: layer for name, layer in layers.items() if type(layer.base_layer) is nn.Linear}


def use_low_rank_products(model: nn.Module) -> None:
    """Replaces the forward pass of the adapters on the matrices of experts and on the weights of linear modules."""
    for layer in find_expert_adapters(model):
        use_grouped_products(layer)
        layer.forward = partial(_call_experts, layer)
        layer.lora_A[_ADAPTER].forward = partial(_multiply_a, layer.lora_A[_ADAPTER])
        layer.lora_B[_ADAPTER].forward = partial(_multiply_b, layer.lora_B[_ADAPTER])
    for layer in _find_weight_adapters(model).values():
        layer.forward = partial(_call_linear, layer)


def list_other_parameter_adapters(model: nn.Module) -> list[str]:
    """Returns the names of the adapters on parameters that keep PEFT's forward pass, such as those on routers. It works
    neither with ZeRO-3 nor with 4-bit weights."""
    replaced = {*find_expert_adapters(model), *_find_weight_adapters(model).values()}
    return [name for name, layer in _find_parameter_adapters(model).items() if layer not in replaced]


def _find_parameter_adapters(model: nn.Module) -> dict[str, "ParamWrapper"]:
    return {name: module for name, module in model.named_modules() if hasattr(module, "parameter_name")}


def _is_active(layer: "ParamWrapper") -> bool:
    return not layer.disable_adapters and not layer.merged


def _call_experts(
    layer: "ParamWrapper", *inputs: Tensor, updates: Mapping[str, Update] | None = None, **named_inputs: Tensor
) -> Tensor:
    """Calls the experts, or the other adapter around them, with the update of this adapter."""
    if _is_active(layer):
        updates = {**(updates or {}), layer.parameter_name: partial(_compute_update, layer)}
    output: Tensor = layer.base_layer(*inputs, updates=updates, **named_inputs)
    return output


def _compute_update(layer: "ParamWrapper", rows: Tensor, ends: Tensor) -> Tensor:
    low_rank = layer.lora_A[_ADAPTER](rows, ends) * layer.scaling[_ADAPTER]
    update: Tensor = layer.lora_B[_ADAPTER](low_rank, ends)
    return update


def _multiply_a(linear: nn.Linear, rows: Tensor, ends: Tensor) -> Tensor:
    """PEFT stores A as (experts x rank, in_features)."""
    return multiply_grouped(rows, linear.weight.unflatten(0, (len(ends), -1)).mT, ends)


def _multiply_b(linear: nn.Linear, rows: Tensor, ends: Tensor) -> Tensor:
    """PEFT stores B as (out_features, rank x experts), so it orders rank and experts differently from A."""
    matrices = linear.weight.unflatten(1, (-1, len(ends))).permute(2, 1, 0)
    return multiply_grouped(rows, matrices.contiguous(), ends)


def _call_linear(layer: "ParamWrapper", inputs: Tensor) -> Tensor:
    """Computes what PEFT's adapter of a linear module computes."""
    output: Tensor = layer.base_layer(inputs)
    if not _is_active(layer):
        return output
    matrix_a = layer.lora_A[_ADAPTER]
    update: Tensor = layer.lora_B[_ADAPTER](matrix_a(inputs.to(matrix_a.weight.dtype)))
    return (output + update * layer.scaling[_ADAPTER]).to(output.dtype)

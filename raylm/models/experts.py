"""Multiplies the experts of mixture-of-experts models in the data type of the step.

transformers computes all experts of a layer with `grouped_mm`, which ignores autocast and uses the data type of the
weights. Trained experts would be multiplied in fp32, and results would depend on how frozen ones are stored.
"""

from typing import Any, cast

import torch
from torch import Tensor, nn

from raylm.utils.dtypes import DTYPES

_IMPLEMENTATION = "raylm_grouped_mm"


def autocast_experts(model: nn.Module) -> None:
    """Makes the grouped products of a model's experts follow autocast, as those of linear layers do. Changes nothing
    for other models, and for implementations of experts that follow it already."""
    layers = [module for module in model.modules() if hasattr(module, "is_concatenated")]  # set by transformers
    if not layers or any(layer.down_proj.dtype not in DTYPES.values() for layer in layers):
        return  # quantized experts have their own kernels
    from transformers.integrations.moe import ALL_EXPERTS_FUNCTIONS

    ALL_EXPERTS_FUNCTIONS.register(_IMPLEMENTATION, _compute_experts)
    for layer in layers:
        if layer.config._experts_implementation == "grouped_mm":
            layer.config._experts_implementation = _IMPLEMENTATION


def _compute_experts(experts: nn.Module, hidden_states: Tensor, top_k_index: Tensor, top_k_weights: Tensor) -> Tensor:
    """hidden_states, result: (tokens, hidden_size). top_k_index, top_k_weights: (tokens, experts per token)."""
    from transformers.integrations.moe import grouped_mm_experts_forward

    device_type = hidden_states.device.type
    if device_type != "meta" and torch.is_autocast_enabled(device_type):
        experts = cast(nn.Module, _CastExperts(experts, torch.get_autocast_dtype(device_type)))
    return grouped_mm_experts_forward(experts, hidden_states, top_k_index, top_k_weights)


class _CastExperts:
    """Has the attributes of a module of experts, with its matrices in another data type.

    The module is not changed, because FSDP and DeepSpeed own its parameters. Biases keep their type: their gradients
    are summed over tokens in it.
    """

    def __init__(self, experts: nn.Module, dtype: torch.dtype) -> None:
        self._experts = experts
        self._dtype = dtype

    def __getattr__(self, name: str) -> Any:
        value = getattr(self._experts, name)
        if isinstance(value, Tensor) and value.ndim == 3:
            return value.to(self._dtype)
        return value

"""Speeds up training with faster forms of RMSNorm and rotary embeddings. fast_lora.py has LoRA's.

They use only PyTorch's operators, and round activations where a bf16 model would. Weights keep their dtypes and names,
and modules are still called as modules, which ZeRO-3 and QLoRA need. Without autocast, a model runs its original code.
benchmarks/gpu_estimate.py counts the savings. They replace the layers of Transformers 5.19; drop one once it shows no
saving there.
"""

import inspect
from typing import TYPE_CHECKING, cast

import torch
from torch import Tensor, nn
from torch.nn import functional

from raylm.models.rms_norm import apply_rms_norm
from raylm.models.structure import add_mixin
from raylm.utils.dtypes import get_matmul_dtype

if TYPE_CHECKING:
    from transformers import PreTrainedModel


class FastLayer(nn.Module):
    """A mixin that overrides a layer's forward pass."""

    is_bypassed: bool
    """Whether to run the original code, which the gradient check compares against."""

    def is_fast(self, states: Tensor) -> bool:
        """Returns whether to use the fast form for these states."""
        device_type = "cpu" if states.is_meta else states.device.type  # plans use the CPU's autocast setting
        return not self.is_bypassed and torch.is_autocast_enabled(device_type)


def use_fast_layers(model: "PreTrainedModel") -> None:
    """Switches the layers that have a fast form to it, and leaves all others alone. The model needs no weights."""
    from transformers.modeling_layers import GradientCheckpointingLayer

    for layer in model.get_decoder().modules():
        if _is_from_transformers(layer, "RotaryEmbedding") and _list_arguments(layer)[:1] == ["x"]:
            make_fast(layer, _RoundedRotary)
        elif isinstance(layer, GradientCheckpointingLayer):  # not the final norm, because score heads need fp32
            _fuse_norms(layer)


def make_fast(layer: nn.Module, mixin: type) -> None:
    """Gives a layer a `FastLayer` mixin."""
    add_mixin(layer, mixin)
    layer.is_bypassed = False


class _FusedNorm(FastLayer):
    """Uses a fused kernel in fp32, and rounds the result once instead of once per layer that reads it."""

    weight_offset: int

    def forward(self, hidden_states: Tensor) -> Tensor:
        if not self.is_fast(hidden_states):
            return cast(Tensor, super().forward(hidden_states))
        weight = self.weight.float()
        if self.weight_offset:
            weight = weight + self.weight_offset
        normalized = apply_rms_norm(hidden_states.float(), weight, _get_epsilon(self))
        return normalized.to(get_matmul_dtype(hidden_states))


class _RoundedRotary(FastLayer):
    """Returns the tables that a 16-bit model would use, so that queries and keys stay in 16 bits.

    The layer computes the angles in fp32, and reads only the dtype and device of `x`. Some, like OLMo's, never round.
    """

    def forward(self, x: Tensor, *args: object, **kwargs: object) -> object:
        if self.is_fast(x):
            x = x.detach().to(get_matmul_dtype(x))
        return super().forward(x, *args, **kwargs)


def _fuse_norms(block: nn.Module) -> None:
    for layer in block.modules():
        if _is_from_transformers(layer, "RMSNorm") and (offset := _find_weight_offset(layer)) is not None:
            layer.weight_offset = offset
            make_fast(layer, _FusedNorm)


def _find_weight_offset(norm: nn.Module) -> int | None:
    """Runs a norm on a test input. Returns 0 for one like Llama's, 1 for one like Gemma's, and None for any other."""
    if list(norm.state_dict()) != ["weight"] or norm.weight.ndim != 1 or len(_list_arguments(norm)) != 1:
        return None
    weight = torch.linspace(-1, 2, len(norm.weight), dtype=torch.float32, device="cpu")
    states = torch.stack([weight.exp(), weight / 1000])[None]  # the second row is small enough for epsilon to matter
    expected = torch.func.functional_call(norm, {"weight": weight}, states)
    for offset in (0, 1):
        if torch.allclose(functional.rms_norm(states, weight.shape, weight + offset, _get_epsilon(norm)), expected):
            return offset
    return None


def _get_epsilon(norm: nn.Module) -> float | None:
    return getattr(norm, "variance_epsilon", None) or getattr(norm, "eps", None)


def _is_from_transformers(layer: nn.Module, suffix: str) -> bool:
    """Excludes a model's custom code, which may follow other conventions or run only on GPUs."""
    return type(layer).__module__.startswith("transformers.") and type(layer).__name__.endswith(suffix)


def _list_arguments(layer: nn.Module) -> list[str]:
    return list(inspect.signature(layer.forward).parameters)

"""Speeds up training with faster forms of LoRA layers, RMSNorm and rotary embeddings.

They use only PyTorch's operators, and round activations where a bf16 model would. Weights keep their dtypes and names,
and modules are still called as modules, which ZeRO-3 and QLoRA need. In fp32, only LoRA layers change. A 16-bit model
without autocast runs its original code. benchmarks/gpu_estimate.py counts the savings. They replace the layers of
Transformers 5.19 and PEFT 0.21; drop one once it shows no saving there.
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

    def _is_fast(self, states: Tensor) -> bool:
        device_type = "cpu" if states.is_meta else states.device.type  # plans use the CPU's autocast setting
        return not self.is_bypassed and torch.is_autocast_enabled(device_type)


def use_fast_layers(model: "PreTrainedModel") -> None:
    """Switches the layers that have a fast form to it, and leaves all others alone. The model needs no weights."""
    from transformers.modeling_layers import GradientCheckpointingLayer

    for layer in model.modules():
        if _is_plain_lora(layer):
            _make_fast(layer, _AdapterFirst)
    for layer in model.get_decoder().modules():
        if _is_from_transformers(layer, "RotaryEmbedding") and _list_arguments(layer)[:1] == ["x"]:
            _make_fast(layer, _RoundedRotary)
        elif isinstance(layer, GradientCheckpointingLayer):  # not the final norm, because score heads need fp32
            _fuse_norms(layer)


class _AdapterFirst(FastLayer):
    """Scales LoRA's narrow product instead of the wide one, and skips PEFT's cast of the input to fp32.

    The frozen layer runs last, so gradient checkpointing can stop recomputing before a block's last large matmul. Its
    output is added in place, so a call allocates two wide tensors instead of PEFT's four.
    """

    def _is_fast(self, states: Tensor) -> bool:
        needs_no_cast = states.dtype == torch.float32  # the adapters' dtype
        return super()._is_fast(states) or (needs_no_cast and not self.is_bypassed)

    def forward(self, x: Tensor, *args: object, **kwargs: object) -> Tensor:
        is_plain_call = self.active_adapters == ["default"] and not args and not kwargs
        if self.disable_adapters or self.merged or not is_plain_call or not self._is_fast(x):
            return cast(Tensor, super().forward(x, *args, **kwargs))
        [name] = self.active_adapters
        narrow = self.lora_A[name](self.lora_dropout[name](x)) * self.scaling[name]
        return cast(Tensor, self.lora_B[name](narrow).add_(self.base_layer(x)))


class _FusedNorm(FastLayer):
    """Uses a fused kernel in fp32, and rounds the result once instead of once per layer that reads it."""

    weight_offset: int

    def forward(self, hidden_states: Tensor) -> Tensor:
        if not self._is_fast(hidden_states):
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
        if self._is_fast(x):
            x = x.detach().to(get_matmul_dtype(x))
        return super().forward(x, *args, **kwargs)


def _is_plain_lora(layer: nn.Module) -> bool:
    """Excludes variants such as DoRA, and adapters with a bias, which would have to be scaled too."""
    if not hasattr(layer, "lora_A"):  # PEFT is slow to import
        return False
    from peft.tuners.lora import Linear

    return type(layer) is Linear and not layer.lora_variant and not any(layer.lora_bias.values())


def _fuse_norms(block: nn.Module) -> None:
    for layer in block.modules():
        if _is_from_transformers(layer, "RMSNorm") and (offset := _find_weight_offset(layer)) is not None:
            layer.weight_offset = offset
            _make_fast(layer, _FusedNorm)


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


def _make_fast(layer: nn.Module, mixin: type) -> None:
    add_mixin(layer, mixin)
    layer.is_bypassed = False

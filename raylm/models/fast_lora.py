"""A LoRA layer that dispatches few operations, since Python's time for them limits a GPU at small batch sizes.

PEFT casts, multiplies, scales and adds in separate operations for every adapter. Here, a block rounds and scales all
its adapters' matrices at once, and an adapter's product is accumulated straight into the frozen layer's output. The
weights stay in fp32 under their own names, and every module is still called as a module.
"""

from collections.abc import Sequence
from typing import cast

import torch
from torch import Tensor, nn
from torch.autograd.function import FunctionCtx, once_differentiable
from torch.nn import functional

from raylm.models.fast_layers import FastLayer, make_fast
from raylm.models.structure import add_mixin
from raylm.utils.dtypes import get_matmul_dtype

_ADAPTER = "default"


class _FastLora(FastLayer):
    """A mixin for PEFT's linear layer. It also skips PEFT's cast of the input to fp32."""

    factors: Sequence[Tensor] = ()
    """While its block runs: A, and B times the scaling, in the matmuls' dtype. Otherwise, autocast converts them."""
    accumulates = False
    """Whether the adapter runs after the frozen layer, and adds to its output within the matmul."""

    def forward(self, x: Tensor, *args: object, **kwargs: object) -> Tensor:
        has_factors = bool(self.factors) and self.factors[0].dtype == get_matmul_dtype(x)  # a router may leave autocast
        if args or kwargs or not (has_factors or self.is_fast(x)):
            return cast(Tensor, super().forward(x, *args, **kwargs))
        down, up = self.factors if has_factors else (None, None)
        rows = x.reshape(-1, x.shape[-1])
        narrow = self.lora_A[_ADAPTER](self.lora_dropout[_ADAPTER](rows), down)
        if not has_factors:
            narrow = narrow * self.scaling[_ADAPTER]
        if has_factors and self.accumulates:
            output = self.lora_B[_ADAPTER](narrow, up, into=self.base_layer(rows))
        else:
            output = self.lora_B[_ADAPTER](narrow, up)
            output.add_(self.base_layer(x).reshape(output.shape))
        return cast(Tensor, output.view(*x.shape[:-1], output.shape[-1]))

    def is_fast(self, states: Tensor) -> bool:
        is_active = self.active_adapters == [_ADAPTER] and not (self.disable_adapters or self.merged)
        needs_no_cast = states.dtype == torch.float32 and not self.is_bypassed  # the adapters' dtype
        return is_active and (needs_no_cast or super().is_fast(states))


def use_fast_lora(model: nn.Module) -> None:
    """Switches a model's plain LoRA layers to the fast form. The model needs no weights."""
    from transformers.modeling_layers import GradientCheckpointingLayer

    for layer in filter(_is_plain_lora, model.modules()):
        make_fast(layer, _FastLora)
        add_mixin(layer.lora_A[_ADAPTER], _Factor)
        add_mixin(layer.lora_B[_ADAPTER], _Factor)
    for block in (module for module in model.modules() if isinstance(module, GradientCheckpointingLayer)):
        if layers := tuple(layer for layer in block.modules() if isinstance(layer, _FastLora)):
            add_mixin(block, _RoundsFactors)
            block.fast_lora_layers = layers


class _Factor(nn.Module):
    """A mixin for an adapter's A or B, which can use a converted copy of its weight."""

    def forward(self, x: Tensor, weight: Tensor | None = None, into: Tensor | None = None) -> Tensor:
        weight = self.weight if weight is None else weight
        return functional.linear(x, weight) if into is None else into.addmm_(x, weight.t())


class _RoundsFactors(nn.Module):
    """A mixin for a block, which sets its layers' `factors` while it runs."""

    fast_lora_layers: tuple[_FastLora, ...]

    def forward(self, *args: object, **kwargs: object) -> object:
        if torch.compiler.is_compiling():  # Inductor fuses the casts and additions
            return super().forward(*args, **kwargs)
        try:
            if args and isinstance(args[0], Tensor):
                self._set_factors(args[0])
            return super().forward(*args, **kwargs)
        finally:
            for layer in self.fast_lora_layers:
                layer.__dict__["factors"] = ()  # a module's own `__setattr__` is slow

    def _set_factors(self, states: Tensor) -> None:
        layers = [layer for layer in self.fast_lora_layers if layer.is_fast(states)]
        weights = [factor[_ADAPTER].weight for layer in layers for factor in (layer.lora_A, layer.lora_B)]
        if not weights or hasattr(weights[0], "ds_id"):  # ZeRO-3 only gathers a weight when its module runs
            return
        scales = [scale for layer in layers for scale in (1.0, layer.scaling[_ADAPTER])]
        factors = _ConvertFactors.apply(get_matmul_dtype(states), scales, *weights)
        # With the frozen layer last, gradient checkpointing stops recomputing before a block's last large matmul.
        is_recomputed = self.gradient_checkpointing and self.training
        for index, layer in enumerate(layers):
            accumulates = not is_recomputed and type(layer.base_layer) is nn.Linear  # others may still need the output
            layer.__dict__.update(factors=factors[2 * index : 2 * index + 2], accumulates=accumulates)


class _ConvertFactors(torch.autograd.Function):
    """Converts and scales many small matrices with two kernels in each direction."""

    @staticmethod
    def forward(ctx: FunctionCtx, dtype: torch.dtype, scales: list[float], *weights: Tensor) -> tuple[Tensor, ...]:
        ctx.set_materialize_grads(False)  # an expert without tokens must get no gradient, rather than zeros
        ctx.scales = scales
        ctx.weight_dtype = weights[0].dtype
        return tuple(_convert(weights, scales, dtype))

    @staticmethod
    @once_differentiable
    def backward(ctx: FunctionCtx, *gradients: Tensor | None) -> tuple[Tensor | None, ...]:
        present = [gradient for gradient in gradients if gradient is not None]
        scales = [scale for scale, gradient in zip(ctx.scales, gradients, strict=True) if gradient is not None]
        converted = iter(_convert(present, scales, ctx.weight_dtype) if present else ())
        return None, None, *(None if gradient is None else next(converted) for gradient in gradients)


def _convert(tensors: Sequence[Tensor], scales: Sequence[float], dtype: torch.dtype) -> list[Tensor]:
    copies = [torch.empty_like(tensor, dtype=dtype) for tensor in tensors]
    torch._foreach_copy_(copies, list(tensors))
    if scaled := [index for index, scale in enumerate(scales) if scale != 1]:
        torch._foreach_mul_([copies[index] for index in scaled], [scales[index] for index in scaled])
    return copies


def _is_plain_lora(layer: nn.Module) -> bool:
    """Excludes variants such as DoRA, and adapters with a bias, which would have to be scaled too."""
    if not hasattr(layer, "lora_A"):  # PEFT is slow to import
        return False
    from peft.tuners.lora import Linear

    if type(layer) is not Linear or _ADAPTER not in layer.lora_A:
        return False
    return not (layer.lora_variant or any(layer.lora_bias.values()))

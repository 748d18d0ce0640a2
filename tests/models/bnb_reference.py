"""bitsandbytes' 4-bit weights in plain fp32 PyTorch. Its own kernels give different results on different CPUs."""

from typing import Any

import torch
from torch import Tensor, nn


def dequantize(packed: Tensor, state: Any) -> Tensor:
    """Returns the fp32 matrix for the results of `quantize_4bit`."""
    scales = state.absmax
    if state.nested:
        scales = _look_up(scales, state.state2, state.state2.absmax) + state.offset
    pairs = packed.flatten().view(torch.uint8)
    codes = torch.stack([pairs >> 4, pairs & 15], dim=1).flatten()
    return _look_up(codes[: state.shape.numel()], state, scales).view(state.shape)


def dequantize_model(model: Any) -> Any:
    """Replaces a model's 4-bit layers with ordinary linear layers, and returns the model in fp32."""
    for name, layer in list(model.named_modules()):
        if hasattr(layer, "quant_state"):
            linear = nn.Linear(layer.in_features, layer.out_features, bias=False)
            linear.weight.data = dequantize(layer.weight.data, layer.weight.quant_state)
            linear.bias = layer.bias
            model.set_submodule(name, linear)
    return nn.Module.float(model)  # Transformers refuses to convert a model that it loaded as quantized


def _look_up(codes: Tensor, state: Any, scales: Tensor) -> Tensor:
    return state.code[codes.long()] * scales.repeat_interleave(state.blocksize)[: len(codes)]

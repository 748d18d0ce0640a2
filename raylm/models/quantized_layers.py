"""Runs compressed-tensors models loaded by Transformers.

Transformers decompresses all layers in the first call of the full model. That needs the memory of the original model,
and never happens if only the decoder is called, as for losses. Here, each layer decompresses its weight when it is
called, and quantizes its input activations if the configuration says so. The arithmetic matches compressed-tensors.
This module can go once Transformers decompresses layer by layer; 5.19 doesn't.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING

import torch
from torch import Tensor, nn

if TYPE_CHECKING:
    from transformers import PreTrainedModel

COMPRESSED_TENSORS = "compressed-tensors"
"""`quant_method` in config.json."""


def find_quantized_layers(model: nn.Module) -> dict[str, nn.Linear]:
    """Returns the linear layers that the configuration declares as quantized, by name. Empty for other models."""
    return {
        name: module
        for name, module in model.named_modules()
        if isinstance(module, nn.Linear) and hasattr(module, "quantization_scheme")
    }


def decompress_on_call(model: "PreTrainedModel") -> None:
    """Makes each quantized layer of a loaded model decompress its weight for the duration of a call."""
    from compressed_tensors.compressors import decompress_module

    model.hf_quantizer.compressor.remove_decompression_hook(model)
    for layer in find_quantized_layers(model).values():
        layer.forward = partial(_forward, layer)
    for module in model.modules():
        if not isinstance(module, nn.Linear) and _is_compressed(module):  # an embedding
            decompress_module(module)


def decompress_layers(model: nn.Module, dtype: torch.dtype) -> None:
    """Permanently decompresses all quantized layers to the compute dtype, which speeds up forward passes."""
    for layer in filter(_is_compressed, find_quantized_layers(model).values()):
        from compressed_tensors.quantization import QuantizationStatus

        layer.weight = nn.Parameter(dequantize_weight(layer).to(dtype), requires_grad=False)
        layer.quantization_status = QuantizationStatus.DECOMPRESSED
        if hasattr(layer, "weight_packed"):
            del layer.weight_packed


def dequantize_weight(layer: nn.Linear) -> Tensor:
    """Returns the weight of a quantized layer, (out, in). It is fp32 unless `decompress_layers` has stored it."""
    from compressed_tensors.compressors import BaseCompressor

    if not _is_compressed(layer):
        return layer.weight
    scheme = layer.quantization_scheme
    tensors = {name: tensor.data for name, tensor in layer.named_parameters(recurse=False)}
    tensors["weight_scale"] = tensors["weight_scale"].float()  # the weight gets the data type of its scales
    compressor = BaseCompressor.get_value_from_registry(scheme.format)
    return compressor.decompress(tensors, scheme)["weight"]


@contextmanager
def disable_input_quantization(model: nn.Module) -> Iterator[None]:
    """Disables input quantization within the block. It amplifies tiny differences, which would make two correct
    attention implementations appear to disagree."""
    layers = find_quantized_layers(model).values()
    for layer in layers:
        layer.quantization_enabled = False
    try:
        yield
    finally:
        for layer in layers:
            layer.quantization_enabled = True


def _is_compressed(module: nn.Module) -> bool:
    return getattr(module, "quantization_status", None) == "compressed"


def _forward(layer: nn.Linear, inputs: Tensor) -> Tensor:
    from compressed_tensors.quantization.lifecycle.forward import forward_quantize

    input_quantization = layer.quantization_scheme.input_activations
    if input_quantization and getattr(layer, "quantization_enabled", True):
        tokens = inputs.reshape(1, -1, inputs.shape[-1])  # with other shapes, tokens would share a scale
        inputs = forward_quantize(layer, tokens, "input", input_quantization).view(inputs.shape)
    return nn.functional.linear(inputs, dequantize_weight(layer).to(inputs.dtype), layer.bias)

"""Data types of the weights in memory: fp32 for trainable ones, that of the model's files for most frozen ones."""

from typing import Any

import torch
from torch import nn

from raylm.models.quantized_layers import decompress_layers
from raylm.models.structure import unwrap_model


def select_weights_kept_as_stored(model: Any, precision: str) -> set[nn.Parameter]:
    """Returns the frozen weights that keep the data type of the model's files.

    Autocast converts them for each product, so the results are the same. precision: that of a step; fp32 steps have no
    autocast. Norms, biases, score heads and scaled embeddings need fp32. So do weights that PEFT adds updates to,
    because rounding the sum would lose small updates.
    """
    if precision == "fp32":
        return set()
    causal = unwrap_model(model)
    embedding = causal.get_input_embeddings()
    others = set() if causal.get_output_embeddings() else {*causal.score.parameters()}
    for module in causal.modules():
        if isinstance(module, nn.Embedding) and (module is not embedding or _scales(module)):
            others.add(module.weight)
        if hasattr(module, "get_merged_weights"):  # trained rows of tokens
            others.add(module.base_layer.weight)
    return {weight for weight in causal.parameters() if weight.ndim > 1 and not weight.requires_grad} - others


def _scales(embedding: nn.Embedding) -> bool:
    """FSDP replaces the class of a module, but not its forward pass."""
    return type(embedding).forward is not nn.Embedding.forward


def convert_weights(model: Any, precision: str) -> None:
    """Converts the weights of a model to fp32, except those of weights_as_stored. Decompresses quantized layers."""
    decompress_layers(model, torch.bfloat16 if precision == "bf16" else torch.float32)
    stored = select_weights_kept_as_stored(model, precision)
    model._apply(lambda tensor: tensor if tensor in stored or not tensor.is_floating_point() else tensor.float())

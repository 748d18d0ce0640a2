"""Data types of the weights in memory: fp32 for trainable ones, that of the model's files for most frozen ones."""

from typing import TYPE_CHECKING

import torch
from torch import nn

from raylm.models.quantized_layers import decompress_layers
from raylm.models.structure import unwrap_model

if TYPE_CHECKING:
    from peft import PeftModel
    from transformers import PreTrainedModel


def select_weights_kept_as_stored(model: "PreTrainedModel | PeftModel", precision: str) -> set[nn.Parameter]:
    """Returns the frozen weights that keep the data type of the model's files.

    Autocast converts them for each product, so the results are the same. precision: that of a step; fp32 steps have no
    autocast. Norms, biases, score heads and scaled embeddings need fp32. So do weights that PEFT adds updates to,
    because rounding the sum would lose small updates.
    """
    if precision == "fp32":
        return set()
    unwrapped = unwrap_model(model)
    embedding = unwrapped.get_input_embeddings()
    needs_fp32: set[nn.Parameter] = set()
    if not unwrapped.get_output_embeddings():
        needs_fp32.update(unwrapped.score.parameters())
    for module in unwrapped.modules():
        if isinstance(module, nn.Embedding) and (module is not embedding or _is_scaled(module)):
            needs_fp32.add(module.weight)
        if hasattr(module, "get_merged_weights"):  # trainable tokens
            needs_fp32.add(module.base_layer.weight)
    return {weight for weight in unwrapped.parameters() if weight.ndim > 1 and not weight.requires_grad} - needs_fp32


def _is_scaled(embedding: nn.Embedding) -> bool:
    """Returns whether an embedding has its own forward pass, which scales. FSDP replaces the class of a module, but not
    its forward pass."""
    return type(embedding).forward is not nn.Embedding.forward


def select_autocast_matrices(block: nn.Module) -> set[nn.Parameter]:
    """Returns the weights of a decoder block that are used only in products under autocast: the matrices of linear
    layers and of experts.

    A step gives the same results if they are stored in its own data type, instead of fp32. All other parameters must
    not be rounded: norms, biases, convolutions, Mamba's `A_log`, and routers, of which some turn autocast off.
    """
    from transformers.pytorch_utils import Conv1D

    matrices: set[nn.Parameter] = set()
    for module in block.modules():
        if isinstance(module, nn.Linear | Conv1D):  # GPT-2's Conv1D is a linear layer
            matrices.update(weight for weight in module.parameters(recurse=False) if weight.ndim == 2)
        elif type(module).__name__.endswith("Experts"):
            matrices.update(weight for weight in module.parameters(recurse=False) if weight.ndim == 3)
    return matrices


def convert_weights(model: "PreTrainedModel | PeftModel", precision: str) -> None:
    """Decompresses quantized layers, and converts weights to fp32, except `select_weights_kept_as_stored`."""
    decompress_layers(model, torch.bfloat16 if precision == "bf16" else torch.float32)
    stored = select_weights_kept_as_stored(model, precision)
    model._apply(lambda tensor: tensor if tensor in stored or not tensor.is_floating_point() else tensor.float())

"""Finds the decoder blocks of a model by its structure."""

from typing import Any, NamedTuple

import torch
from torch import nn

from raylm.errors import ModelError


def get_decoder_blocks(model: Any) -> nn.ModuleList:
    """Returns the decoder blocks of a transformers or PEFT model.

    They are the largest list of modules of one class with as many entries as the configuration has layers. Raises
    ModelError if there is no such list.
    """
    causal = unwrap_model(model)
    number = getattr(causal.config.get_text_config(), "num_hidden_layers", None)
    lists = [
        module
        for module in causal.modules()
        if isinstance(module, nn.ModuleList) and len(module) == number and len({type(part) for part in module}) == 1
    ]
    if not lists:
        raise ModelError(
            causal.name_or_path, f"no list of {number} decoder blocks was found in it.", "Use training.strategy=ddp."
        )
    return max(lists, key=lambda blocks: sum(parameter.numel() for parameter in blocks.parameters()))


def get_untied_embeddings(model: Any) -> tuple[Any, Any]:
    """Returns the embedding and the output layer if they are plain layers with separate weights, otherwise (None,
    None)."""
    causal = unwrap_model(model)
    embedding = causal.get_input_embeddings()
    head = causal.get_output_embeddings()
    are_plain = isinstance(embedding, nn.Embedding) and type(head) is nn.Linear
    return (embedding, head) if are_plain and embedding.weight is not head.weight else (None, None)


class OutputLayer(NamedTuple):
    """The layer that turns hidden states into logits.

    weight, bias: (vocab_size, hidden_size) and (vocab_size,). cap: the logits are cap x tanh(logits / cap) (Gemma 2).
    """

    weight: torch.Tensor
    bias: torch.Tensor | None = None
    cap: float | None = None


def get_output_layer(causal: Any) -> OutputLayer:
    """Returns the output layer of a language model, including trained rows of new tokens."""
    head = causal.get_output_embeddings()
    cap = getattr(causal.config.get_text_config(), "final_logit_softcapping", None)
    rows = getattr(head, "token_adapter", head)
    if hasattr(rows, "get_merged_weights"):  # the attribute `weight` does not include trained rows
        return OutputLayer(rows.get_merged_weights(rows.active_adapters), None, cap)
    return OutputLayer(head.weight, getattr(head, "bias", None), cap)


def get_logit_scale(causal: Any) -> float:
    """Returns the factor by which a language model multiplies its logits: 1 for most models and for reward models."""
    if causal.get_output_embeddings() is None:
        return 1.0
    config = causal.config.get_text_config()
    factors = [getattr(config, name, None) or 1.0 for name in ("logit_scale", "lm_head_multiplier", "logits_scaling")]
    return float(factors[0] * factors[1] / factors[2])


def get_head(causal: Any) -> Any:
    """Returns the output layer of a language model, or the score head of a reward model."""
    return causal.get_output_embeddings() or causal.score


def unwrap_model(model: Any) -> Any:
    """Returns the transformers model inside a PEFT model, or the model itself."""
    return model.get_base_model() if hasattr(model, "get_base_model") else model

"""Takes finished rows out of a Transformers batch. `generate` would compute them until the last row has ended."""

import inspect
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from raylm.models.structure import unwrap_model

if TYPE_CHECKING:
    from peft import PeftModel
    from transformers import PreTrainedModel
    from transformers.generation import GenerateDecoderOnlyOutput

_OWN_CACHE_TYPES = ("minimax",)
"""Their caches keep states that `reorder_cache` misses."""


def can_drop_rows(network: "PreTrainedModel | PeftModel") -> bool:
    """Returns whether `generate` can continue from this model's cache."""
    model = unwrap_model(network)
    takes_cache = "past_key_values" in inspect.signature(model.forward).parameters
    return takes_cache and model.config.model_type not in _OWN_CACHE_TYPES


def continue_with_rows(
    network: "PreTrainedModel | PeftModel", output: "GenerateDecoderOnlyOutput", mask: Tensor, rows: Sequence[int]
) -> dict[str, Any]:
    """Returns the inputs with which `generate` continues only these rows of its last output.

    Args:
        mask: The attention mask that the last call started with.
    """
    kept = torch.tensor(rows, device=output.sequences.device)
    output.past_key_values.reorder_cache(kept)
    for module in network.modules():
        if getattr(module, "rope_deltas", None) is not None:  # Qwen's vision models keep these outside the cache
            module.rope_deltas = module.rope_deltas[kept]
    num_new = output.sequences.shape[1] - mask.shape[1]
    return {
        "input_ids": output.sequences[kept],
        "attention_mask": torch.nn.functional.pad(mask[kept], (0, num_new), value=1),
        "past_key_values": output.past_key_values,
    }

"""Takes finished rows out of a Transformers batch. `generate` would compute them until the last row has ended."""

import inspect
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor
from transformers import Cache

from raylm.models.structure import unwrap_model

if TYPE_CHECKING:
    from peft import PeftModel
    from transformers import PreTrainedModel
    from transformers.generation import GenerateDecoderOnlyOutput


def can_continue(network: "PreTrainedModel | PeftModel") -> bool:
    """Returns whether `generate` can continue from this model's cache."""
    return "past_key_values" in inspect.signature(unwrap_model(network).forward).parameters


def can_drop_rows(cache: Cache) -> bool:
    """Returns False if a model has its own cache classes, since `reorder_cache` misses the extra states of some."""
    return all(type(part).__module__ == Cache.__module__ for part in (cache, *cache.layers))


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

"""Sparse attention, in which an indexer picks the keys for each query (Qwen 4, Mistral Large 4, DeepSeek V3.2).

Transformers turns the picks into a mask, so these models need `sdpa` or `eager`, and their memory grows with the square
of a micro-batch's length. Picking has no gradient, so indexers are never trained.
"""

from typing import TYPE_CHECKING

import torch
from torch import Tensor, nn

from raylm.models.attention.prefixes import compute_boundaries
from raylm.utils.device import copy_to_device

if TYPE_CHECKING:
    from transformers import PreTrainedConfig


def has_sparse_attention(hf_config: "PreTrainedConfig") -> bool:
    """Returns whether any of a model's layers has an indexer."""
    return "indexed_attention" in (getattr(hf_config.get_text_config(), "layer_types", None) or ())


def find_indexers(model: nn.Module) -> nn.ModuleList:
    """Returns the modules that pick the keys."""
    return nn.ModuleList(module for name, module in model.named_modules() if name.endswith(".indexer"))


def build_sparse_arguments(seq_lengths: Tensor, device: torch.device) -> dict[str, Tensor]:
    """Returns the arguments that keep packed sequences apart, since these models don't find them in `position_ids`.
    Indexers read `cu_seq_lens_q`, and Qwen 4's n-gram embeddings read `seq_idx`.

    Args:
        seq_lengths: (sequences,) int64, on the CPU.
        device: The model's device.
    """
    return {
        "cu_seq_lens_q": compute_boundaries(seq_lengths.tolist(), device),
        "seq_idx": copy_to_device(torch.repeat_interleave(seq_lengths).int()[None], device),
    }

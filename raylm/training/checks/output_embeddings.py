"""Reads individual tokens' output embeddings from disk, without loading the model."""

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import torch
from torch import Tensor

if TYPE_CHECKING:
    from transformers import PreTrainedConfig

_HEADS = ("lm_head.weight", "embed_out.weight", "output.weight")
_EMBEDDINGS = ("embed_tokens.weight", "wte.weight", "word_embeddings.weight", "embeddings.weight", "embed_in.weight")
"""Ends of the names in the files, which can differ from the names of the modules."""


def read_output_embeddings(
    files: Sequence[Path], hf_config: "PreTrainedConfig", token_ids: Sequence[int]
) -> Tensor | None:
    """Returns the weights of the output layer for some tokens, (tokens, hidden_size) fp32.

    Returns None if the layer is quantized or has an unknown name.

    Args:
        files: The model's weight files.
    """
    from safetensors import safe_open

    text_config = hf_config.get_text_config()
    is_tied = any(getattr(part, "tie_word_embeddings", False) for part in (hf_config, text_config))
    weight_names = _HEADS + _EMBEDDINGS if is_tied else _HEADS
    endings = tuple(f".{name}" for name in weight_names)
    for path in files:
        with safe_open(path, framework="pt") as file:
            for weight in (file.get_slice(name) for name in file.offset_keys() if f".{name}".endswith(endings)):
                if weight.get_shape()[0] == text_config.vocab_size and weight.get_dtype() in ("F32", "F16", "BF16"):
                    return torch.cat([weight[token : token + 1] for token in token_ids]).float()
    return None

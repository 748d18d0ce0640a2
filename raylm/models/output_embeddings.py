"""Reads the output embeddings of single tokens from the files of a model, without loading the model."""

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from raylm.config.shared import ModelConfig
from raylm.models.folder import read_json, resolve_model_folder

if TYPE_CHECKING:
    from transformers import PreTrainedConfig

_HEADS = ("lm_head.weight", "embed_out.weight", "output.weight")
_EMBEDDINGS = ("embed_tokens.weight", "wte.weight", "word_embeddings.weight", "embeddings.weight", "embed_in.weight")
"""Ends of the names in the files, which can differ from the names of the modules."""


def read_output_embeddings(
    config: ModelConfig, hf_config: "PreTrainedConfig", token_ids: Sequence[int], *, download: bool
) -> Tensor | None:
    """Returns the weights of the output layer for some tokens, (tokens, hidden_size) fp32.

    download: whether to download the file with the layer from the hub. Returns None if this file is not available, or
    if the layer is quantized or has an unknown name.
    """
    from safetensors import safe_open
    from transformers.utils import SAFE_WEIGHTS_INDEX_NAME, SAFE_WEIGHTS_NAME, cached_file

    def find(name: str) -> str | None:
        folder = resolve_model_folder(config.path, config.revision)
        try:
            path: str | None = cached_file(folder, name, revision=config.revision, local_files_only=not download)
        except OSError:
            return None
        return path

    text_config = hf_config.get_text_config()
    is_tied = any(getattr(part, "tie_word_embeddings", False) for part in (hf_config, text_config))
    weight_names = _HEADS + _EMBEDDINGS if is_tied else _HEADS
    endings = tuple(f".{name}" for name in weight_names)
    file_names = [SAFE_WEIGHTS_NAME]
    if index := find(SAFE_WEIGHTS_INDEX_NAME):
        weight_map = read_json(Path(index))["weight_map"]
        file_names = sorted({file for name, file in weight_map.items() if f".{name}".endswith(endings)})
    for path in filter(None, map(find, file_names)):
        with safe_open(path, framework="pt") as file:
            for weight in (file.get_slice(name) for name in file.offset_keys() if f".{name}".endswith(endings)):
                if weight.get_shape()[0] == text_config.vocab_size and weight.get_dtype() in ("F32", "F16", "BF16"):
                    return torch.cat([weight[token : token + 1] for token in token_ids]).float()
    return None

"""Full-size models that have no weights, for planning."""

from pathlib import Path

import torch
from safetensors.torch import save_file
from transformers import LlamaConfig

LLAMA_3_8B = {
    "hidden_size": 4096,
    "intermediate_size": 14336,
    "num_attention_heads": 32,
    "num_key_value_heads": 8,
    "vocab_size": 128256,
}


def save_without_weights(config: LlamaConfig, folder: Path) -> Path:
    config.save_pretrained(folder)
    save_file({"only": torch.zeros(1, dtype=torch.bfloat16)}, folder / "model.safetensors")
    return folder

"""Writes a Llama with published shapes and random weights: `python -m benchmarks.gpu.random_model NAME FOLDER`.

It's a program of its own, so that the benchmark's main process never holds GPU memory.
"""

import json
import sys
from dataclasses import dataclass

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer, LlamaConfig

from benchmarks.serve_startup import SMOLLM2
from tests.support.tiny_model import build_tokenizer

_SIZES = ("hidden_size", "intermediate_size", "num_hidden_layers", "num_attention_heads", "num_key_value_heads")


@dataclass(frozen=True)
class Shape:
    """A model's `_SIZES`, and the other settings that its speed and memory depend on."""

    sizes: tuple[int, int, int, int, int]
    vocab_size: int
    is_tied: bool = False
    dtype: torch.dtype = torch.bfloat16


SHAPES = {
    "llama-3.1-8b": Shape((4096, 14336, 32, 32, 8), 128_256),
    "llama-3.2-1b": Shape((2048, 8192, 16, 32, 8), 128_256, is_tied=True),
    "llama-2-7b": Shape((4096, 11008, 32, 32, 32), 32_000, dtype=torch.float16),
    "tiny": Shape((64, 128, 3, 1, 1), 320),
}
_SMOLLM2_VOCAB_SIZE = 49_152


def write_model(shape: Shape, folder: str) -> int:
    """Writes a model with SmolLM2's tokenizer if that fits, and otherwise a token per byte. Returns its size."""
    tokenizer = AutoTokenizer.from_pretrained(SMOLLM2) if shape.vocab_size >= _SMOLLM2_VOCAB_SIZE else build_tokenizer()
    config = LlamaConfig(
        **dict(zip(_SIZES, shape.sizes, strict=True)),
        vocab_size=shape.vocab_size,
        tie_word_embeddings=shape.is_tied,
        max_position_embeddings=4096,
        bos_token_id=tokenizer.bos_token_id,
        eos_token_id=tokenizer.eos_token_id,
    )
    torch.manual_seed(0)
    with torch.device("cuda" if torch.cuda.is_available() else "cpu"):
        model = AutoModelForCausalLM.from_config(config, dtype=shape.dtype)
    with torch.no_grad():  # so that it only generates tokens that have a text, and never stops early
        model.lm_head.weight[len(tokenizer) :] *= 0.1
        model.lm_head.weight[tokenizer.all_special_ids] *= 0.1
    model.save_pretrained(folder, max_shard_size="5GB")
    tokenizer.save_pretrained(folder)
    return model.num_parameters()


if __name__ == "__main__":
    print(json.dumps({"parameters": write_model(SHAPES[sys.argv[1]], sys.argv[2])}))

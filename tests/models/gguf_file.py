"""A tiny GGUF file with random weights and any tokenizer."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

CONTROL = 3
TOKENS = [*"abcdefghijklmnopqrstuvwxyz", "ab"]


def write_gguf(
    file: Path, model: str, tokens: Sequence[str], *, control: Sequence[str], settings: Mapping[str, Any]
) -> dict[str, np.ndarray]:
    """Writes a one-layer Llama and returns its tensors.

    Args:
        model: `llama` for SentencePiece, `gpt2` for a byte-level tokenizer, which merges a and b.
        settings: Further keys of `tokenizer.ggml`.
    """
    from gguf import GGUFWriter

    writer = GGUFWriter(str(file), "llama")
    sizes = {"block_count": 1, "context_length": 64, "embedding_length": 32, "feed_forward_length": 64}
    for key, value in sizes.items():
        writer.add_uint32(f"llama.{key}", value)
    writer.add_head_count(2)
    writer.add_head_count_kv(2)
    writer.add_layer_norm_rms_eps(1e-5)
    writer.add_tokenizer_model(model)
    writer.add_token_list(tokens)
    writer.add_token_scores([0.0] * len(tokens))
    writer.add_token_types([CONTROL if token in control else 1 for token in tokens])
    if model == "gpt2":
        writer.add_token_merges(["a b"])
    for key, value in settings.items():
        add = {bool: writer.add_bool, int: writer.add_uint32, str: writer.add_string}[type(value)]
        add(f"tokenizer.ggml.{key}", value)
    rng = np.random.default_rng(0)
    shapes = {
        "token_embd.weight": (len(tokens), 32),
        "output.weight": (len(tokens), 32),
        "output_norm.weight": (32,),
        "blk.0.attn_norm.weight": (32,),
        "blk.0.ffn_norm.weight": (32,),
        **{f"blk.0.attn_{part}.weight": (32, 32) for part in ("q", "k", "v", "output")},
        "blk.0.ffn_gate.weight": (64, 32),
        "blk.0.ffn_up.weight": (64, 32),
        "blk.0.ffn_down.weight": (32, 64),
    }
    arrays = {name: rng.standard_normal(shape).astype(np.float32) for name, shape in shapes.items()}
    for name, array in arrays.items():
        writer.add_tensor(name, array)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return arrays

"""Prompts and draft heads for speculative decoding."""

import json
import random
from pathlib import Path
from typing import Any

import torch


def prompts(count: int, vocabulary: int, *, seed: int = 0) -> list[list[int]]:
    """Returns token ids of different lengths, with repetitions that n-grams find."""
    draw = random.Random(seed)
    pieces = [[draw.randrange(3, vocabulary) for _ in range(draw.randint(3, 9))] for _ in range(count)]
    return [(piece * 8)[: draw.randint(10, 40)] for piece in pieces]


def write_head(target: Path, folder: Path, weights: dict[str, torch.Tensor], **config: Any) -> str:
    """Writes a draft head in its published form: weights with their own names, and a configuration."""
    from safetensors.torch import save_file

    folder.mkdir()
    settings = {**json.loads((target / "config.json").read_text()), "num_hidden_layers": 1, **config}
    (folder / "config.json").write_text(json.dumps(settings))
    save_file(weights, folder / "model.safetensors", metadata={"format": "pt"})
    return str(folder)


def eagle3_head(target: Path, folder: Path) -> str:
    """A random decoder layer on the hidden states of three layers, with its own output layer."""
    config = json.loads((target / "config.json").read_text())
    hidden = config["hidden_size"]
    inner = config["intermediate_size"]
    keys = hidden // config["num_attention_heads"] * config["num_key_value_heads"]
    shapes = {
        "fc": (hidden, 3 * hidden),
        "midlayer.self_attn.q_proj": (hidden, 2 * hidden),
        "midlayer.self_attn.k_proj": (keys, 2 * hidden),
        "midlayer.self_attn.v_proj": (keys, 2 * hidden),
        "midlayer.self_attn.o_proj": (hidden, hidden),
        "midlayer.mlp.gate_proj": (inner, hidden),
        "midlayer.mlp.up_proj": (inner, hidden),
        "midlayer.mlp.down_proj": (hidden, inner),
        "lm_head": (config["vocab_size"], hidden),
    }
    torch.manual_seed(4)
    weights = {f"{name}.weight": torch.randn(shape) * 0.1 for name, shape in shapes.items()}
    for norm in ("midlayer.hidden_norm", "midlayer.input_layernorm", "midlayer.post_attention_layernorm", "norm"):
        weights[f"{norm}.weight"] = torch.ones(hidden)
    own = {"architectures": ["LlamaForCausalLMEagle3"], "draft_vocab_size": config["vocab_size"]}
    return write_head(target, folder, weights, **own, tie_word_embeddings=False)


def dflash_head(target: Path, folder: Path) -> str:
    """A random Qwen 3 layer on the hidden states of two layers, which proposes blocks of four with the target's output
    layer."""
    from transformers import Qwen3Config, Qwen3Model

    config = json.loads((target / "config.json").read_text())
    sizes = {key: config[key] for key in ("hidden_size", "intermediate_size", "num_attention_heads", "head_dim")}
    torch.manual_seed(5)
    layer = Qwen3Config(**sizes, num_key_value_heads=config["num_key_value_heads"], num_hidden_layers=1, vocab_size=8)
    weights = Qwen3Model(layer).state_dict()
    del weights["embed_tokens.weight"]
    hidden = config["hidden_size"]
    weights["fc.weight"] = torch.randn(hidden, 2 * hidden) * 0.1
    weights["hidden_norm.weight"] = torch.ones(hidden)
    own = {"model_type": "qwen3", "architectures": ["DFlashDraftModel"], "block_size": 4}
    return write_head(target, folder, weights, **own, dflash_config={"mask_token_id": 3, "target_layer_ids": [1, 4]})

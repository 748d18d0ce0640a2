from pathlib import Path
from typing import Any

import pytest
import torch

from raylm.config.shared import ModelConfig
from raylm.errors import ModelError
from raylm.models.load import build_meta_model
from raylm.models.structure import get_decoder_blocks
from tests.support.architectures import save_tiny_model

SMALL = {"num_hidden_layers": 3, "hidden_size": 32, "num_attention_heads": 4, "vocab_size": 64}


@pytest.mark.parametrize(
    ("kind", "options"),
    [
        ("llama", {}),
        ("mistral", {}),
        ("qwen2", {}),
        ("qwen3", {}),
        ("gemma", {"head_dim": 8}),
        ("phi", {}),
        ("phi3", {"pad_token_id": 0}),
        ("gpt_neox", {}),
        ("opt", {"word_embed_proj_dim": 32, "ffn_dim": 64}),
        ("gpt2", {"n_layer": 3, "n_embd": 32, "n_head": 4}),
        ("jamba", {"attn_layer_period": 2, "attn_layer_offset": 0}),
        ("modernbert-decoder", {"pad_token_id": 0}),
        ("phi4_multimodal", {"pad_token_id": 0}),  # its towers are inside the decoder
        ("qwen3_moe", {"num_experts": 4, "moe_intermediate_size": 8}),
    ],
)
def test_blocks_are_found_in_every_architecture(kind: str, options: dict[str, Any]) -> None:
    from transformers import AutoConfig, AutoModelForCausalLM

    with torch.device("meta"):
        model = AutoModelForCausalLM.from_config(AutoConfig.for_model(kind, **{**SMALL, **options}))
    blocks = get_decoder_blocks(model)
    assert len(blocks) == 3
    assert any("attn" in name or "attention" in name for name, _ in blocks[0].named_modules())


def test_a_model_without_blocks_is_refused(tiny_model_dir: Any) -> None:
    from transformers import AutoModelForCausalLM

    model = AutoModelForCausalLM.from_pretrained(tiny_model_dir)
    del model.model.layers
    with pytest.raises(ModelError):
        get_decoder_blocks(model)


def test_blocks_are_found_beside_a_larger_tower_when_sharding_has_emptied_the_weights(tmp_path: Path) -> None:
    model = build_meta_model(ModelConfig(path=str(save_tiny_model("mllama", tmp_path))))
    model.model.vision_model.transformer.layers.extend(torch.nn.Linear(1, 1) for _ in range(100))
    for weight in model.parameters():
        weight.data = weight.new_empty(0)
    assert get_decoder_blocks(model) is model.model.language_model.layers

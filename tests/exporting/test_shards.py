"""Models that are written file by file match what Transformers writes."""

from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from transformers import AutoConfig, AutoModelForCausalLM

from raylm.config.trainer import LoraConfig
from raylm.exporting import shards
from raylm.exporting.shards import iterate_merged_tensors, iterate_unique_tensors, write_model
from raylm.models.lora.apply import add_lora
from tests.support.tiny_model import merge

SIZES = {
    "vocab_size": 300,
    "hidden_size": 32,
    "intermediate_size": 48,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "num_key_value_heads": 1,
    "head_dim": 16,
}
FAMILIES: dict[str, dict[str, Any]] = {
    "llama": {"tie_word_embeddings": True},
    "qwen3": {"tie_word_embeddings": False},
    "qwen3_moe": {"moe_intermediate_size": 16, "num_experts": 4, "num_experts_per_tok": 2},
}


def _files(folder: Path) -> dict[str, torch.Tensor]:
    return {name: tensor for file in folder.glob("*.safetensors") for name, tensor in load_file(file).items()}


METHODS: dict[str, dict[str, Any]] = {
    "full": {},
    "lora": {"target_modules": ("q_proj", "o_proj")},
    "all-linear": {"use_rslora": True},
    "dora": {"target_modules": ("q_proj", "o_proj"), "use_dora": True, "modules_to_save": ("norm",)},
}


@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize("family", FAMILIES)
def test_names_and_values_match_transformers(
    family: str, method: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shards, "MIN_SHARD_BYTES", 20_000)
    torch.manual_seed(0)
    config = AutoConfig.for_model(family, **SIZES, **FAMILIES[family])
    AutoModelForCausalLM.from_config(config).save_pretrained(tmp_path / "base")
    model = AutoModelForCausalLM.from_pretrained(tmp_path / "base")
    if method != "full":
        model.config.raylm_new_tokens = [290, 10]
        model = add_lora(model, LoraConfig(rank=2, **METHODS[method]), seed=0)
        for parameter in model.parameters():
            if parameter.requires_grad:
                torch.nn.init.normal_(parameter, std=0.1)
    weights = iterate_unique_tensors(model) if method == "full" else iterate_merged_tensors(model)
    write_model(model, weights, tmp_path / "streamed", torch.float32)
    whole = model if method == "full" else merge(model)
    whole.save_pretrained(tmp_path / "whole")
    expected = _files(tmp_path / "whole")
    found = _files(tmp_path / "streamed")
    assert len(list((tmp_path / "streamed").glob("*.safetensors"))) > 3
    assert found.keys() == expected.keys()
    # raylm merges with one fused addmm, which some processors round differently from PEFT's multiply, scale and add.
    tolerance = 0 if method == "full" else 1e-6
    torch.testing.assert_close(found, expected, rtol=tolerance, atol=tolerance)
    loaded = AutoModelForCausalLM.from_pretrained(tmp_path / "streamed")
    ids = torch.arange(20)[None]
    torch.testing.assert_close(loaded(ids).logits, whole(ids).logits)

"""config.json of an export keeps the keys of its base that transformers 5 renames."""

import json
from pathlib import Path
from typing import Any

import pytest
import torch
from transformers import AutoConfig, AutoModelForCausalLM

from raylm.exporting.save import export_model
from raylm.models.files.folder import read_json, write_model_folder
from tests.support.families import FAMILIES, SMALL


def test_an_export_of_qwen3_moe_has_num_experts(tmp_path: Path, tokenizer: Any) -> None:
    """Also if transformers 5 has written the base."""
    config = AutoConfig.for_model("qwen3_moe", **SMALL | FAMILIES["qwen3_moe"].settings)
    export_model(
        AutoModelForCausalLM.from_config(config), tokenizer, tmp_path / "a", dtype=torch.float32, end_tokens=()
    )
    assert read_json(tmp_path / "a/config.json")["num_experts"] == 4


def rewrite(base: Path, target: Path, **changes: Any) -> dict[str, Any]:
    """Loads a configuration, changes its text model, and returns the written keys."""
    config = AutoConfig.from_pretrained(base)
    config.get_text_config().update(changes)
    with write_model_folder(target, config) as scratch:
        config.save_pretrained(scratch)
    reloaded = AutoConfig.from_pretrained(target).get_text_config().to_dict()
    expected = config.get_text_config().to_dict()
    assert [key for key in expected if key != "_name_or_path" and reloaded[key] != expected[key]] == []
    return read_json(target / "config.json")


def write_base(folder: Path, model_type: str, keys: dict[str, Any]) -> Path:
    folder.mkdir()
    (folder / "config.json").write_text(json.dumps({"model_type": model_type, **keys}))
    return folder


@pytest.mark.parametrize(
    ("model_type", "keys"),
    [
        ("gpt_oss", {"num_experts": 4}),
        ("bloom", {"n_embed": 128, "num_attention_heads": 4}),
        ("cohere2", {"sliding_window_pattern": 2}),
        ("qwen3_next", {"full_attention_interval": 2}),
        ("nemotron_h", {"hybrid_override_pattern": "M*M-", "num_hidden_layers": 4, "mamba_d_conv": 3}),
        ("granitemoehybrid", {"layer_types": ["mamba", "attention"], "num_hidden_layers": 2}),
        ("llava", {"image_token_id": 5}),
        ("qwen2_5_vl", {"num_hidden_layers": 2, "rope_theta": 5e5}),
        ("llama", {"torch_dtype": "bfloat16", "rope_scaling": None}),
    ],
)
def test_the_keys_of_the_base_are_kept(tmp_path: Path, model_type: str, keys: dict[str, Any]) -> None:
    written = rewrite(write_base(tmp_path / "base", model_type, keys), tmp_path / "out")
    assert {key: written.get(key, "missing") for key in keys} == keys


def test_the_keys_of_a_part_are_kept(tmp_path: Path) -> None:
    base = write_base(tmp_path / "base", "qwen3_vl_moe", {"text_config": {"num_experts": 4}})
    assert rewrite(base, tmp_path / "out", num_experts=2)["text_config"]["num_experts"] == 2


def test_the_values_are_those_of_the_export_also_in_an_export_of_it(tmp_path: Path) -> None:
    base = write_base(tmp_path / "base", "qwen2_5_vl", {"vocab_size": 160_000})
    assert rewrite(base, tmp_path / "first", vocab_size=170_000)["vocab_size"] == 170_000
    assert rewrite(tmp_path / "first", tmp_path / "second", vocab_size=180_000)["vocab_size"] == 180_000
    base = write_base(tmp_path / "llama", "llama", {"torch_dtype": "bfloat16"})
    assert rewrite(base, tmp_path / "third", dtype=torch.float16)["torch_dtype"] == "float16"


def test_keys_that_no_longer_hold_are_not_kept(tmp_path: Path) -> None:
    keys = {"full_attention_interval": 2, "num_hidden_layers": 4, "temperature": 0.5, "quantization_config": {"a": 1}}
    config = AutoConfig.from_pretrained(write_base(tmp_path / "base", "qwen3_next", keys))
    del config.quantization_config
    with write_model_folder(tmp_path / "dequantized", config) as scratch:
        config.save_pretrained(scratch)
    assert read_json(tmp_path / "dequantized/config.json").keys().isdisjoint({"temperature", "quantization_config"})
    changes = {"num_hidden_layers": 1, "layer_types": ["full_attention"]}
    assert "full_attention_interval" not in rewrite(tmp_path / "base", tmp_path / "draft", **changes)

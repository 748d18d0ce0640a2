"""An export's config files keep the keys of its base that Transformers 5 renames or drops."""

import json
from pathlib import Path
from typing import Any

import pytest
import torch
from transformers import AutoConfig, AutoModelForCausalLM

import raylm
from raylm.exporting.save import export_model
from raylm.models.files.folder import read_json
from raylm.models.files.writing import write_model_folder
from raylm.models.tokenizer import load_tokenizer
from tests.support.families import FAMILIES, SMALL
from tests.support.in_process import train
from tests.support.stages import configure_sft
from tests.support.tiny_model import build_tiny_model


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


def write_published_tokenizer(base: Path, **keys: Any) -> dict[str, Any]:
    """Writes the tiny model with a tokenizer_config.json as Transformers 4 wrote them, and returns that."""
    tokens = read_json(build_tiny_model(base) / "tokenizer.json")["added_tokens"]
    published = {
        "added_tokens_decoder": {str(token.pop("id")): token for token in tokens},
        "add_bos_token": False,
        "add_eos_token": False,
        "add_prefix_space": False,
        "additional_special_tokens": ["<|im_start|>"],
        "extra_special_tokens": {"boi_token": "<|im_start|>"},
        "eos_token": "<|im_end|>",
        "pad_token": "<|endoftext|>",
        "legacy": True,
        "model_max_length": 256,
        "tokenizer_class": "PreTrainedTokenizerFast",
        **keys,
    }
    (base / "tokenizer_config.json").write_text(json.dumps(published))
    return published


def test_exports_adapters_and_merges_keep_the_tokenizer_keys(tmp_path: Path) -> None:
    published = write_published_tokenizer(tmp_path / "base")
    train(configure_sft(tmp_path / "base", tmp_path / "run"))
    raylm.merge_adapter(tmp_path / "run/adapter", tmp_path / "merged")
    original = load_tokenizer(str(tmp_path / "base"))
    for folder in ("run/export", "run/adapter", "merged"):
        written = read_json(tmp_path / folder / "tokenizer_config.json")
        assert {key: written.get(key) for key in published} == published, folder
        assert load_tokenizer(str(tmp_path / folder)).all_special_tokens == original.all_special_tokens
    assert not (tmp_path / "run/adapter/config.json").exists()


def test_tokenizer_keys_describe_the_trained_tokenizer(tmp_path: Path) -> None:
    """Transformers 5 ignores `add_bos_token`, so the model was trained without one."""
    base = tmp_path / "base"
    write_published_tokenizer(base, add_bos_token=True, chat_template="old", tokenizer_file="/home/me/tokenizer.json")
    tokenizer = load_tokenizer(str(base))
    tokenizer.add_tokens(["<new>"], special_tokens=True)
    with write_model_folder(tmp_path / "out", AutoConfig.from_pretrained(base)) as scratch:
        tokenizer.save_pretrained(scratch)
    written = read_json(tmp_path / "out/tokenizer_config.json")
    assert written["add_bos_token"] is False
    assert written["added_tokens_decoder"][str(len(tokenizer) - 1)]["content"] == "<new>"
    assert written.keys().isdisjoint({"chat_template", "tokenizer_file"})

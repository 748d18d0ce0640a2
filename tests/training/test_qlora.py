"""QLoRA: the same steps as LoRA on the dequantized weights, and an export with the original weights."""

import json
import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from peft import PeftModel
from safetensors.torch import load_file
from transformers import AutoModelForCausalLM, BitsAndBytesConfig

from raylm.config.shared import ModelConfig
from raylm.config.trainer import LoraConfig
from raylm.errors import ConfigError, ModelError
from raylm.exporting.merge import run_merge
from raylm.models.load import load_model
from raylm.models.lora.apply import add_lora
from raylm.models.nf4 import quantize_weights, replace_with_nf4_linears
from raylm.models.structure import get_decoder_blocks
from raylm.models.tokenizer import load_tokenizer
from raylm.objectives.build import make_module
from raylm.runs.checkpoints.layout import find_newest_checkpoint
from raylm.training.resolve import resolve, resolve_with_tokenizer
from tests.models.bnb_reference import dequantize_model
from tests.support.conversations import PAIRS
from tests.trainer.support import ONE_MICRO_BATCH, Rows, make_config, read_checkpoint, run_in_process

pytestmark = pytest.mark.integration

ROWS = Rows()
CPU = torch.device("cpu")


def test_the_run_is_that_of_lora_over_dequantized_weights(tiny_model_dir: Path, tmp_path: Path) -> None:
    section = ModelConfig(path=str(tiny_model_dir))
    plain = load_model(section, CPU)
    quantized = load_model(section, CPU)
    replace_with_nf4_linears(quantized.requires_grad_(False), CPU, compute_dtype=torch.float32)
    quantize_weights(quantized, CPU)
    with torch.no_grad():
        for own, other in zip(
            get_decoder_blocks(plain).modules(), get_decoder_blocks(quantized).modules(), strict=True
        ):
            if isinstance(own, torch.nn.Linear):
                own.weight.copy_(other(torch.eye(own.in_features)).t())
    plain.save_pretrained(tmp_path / "dequantized")
    load_tokenizer(str(tiny_model_dir)).save_pretrained(tmp_path / "dequantized")
    curves = []
    for number, (model, method) in enumerate(
        [(tiny_model_dir, "qlora"), (tmp_path / "dequantized", "lora"), (tiny_model_dir, "lora")]
    ):
        config = make_config(model, tmp_path / str(number), f"training.method={method}", "lora.rank=4", ONE_MICRO_BATCH)
        curves.append([(line["train/loss"], line["train/grad_norm"]) for line in run_in_process(config, ROWS)])
    np.testing.assert_allclose(curves[0], curves[1], rtol=1e-5)
    assert np.abs(np.subtract(curves[0], curves[2])).max() > 3e-3, "not the plain weights"


def test_adapter_and_export_are_on_the_base_as_it_is_stored(tiny_model_dir: Path, tmp_path: Path) -> None:
    settings = ["training.method=qlora", "lora.rank=4", "lora.alpha=8", "export.enabled=true", "export.dtype=fp32"]
    run_in_process(make_config(tiny_model_dir, tmp_path, ONE_MICRO_BATCH, *settings), ROWS)
    newest = find_newest_checkpoint(tmp_path / "checkpoints")
    assert newest is not None
    state = read_checkpoint(newest)
    exported = load_file(tmp_path / "export" / "model.safetensors")
    base = load_model(ModelConfig(path=str(tiny_model_dir)), CPU)
    for name, weight in exported.items():
        expected = base.get_parameter(name)
        path = f"model/base_model.model.{name.removesuffix('.weight')}"
        if f"{path}.lora_A.default.weight" in state:
            update = state[f"{path}.lora_B.default.weight"] @ state[f"{path}.lora_A.default.weight"] * (8 / 4)
            assert update.abs().max() > 1e-3
            expected = expected + update
        torch.testing.assert_close(weight, expected, rtol=1e-6, atol=1e-6)
    assert "quantization_config" not in json.loads((tmp_path / "export" / "config.json").read_text())
    named = json.loads((tmp_path / "adapter" / "adapter_config.json").read_text())
    assert named["base_model_name_or_path"] == str(tiny_model_dir)
    assert all("lora_" in name for name in load_file(tmp_path / "adapter" / "adapter_model.safetensors"))
    run_merge(tmp_path / "adapter", tmp_path / "merged", None)
    merged = load_file(tmp_path / "merged" / "model.safetensors")
    assert all(torch.allclose(merged[name], weight, atol=1e-6) for name, weight in exported.items())


def test_dora_and_gradient_checkpointing_go_with_it(tiny_model_dir: Path, tmp_path: Path) -> None:
    settings = ["training.method=qlora", "lora.use_dora=true", "training.gradient_checkpointing=true"]
    lines = run_in_process(make_config(tiny_model_dir, tmp_path, ONE_MICRO_BATCH, *settings), ROWS)
    assert lines[-1]["train/loss"] < lines[0]["train/loss"]


@torch.no_grad()
def test_the_norms_of_a_new_dora_adapter_are_those_of_the_weights_in_4_bits(tiny_model_dir: Path) -> None:
    model = add_lora(load_model(ModelConfig(path=str(tiny_model_dir)), CPU), LoraConfig(use_dora=True), seed=0)
    replace_with_nf4_linears(model, CPU, compute_dtype=torch.float32, new_norms=True)
    quantize_weights(model, CPU)
    layer = get_decoder_blocks(model)[0].mlp.up_proj
    states = torch.randn(3, layer.in_features)
    torch.testing.assert_close(layer(states), layer.base_layer(states))


def test_a_strategy_that_cannot_run_it_is_refused(tiny_model_dir: Path, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"method=qlora can't be combined with .*deepspeed.* Set strategy=fsdp"):
        make_config(tiny_model_dir, tmp_path, "training.method=qlora", "training.strategy=deepspeed")


@pytest.mark.parametrize(("quant_type", "dtype"), [("nf4", torch.bfloat16), ("fp4", torch.float16)])
def test_a_bnb_4bit_base_is_trained_as_published_and_exported(
    quant_type: str,
    dtype: torch.dtype,
    tiny_model_dir: Path,
    tmp_path: Path,
    write_dataset: Any,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("HF_HOME", str(tmp_path / "cache"))
    base = tmp_path / "base"
    options = BitsAndBytesConfig(
        load_in_4bit=True,
        bnb_4bit_quant_type=quant_type,
        bnb_4bit_use_double_quant=quant_type == "nf4",
        llm_int8_skip_modules=["lm_head", "model.layers.1.mlp"],
    )
    stored = AutoModelForCausalLM.from_pretrained(tiny_model_dir, quantization_config=options, dtype=dtype)
    stored.save_pretrained(base, max_shard_size="20KB")
    load_tokenizer(str(tiny_model_dir)).save_pretrained(base)
    settings = [f"data.train={write_dataset(PAIRS)}", "export.enabled=true", "lora.rank=4", ONE_MICRO_BATCH]
    config = make_config(base, tmp_path / "run", "training.method=qlora", *settings)
    resolve_with_tokenizer(resolve(config))
    run_in_process(config, ROWS)
    run_merge(tmp_path / "run/adapter", tmp_path / "merged", None)

    reference = dequantize_model(AutoModelForCausalLM.from_pretrained(base, dtype=torch.float32, device_map="cpu"))
    untrained = make_module(load_model(config.model, CPU), config, CPU, "fp32").model
    assert _measure_logit_error(untrained, reference) < 0.02
    reference = PeftModel.from_pretrained(reference, tmp_path / "run/adapter")
    assert reference.active_peft_config.base_model_name_or_path == str(base)
    assert _measure_logit_error(untrained, reference) > 0.1
    for folder in (tmp_path / "run/export", tmp_path / "merged"):
        exported = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
        assert not hasattr(exported.config, "quantization_config")
        assert _measure_logit_error(exported, reference) < 0.02


@torch.no_grad()
def _measure_logit_error(model: torch.nn.Module, reference: torch.nn.Module) -> float:
    """Returns the relative error."""
    ids = torch.arange(5, 40)[None]
    expected = reference(ids).logits
    return float((model(ids).logits - expected).norm() / expected.norm())


def test_bases_that_are_quantized_in_another_way_are_refused(
    tiny_model_dir: Path, tmp_path: Path, write_dataset: Any
) -> None:
    base = shutil.copytree(tiny_model_dir, tmp_path / "base")
    config = json.loads((base / "config.json").read_text())
    (base / "config.json").write_text(
        json.dumps({**config, "quantization_config": {"quant_method": "gptq", "bits": 4}})
    )
    with pytest.raises(ModelError, match=r"is quantized \(gptq\).* Use the original model"):
        resolve_with_tokenizer(resolve(make_config(base, tmp_path / "run", f"data.train={write_dataset(PAIRS)}")))

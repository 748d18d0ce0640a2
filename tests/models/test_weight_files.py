"""Models whose files store a few tensors in fp32 and the others in bf16, as GLM and Qwen 3.5 do."""

import json
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file, save_file
from transformers import AutoConfig, AutoModelForCausalLM, AutoModelForImageTextToText

import raylm
from raylm.config.shared import ModelConfig
from raylm.models.export.save import export_model, resolve_export_dtype
from raylm.models.load import load_as_stored, load_for_sharding, load_model, read_stored_dtype
from raylm.weights.merge import run_merge
from tests.gentle import LORA, build_bf16_model, train_and_export
from tests.models.export.test_published_names import QWEN_TOWER
from tests.models.test_families import CPU, EXPERTS, LINEAR, SMALL
from tests.tiny import build_tokenizer

TEXT: dict[str, Any] = {**SMALL, "vocab_size": 320, "initializer_range": 0.1}
GLM: dict[str, Any] = {**TEXT, **EXPERTS, "first_k_dense_replace": 1, "n_group": 1, "topk_group": 1}


def read_tensors(folder: Path) -> dict[str, torch.Tensor]:
    return {key: tensor.clone() for key, tensor in load_file(folder / "model.safetensors").items()}


def store_as(folder: Path, pattern: str, dtype: torch.dtype = torch.float32) -> Path:
    """Gives the tensors whose keys match another data type, and values that bf16 does not have."""
    tensors = read_tensors(folder)
    for key in filter(re.compile(pattern).search, list(tensors)):
        tensors[key] = (tensors[key].float() + 0.01 * torch.rand(tensors[key].shape)).to(dtype)
    save_file(tensors, folder / "model.safetensors", metadata={"format": "pt"})
    return folder


def build_glm(folder: Path, dtype: torch.dtype = torch.bfloat16) -> Path:
    torch.manual_seed(0)
    AutoModelForCausalLM.from_config(AutoConfig.for_model("glm4_moe", **GLM)).to(dtype).save_pretrained(folder)
    build_tokenizer().save_pretrained(folder)
    return store_as(folder, r"e_score_correction_bias|model\.norm")


def build_qwen(folder: Path) -> Path:
    """Its config.json has `dtype` only in `text_config`."""
    torch.manual_seed(0)
    config = AutoConfig.for_model("qwen3_5", text_config={**TEXT, **LINEAR}, vision_config=dict(QWEN_TOWER))
    AutoModelForImageTextToText.from_config(config, dtype=torch.bfloat16).save_pretrained(folder)
    build_tokenizer().save_pretrained(folder)
    (folder / "preprocessor_config.json").write_text("{}")
    content = json.loads((folder / "config.json").read_text())
    del content["dtype"]
    content["text_config"]["dtype"] = "bfloat16"
    (folder / "config.json").write_text(json.dumps(content))
    return store_as(folder, r"linear_attn\.(A_log|norm)")


@pytest.mark.parametrize(("pattern", "dtype"), [("norm|embed", torch.float32), ("norm", torch.bfloat16)])
def test_the_type_of_a_model_is_that_of_most_bytes(pattern: str, dtype: torch.dtype, tmp_path: Path) -> None:
    """The embedding has a third of the weights, and so half of the bytes in fp32. config.json says bf16."""
    folder = store_as(build_bf16_model(tmp_path), pattern)
    assert read_stored_dtype(ModelConfig(path=str(folder))) == dtype


def test_without_weights_the_configuration_names_the_type(tmp_path: Path) -> None:
    (build_qwen(tmp_path) / "model.safetensors").unlink()
    assert read_stored_dtype(ModelConfig(path=str(tmp_path)), download=False) == torch.bfloat16


@pytest.mark.parametrize("dtype", [torch.float32, torch.float16])
def test_loading_rounds_no_tensor(dtype: torch.dtype, tmp_path: Path) -> None:
    """transformers fuses the expert with the other experts, and with their `gate_proj`."""
    config = ModelConfig(path=str(store_as(build_glm(tmp_path), r"experts\.2\.up_proj|0\.self_attn\.q_proj", dtype)))
    expected = AutoModelForCausalLM.from_pretrained(tmp_path, dtype=torch.float32).state_dict()
    for model in (load_as_stored(config), load_for_sharding(config, CPU, precision="bf16")):
        weights = model.state_dict()
        assert all(torch.equal(weights[name].float(), expected[name]) for name in expected)
        assert {name.removeprefix("model.") for name, weight in weights.items() if weight.dtype != torch.bfloat16} == {
            "norm.weight",
            "layers.0.self_attn.q_proj.weight",
            "layers.1.mlp.experts.gate_up_proj",
            "layers.1.mlp.gate.e_score_correction_bias",
        }


def assert_like_base(export: Path, base: Path, trained: str) -> None:
    """Each tensor has its type in the base, and its values unless its key matches `trained`."""
    written = read_tensors(export)
    stored = read_tensors(base)
    assert {key: written[key].dtype for key in written} == {key: stored[key].dtype for key in stored}
    assert [key for key in stored if not re.search(trained, key) and not torch.equal(written[key], stored[key])] == []
    config = json.loads((export / "config.json").read_text())
    assert config["dtype"] == config.get("text_config", config)["dtype"] == "bfloat16"


def test_an_export_from_fp32_names_its_type_in_the_text_config(tmp_path: Path) -> None:
    config = ModelConfig(path=str(build_qwen(tmp_path / "base")))
    dtype = resolve_export_dtype("auto", config)
    export_model(load_model(config, CPU), build_tokenizer(), tmp_path / "out", dtype=dtype, end_tokens=[])
    assert_like_base(tmp_path / "out", tmp_path / "base", "^$")


@pytest.mark.parametrize("build", [build_glm, pytest.param(build_qwen, marks=pytest.mark.slow)])
def test_exports_and_merges_of_an_adapter_keep_the_types(
    build: Callable[[Path], Path], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    base = build(tmp_path / "base")
    run = train_and_export(base, tmp_path / "run", *LORA, "training.max_steps=2", "optimizer.learning_rate=2e-2")
    run_merge(run / "adapter", tmp_path / "merged", None)
    for folder in (run / "export", tmp_path / "merged"):
        assert_like_base(folder, base, "proj")
    assert "cannot be compared" not in caplog.text


def test_a_small_change_of_an_fp32_tensor_needs_no_wider_export(tmp_path: Path) -> None:
    """The first export is from the weights in memory, and the second from the checkpoint."""
    base = build_glm(tmp_path / "base")
    settings = ["training.freeze=[layers, embed_tokens, lm_head]", "optimizer.learning_rate=1e-5"]
    run = train_and_export(base, tmp_path / "run", "training.method=full", "training.max_steps=2", *settings)
    assert_like_base(run / "export", base, r"model\.norm")
    assert raylm.export(run).kept_ratio == pytest.approx(1)
    assert_like_base(run / "export", base, r"model\.norm")


def test_a_bf16_export_of_an_fp32_model_keeps_the_biases_of_routers(tmp_path: Path) -> None:
    model = load_model(ModelConfig(path=str(build_glm(tmp_path / "base", torch.float32))), CPU)
    export_model(model, build_tokenizer(), tmp_path / "out", dtype=torch.bfloat16, end_tokens=[])
    in_fp32 = [key for key, tensor in read_tensors(tmp_path / "out").items() if tensor.dtype == torch.float32]
    assert in_fp32 == ["model.layers.1.mlp.gate.e_score_correction_bias"]

"""Models whose files store a few tensors in fp32 and the others in bf16, as GLM and Qwen 3.5 do."""

from pathlib import Path

import pytest
import torch
from transformers import AutoModelForCausalLM, Glm4MoePreTrainedModel

import raylm
from raylm.config.shared import ModelConfig
from raylm.exporting.save import export_model
from raylm.models.load import load_as_stored, load_for_sharding, load_model, read_stored_dtype
from tests.support.published_models import build_published, compare_with_base, read_tensors, store_as
from tests.support.small_updates import build_bf16_model, train_and_export
from tests.support.tiny_model import build_tokenizer
from tests.trainer.support import CPU

FP32_IN_ROUTERS = {"e_score_correction_bias"}
if "gate.weight" in Glm4MoePreTrainedModel._keep_in_fp32_modules_strict:  # in Transformers 5.27
    FP32_IN_ROUTERS.add("weight")


def build_glm(folder: Path) -> Path:
    """With one layer of few experts, and a final norm in fp32."""
    build_published("glm4_moe", folder, num_hidden_layers=2, n_routed_experts=4, num_experts_per_tok=2)
    return store_as(folder, r"model\.norm")


@pytest.mark.parametrize(("pattern", "dtype"), [("norm|embed", torch.float32), ("norm", torch.bfloat16)])
def test_the_type_of_a_model_is_that_of_most_bytes(pattern: str, dtype: torch.dtype, tmp_path: Path) -> None:
    """The embedding has a third of the weights, and so half of the bytes in fp32. config.json says bf16."""
    folder = store_as(build_bf16_model(tmp_path), pattern)
    assert read_stored_dtype(ModelConfig(path=str(folder))) == dtype


def test_without_weights_the_configuration_names_the_type(tmp_path: Path) -> None:
    """Qwen 3.5 has `dtype` only in `text_config`."""
    for file in build_published("qwen3_5", tmp_path).glob("model.safetensors*"):
        file.unlink()
    assert read_stored_dtype(ModelConfig(path=str(tmp_path)), download=False) == torch.bfloat16


@pytest.mark.parametrize("dtype", [torch.float32, torch.float16])
def test_loading_and_writing_round_no_tensor(dtype: torch.dtype, tmp_path: Path) -> None:
    """transformers fuses the expert with the other experts, and with their `gate_proj`."""
    base = store_as(build_glm(tmp_path / "base"), r"experts\.2\.up_proj|0\.self_attn\.q_proj", dtype)
    config = ModelConfig(path=str(base))
    expected = AutoModelForCausalLM.from_pretrained(base, dtype=torch.float32).state_dict()
    for model in (load_as_stored(config), load_for_sharding(config, CPU, precision="bf16")):
        weights = model.state_dict()
        assert all(torch.equal(weights[name].float(), expected[name]) for name in expected)
        assert {name.removeprefix("model.") for name, weight in weights.items() if weight.dtype != torch.bfloat16} == {
            "norm.weight",
            "layers.0.self_attn.q_proj.weight",
            "layers.1.mlp.experts.gate_up_proj",
            *(f"layers.1.mlp.gate.{name}" for name in FP32_IN_ROUTERS),
        }
    export_model(model, build_tokenizer(), tmp_path / "out", dtype=torch.bfloat16, end_tokens=[])
    assert compare_with_base(base, tmp_path / "out") == {}


def test_a_small_change_of_an_fp32_tensor_needs_no_wider_export(tmp_path: Path) -> None:
    """The first export is from the weights in memory, and the second from the checkpoint."""
    base = build_glm(tmp_path / "base")
    settings = ["training.freeze=[layers, embed_tokens, lm_head]", "optimizer.learning_rate=1e-5"]
    run = train_and_export(base, tmp_path / "run", "training.method=full", "training.max_steps=2", *settings)
    assert compare_with_base(base, run / "export") == {"bytes": ["model.norm.weight"]}
    assert raylm.export(run).kept_ratio == pytest.approx(1)
    assert compare_with_base(base, run / "export") == {"bytes": ["model.norm.weight"]}


def test_a_bf16_export_of_an_fp32_model_keeps_the_biases_of_routers(tmp_path: Path) -> None:
    """The copied MTP layer also keeps its type."""
    model = load_model(ModelConfig(path=str(store_as(build_glm(tmp_path / "base"), "."))), CPU)
    export_model(model, build_tokenizer(), tmp_path / "out", dtype=torch.bfloat16, end_tokens=[])
    in_fp32 = {key for key, tensor in read_tensors(tmp_path / "out").items() if tensor.dtype == torch.float32}
    copied = {key for key in read_tensors(tmp_path / "base") if key.startswith("model.layers.2.")}
    assert in_fp32 == {f"model.layers.1.mlp.gate.{name}" for name in FP32_IN_ROUTERS} | copied

"""Plans for published models. Those with a recipe are also planned in tests/e2e/test_model_recipes.py."""

import functools
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import save_file
from transformers.models.qwen3_5 import modeling_qwen3_5

from raylm.training.planning.estimator import build_meta_module
from raylm.training.planning.memory import Memory
from tests.support.model_sizes import GIB, plan_memory, write_config
from tests.trainer.support import make_config


def _plan(folder: Path, method: str, *settings: str) -> Memory:
    settings += (f"training.method={method}", "training.gradient_checkpointing=true")
    return plan_memory(make_config(folder, folder / "run", *settings))


@pytest.mark.integration
def test_the_weights_of_gemma_4_e4b_with_lora_are_below_15_gib(tmp_path: Path) -> None:
    """With its two embedding tables in fp32, they would be more than 21 GiB."""
    config = make_config(write_config("google/gemma-4-E4B-it", tmp_path), tmp_path, "training.method=lora")
    module, _ = build_meta_module(config, "bf16")
    assert any("audio_tower" in name for name, _ in module.named_parameters())
    assert 14 * GIB < sum(weight.nbytes for weight in module.parameters()) < 15 * GIB


@pytest.mark.integration
def test_an_fp32_tensor_in_the_first_file_does_not_double_the_weights_of_qwen_3_5(tmp_path: Path) -> None:
    """In fp32, they would be 17 GiB."""
    tensors = {"A_log": torch.zeros(1), "weight": torch.zeros(8, 8, dtype=torch.bfloat16)}
    save_file(tensors, tmp_path / "model.safetensors")
    config = make_config(write_config("Qwen/Qwen3.5-4B", tmp_path), tmp_path, "training.method=lora")
    module, _ = build_meta_module(config, "bf16")
    assert sum(weight.nbytes for weight in module.parameters()) / GIB == pytest.approx(8.6, abs=0.1)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "method", "weights_gib", "max_peak_gib"),
    [
        ("google/gemma-4-E4B-it", "qlora", 9.5, 15),
        ("google/gemma-4-26B-A4B-it", "qlora", 13.9, 19),
        ("Qwen/Qwen3-30B-A3B", "lora", 56.9, 62),
    ],
)
def test_models_and_methods_without_a_recipe(
    name: str, method: str, weights_gib: float, max_peak_gib: float, tmp_path: Path
) -> None:
    memory = _plan(write_config(name, tmp_path), method, "data.max_seq_len=2048", "training.micro_batch_tokens=2048")
    assert memory.weights / GIB == pytest.approx(weights_gib, abs=0.1)
    assert memory.weights < memory.peak < max_peak_gib * GIB


def test_linear_attention_is_planned_without_its_kernels(
    published: Callable[[str], Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    """transformers installs the kernels of flash-linear-attention in this way."""

    @functools.wraps(modeling_qwen3_5.torch_chunk_gated_delta_rule)
    def call_kernel(*args: Any, **kwargs: Any) -> None:
        pytest.fail("a kernel cannot read meta tensors")

    monkeypatch.setattr(modeling_qwen3_5, "torch_chunk_gated_delta_rule", call_kernel)
    assert _plan(published("qwen3_5"), "lora").activations > 0

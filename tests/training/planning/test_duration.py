"""The time range of `raylm plan`, and the operations behind it."""

from pathlib import Path

import numpy as np
import pytest
import torch
from transformers import Qwen3Config

import raylm
from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.training.planning.duration import count_attention_flops, count_extra_flops, estimate_duration
from raylm.training.planning.estimator import build_meta_module
from tests.support.settings import PLAIN_FULL
from tests.support.tiny_model import build_tiny_model


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build_tiny_model(tmp_path_factory.mktemp("duration") / "model", num_hidden_layers=2)


def test_without_a_measurement_the_plan_shows_a_range_and_how_to_measure(model: Path, tmp_path: Path) -> None:
    data = tmp_path / "rows.jsonl"
    data.write_text('{"text": "Hello, world."}')
    settings = {**PLAIN_FULL, "model.path": str(model), "data.train": str(data), "run.output": str(tmp_path / "run")}
    plan = raylm.plan(settings, ["data.max_seq_len=256"])
    assert 0 < plan.duration.min_s < plan.duration.max_s
    assert f"assumes {plan.duration.assumption}" in str(plan)
    assert "measured just now" in plan.duration.assumption
    assert "--tokens-per-second" in str(plan)


@pytest.mark.parametrize(("precision", "max_s", "peak"), [("bf16", 1, "1,250"), ("fp32", 16, "78")])
def test_without_a_gpu_each_worker_is_an_a100(precision: str, max_s: float, peak: str) -> None:
    duration = estimate_duration(312e12, torch.device("cuda"), precision=precision, workers=4)
    assert duration.max_s == pytest.approx(max_s)
    assert duration.assumption == f"25% to 90% of {peak} TFLOP/s (4 x A100)"


def test_a_gpu_plan_counts_no_more_micro_batches_than_rows(model: Path, tmp_path: Path) -> None:
    data = tmp_path / "rows.jsonl"
    data.write_text("".join(f'{{"text": "Hello, world {number}."}}\n' for number in range(8)))
    settings = {**PLAIN_FULL, "model.path": str(model), "data.train": str(data), "run.output": str(tmp_path / "run")}
    overrides = ["use_gpu=true", "num_workers=1", "num_epochs=1", "micro_batch_tokens=1"]
    plan = raylm.plan(settings, overrides, memory_gib=24)
    assert plan.duration.max_s == pytest.approx(8 * 2 * 0.013)  # rows, blocks, seconds


def test_the_range_covers_a_small_step_that_was_measured_on_a_gpu() -> None:
    """Four rows of GSM8K with LoRA on Llama 3.1 8B took 0.35 s on an H200, where the GPU mostly waits for Python."""
    duration = estimate_duration(4 * 8e9 * 744, torch.device("cuda"), precision="bf16", workers=1, block_passes=32)
    assert duration.min_s < 0.35 < duration.max_s


@pytest.mark.parametrize("computed_ratio", [1.0, 0.25])
@pytest.mark.parametrize(
    ("kind", "max_keys"), [("full_attention", 4000), ("sliding_attention", 500), ("linear_attention", 0)]
)
def test_attention_costs_the_keys_that_computed_tokens_see(kind: str, max_keys: int, computed_ratio: float) -> None:
    config = Qwen3Config(num_hidden_layers=2, layer_types=[kind] * 2, use_sliding_window=True, sliding_window=500)
    lengths = np.array([400, 4000])
    positions = np.concatenate([np.arange(length)[-round(computed_ratio * length) :] for length in lengths])
    scores = 2 * config.num_attention_heads * np.minimum(positions + 1, max_keys).sum()
    flops = count_attention_flops(config, lengths, computed_ratio=computed_ratio)
    assert flops * 4400 == pytest.approx(4 * config.head_dim * scores, rel=0.001)


@pytest.mark.parametrize(("setting", "factor"), [("true", 4 / 3), ("2", 7 / 6)])
def test_checkpointed_blocks_repeat_their_forward_pass(model: Path, setting: str, factor: float) -> None:
    settings = {**PLAIN_FULL, "model.path": str(model), "data.train": "unused.json", "training.method": "full"}
    config = load_config(TrainConfig, settings, [f"training.gradient_checkpointing={setting}"])
    module, _ = build_meta_module(config, "fp32")
    lengths = np.array([100])
    blocks = module.count_flops(tokens=0.5, loss_tokens=0)
    blocks -= count_attention_flops(module.model.config, lengths, computed_ratio=0.5)  # a tree always repeats this
    plain = blocks + count_extra_flops(
        module, config.replace({"training.gradient_checkpointing": False}), lengths, computed_ratio=0.5
    )
    assert blocks + count_extra_flops(module, config, lengths, computed_ratio=0.5) == pytest.approx(factor * plain)

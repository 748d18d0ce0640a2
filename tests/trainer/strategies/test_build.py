"""The settings reach the strategy. The test process is the only rank."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from transformers import AutoModelForCausalLM

from raylm.optim.build import build_optimizer
from raylm.trainer.strategies.build import build_strategy
from tests.support.tiny_model import build_tiny_model
from tests.trainer.support import CPU, Rows, load_module, make_config
from tests.training.plain_loop import BLOCKS, LISA, SETTINGS, assert_equals_plain_loop


@pytest.fixture(autouse=True)
def process_group() -> Iterator[None]:
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield
    dist.destroy_process_group()


def build(model: Path, *settings: str) -> Any:
    config = make_config(model, Path("unused"), "precision=bf16", *settings)
    module = load_module(config, CPU, "bf16")
    return build_strategy(config, module, lambda named: build_optimizer(named, config.optimizer), CPU, precision="bf16")


@pytest.mark.parametrize("strategy", ["ddp", "fsdp"])
def test_a_wrapped_model_equals_a_plain_loop(strategy: str, tmp_path: Path) -> None:
    folder = build_tiny_model(tmp_path / "model", num_hidden_layers=3)
    config = make_config(folder, tmp_path / "run", *SETTINGS, *LISA, f"training.strategy={strategy}")
    assert_equals_plain_loop(config, AutoModelForCausalLM.from_pretrained(folder), BLOCKS)


@pytest.mark.parametrize(
    ("settings", "name"),
    [
        ("num_workers=1", "SingleStrategy"),
        ("num_workers=2", "DdpStrategy"),
        ("strategy=deepspeed deepspeed.stage=0", "DdpStrategy"),
        ("strategy=fsdp", "FsdpStrategy"),
    ],
)
def test_each_strategy_gets_lisas_master_weights(settings: str, name: str, tiny_model_dir: Path) -> None:
    strategy = build(tiny_model_dir, "method=lisa", *settings.split())
    assert type(strategy).__name__ == name
    assert strategy.master_weights is not None


@pytest.mark.parametrize("reshards", [True, False])
def test_fsdp_keeps_a_block_gathered_only_on_request(reshards: bool, tiny_model_dir: Path) -> None:
    strategy = build(tiny_model_dir, "strategy=fsdp", f"fsdp.reshard_after_forward={reshards}")
    with torch.autocast("cpu", torch.bfloat16):
        strategy.compute_loss(Rows(1).batch([0]))
    weight = strategy.module.model.model.layers[0].mlp.up_proj.weight
    assert weight.dtype == (torch.float32 if reshards else torch.bfloat16), "only gathered weights are rounded"


def test_deepspeed_gets_the_settings_the_precision_and_the_models_width(tiny_model_dir: Path) -> None:
    """Below stage 3, its engine only starts with the first step."""
    section = "deepspeed={stage: 2, offload_optimizer: true, config: {zero_optimization: {reduce_bucket_size: 77}}}"
    engine_config = build(tiny_model_dir, "strategy=deepspeed", section)._config
    expected = {
        "stage": 2,
        "offload_optimizer": {"device": "cpu"},
        "reduce_bucket_size": 77,
        "stage3_param_persistence_threshold": 320,
    }
    assert {name: engine_config["zero_optimization"][name] for name in expected} == expected
    assert engine_config["communication_data_type"] == "bf16"

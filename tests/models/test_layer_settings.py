"""Gemma 4 as it is published: the sizes of heads differ by layer, and some layers use the keys and values of others."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from transformers import AutoConfig, AutoModelForCausalLM

from raylm.config.shared import ModelConfig, RopeConfig
from raylm.errors import ModelError
from raylm.models.attention.packed import SEGMENTS, VARLEN
from raylm.models.attention.ulysses import check_heads
from raylm.models.load import load_model, load_model_config, select_attention
from raylm.objectives.module import LossModule
from tests.support.probe import start_probe
from tests.support.ranks import Ranks, train_rank
from tests.trainer.support import Rows, make_config, run_in_process

Published = Callable[[str], Path]
ROWS = Rows(12)
STEPS = ("training.max_steps=2", "optimizer.learning_rate=1e-3")
RECOMPUTED = "training.gradient_checkpointing=true"
FSDP = ("training.strategy=fsdp", "cluster.num_workers=2")
ZERO_3 = ("training.strategy=deepspeed", "deepspeed.stage=3", "cluster.num_workers=2")


def _read_curve(lines: list[dict[str, Any]]) -> np.ndarray:
    return np.array([(line["train/loss"], line["train/grad_norm"]) for line in lines if "train/loss" in line])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("form", "method", "precision", "strategy"),
    [
        ("gemma4_e", "full", "fp32", FSDP),
        ("gemma4_e", "lora", "bf16", FSDP),
        ("gemma4_e", "lora", "bf16", ZERO_3),
        ("gemma4_moe", "full", "fp32", FSDP),
    ],
)
def test_sharding_and_recomputation_do_not_change_the_steps(
    pool: Ranks, published: Published, tmp_path: Path, form: str, method: str, precision: str, strategy: tuple[str, ...]
) -> None:
    settings = (*STEPS, f"training.method={method}", f"training.precision={precision}")
    plain = make_config(published(form), tmp_path / "plain", *settings, "training.gradient_checkpointing=false")
    sharded = make_config(published(form), tmp_path / "sharded", *settings, *strategy, RECOMPUTED)
    expected = _read_curve(run_in_process(plain, ROWS))
    assert len(expected) == 2
    actual = _read_curve(pool.run(2, train_rank, sharded, ROWS)[0])
    tolerance = 1e-4 if precision == "fp32" else 2e-3
    np.testing.assert_allclose(actual[0], expected[0], rtol=tolerance)
    np.testing.assert_allclose(actual[1, 0], expected[1, 0], rtol=tolerance)
    # Adam's first step amplifies bf16's rounding: in one process, other passes alone change the next norm by 3.6%.
    np.testing.assert_allclose(actual[1, 1], expected[1, 1], rtol=1e-4 if precision == "fp32" else 0.08)


def test_layers_that_share_keys_also_share_prompts(published: Published) -> None:
    module = LossModule(load_model(ModelConfig(path=str(published("gemma4_e"))), torch.device("cpu")))
    assert start_probe(module).can_share_prefixes()


@pytest.mark.parametrize(("global_head_dim", "expected"), [(256, VARLEN), (512, SEGMENTS)])
def test_the_largest_head_decides_the_attention(
    global_head_dim: int, expected: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("torch.cuda.get_device_capability", lambda device: (8, 0))
    hf_config = AutoConfig.for_model("gemma4_text", head_dim=128, global_head_dim=global_head_dim)
    assert select_attention(ModelConfig(path="x"), hf_config, torch.device("cuda"), precision="bf16") == expected


def test_sequence_parallelism_checks_the_heads_of_each_layer() -> None:
    heads = {"num_attention_heads": 12, "num_key_value_heads": 6, "num_global_key_value_heads": 4}
    hf_config = AutoConfig.for_model("gemma4_text", num_hidden_layers=6, attention_k_eq_v=True, **heads)
    with torch.device("meta"):
        model = AutoModelForCausalLM.from_config(hf_config)
    check_heads(model, 2)
    with pytest.raises(ModelError, match=r"3 ranks .* \(4 for keys and values\)"):
        check_heads(model, 3)


def test_scaled_positions_are_refused(published: Published) -> None:
    config = ModelConfig(path=str(published("gemma4_e")), rope=RopeConfig(type="ntk", factor=2))
    with pytest.raises(ModelError, match="different rotary embeddings for each layer type"):
        load_model_config(config)

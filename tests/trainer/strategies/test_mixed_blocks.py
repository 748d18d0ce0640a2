"""Models whose decoder blocks differ, share weights, or don't all run on text."""

from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from raylm.errors import ConfigError
from tests.support.architectures import save_tiny_model
from tests.support.ranks import Ranks, train_rank
from tests.trainer.support import Rows, make_config, run_in_process

pytestmark = pytest.mark.slow

ROWS = Rows(12)
COMMON = ("training.global_batch_size=5", "training.max_steps=2", "training.gradient_checkpointing=true")
COMMON += ("optimizer.name=sgd", "optimizer.learning_rate=0.5", "export.enabled=true", "export.dtype=fp32")
STRATEGIES = {
    "ddp": ("cluster.num_workers=2", "training.strategy=ddp"),
    "fsdp": ("cluster.num_workers=2", "training.strategy=fsdp"),
    "zero3": (
        "cluster.num_workers=2",
        "training.strategy=deepspeed",
        "deepspeed.stage=3",
        "deepspeed.config={zero_optimization: {stage: 3, max_reuse_distance: 0, param_persistence_threshold: 0}}",
    ),
}


@pytest.mark.parametrize("strategy", STRATEGIES)
@pytest.mark.parametrize("model_type", ["mllama", "jamba", "nemotron_h"])
def test_two_workers_export_the_same_model_as_one(model_type: str, strategy: str, pool: Ranks, tmp_path: Path) -> None:
    model = save_tiny_model(model_type, tmp_path / "model")
    run_in_process(make_config(model, tmp_path / "one", *COMMON), ROWS)
    pool.run(2, train_rank, make_config(model, tmp_path / "two", *COMMON, *STRATEGIES[strategy]), ROWS)
    base = load_file(model / "model.safetensors")
    expected = load_file(tmp_path / "one/export/model.safetensors")
    exported = load_file(tmp_path / "two/export/model.safetensors")
    assert exported.keys() == base.keys()
    torch.testing.assert_close(exported, expected, atol=1e-5, rtol=0)
    changes = {key: (exported[key] - base[key]).abs().max() for key in base}
    assert max(changes.values()) > 1e-3
    assert not any(change for key, change in changes.items() if "cross_attn" in key)


@pytest.mark.parametrize("method", ["lora", "qlora"])
@pytest.mark.parametrize("model_type", ["mllama", "jamba", "nemotron_h"])
def test_every_default_adapter_learns(model_type: str, method: str, pool: Ranks, tmp_path: Path) -> None:
    model = save_tiny_model(model_type, tmp_path / "model")
    config = make_config(model, tmp_path / "run", *COMMON, *STRATEGIES["ddp"], f"training.method={method}")
    pool.run(2, train_rank, config, ROWS)
    assert all(weight.any() for weight in load_file(tmp_path / "run/adapter/adapter_model.safetensors").values())


def test_fsdp_refuses_blocks_that_share_weights(pool: Ranks, tmp_path: Path) -> None:
    config = make_config(save_tiny_model("zamba", tmp_path / "model"), tmp_path / "run", *STRATEGIES["fsdp"])
    with pytest.raises(ConfigError, match=r"^training\.strategy: "):
        pool.run(2, train_rank, config, ROWS)

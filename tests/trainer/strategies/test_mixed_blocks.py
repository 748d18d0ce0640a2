"""Models whose decoder blocks differ, share weights, or don't all run on text."""

from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import load_file

from raylm.errors import ConfigError
from raylm.runs.metrics import read_metrics
from tests.data.trees import grow_tree
from tests.gpu.prefix_trees import build_module
from tests.support.architectures import save_tiny_model
from tests.support.ranks import Ranks, train_rank
from tests.support.tiny_model import build_tokenizer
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


@pytest.mark.parametrize(("feature", "strategy"), [("gated delta", "fsdp"), ("mamba 2", "zero3")])
def test_a_sharded_hybrid_has_the_gradients_of_separate_sequences_on_trees(
    feature: str, strategy: str, pool: Ranks, tmp_path: Path
) -> None:
    """The ranks get different trees. SGD's one large step shows the gradient."""
    reference = build_module(feature, "eager", torch.device("cpu"), vocab_size=320).model
    reference.save_pretrained(tmp_path / "model")
    build_tokenizer().save_pretrained(tmp_path / "model")
    rows = Rows(7)
    shape = ((0, 0, 90), (0, 9, 9), (0, 80, 5), (0, 85, 8), (0, 0, 70), (4, 60, 20), (4, 60, 25))
    rows.ids = grow_tree(shape, np.random.default_rng(0))
    rows.masks = [np.arange(len(ids)) > 0 for ids in rows.ids]
    settings = ["global_batch_size=7", "max_steps=1", "max_seq_len=128", "micro_batch_tokens=256"]
    settings += ["optimizer.learning_rate=1000", "optimizer.weight_decay=0", "optimizer.max_grad_norm=1e9"]
    config = make_config(tmp_path / "model", tmp_path / "run", *COMMON, *STRATEGIES[strategy], *settings)
    pool.run(2, train_rank, config, rows)
    [step] = [line for line in read_metrics(tmp_path / "run") if "train/loss" in line]
    assert step["train/computed_tokens"] < 0.7 * step["train/tokens"]

    sequences = [torch.from_numpy(ids).long() for ids in rows.ids]
    logits = torch.cat([reference(ids[None], use_cache=False).logits[0, :-1] for ids in sequences])
    torch.nn.functional.cross_entropy(logits, torch.cat([ids[1:] for ids in sequences])).backward()
    trained = type(reference).from_pretrained(tmp_path / "run/export")
    for name, weight in reference.named_parameters():
        gradient = (weight - trained.get_parameter(name)) / 1000
        assert (gradient - weight.grad).norm() < 1e-4 * weight.grad.norm(), name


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

"""LISA: the selected blocks, memory, and the same steps as full fine-tuning if all blocks are selected."""

from collections import Counter
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from transformers import AutoModelForCausalLM

from raylm.config.shared import ModelConfig
from raylm.config.trainer import OptimizerConfig
from raylm.data.batching.batch import collate
from raylm.models.load import load_model
from raylm.objectives.module import LossModule
from raylm.optim.build import build_optimizer
from raylm.runs.checkpoints.layout import find_newest_checkpoint
from raylm.trainer.methods.lisa import Lisa
from raylm.trainer.step import train_step
from raylm.trainer.strategies.build import build_strategy
from tests.support.ranks import Ranks
from tests.support.tiny_model import build_tiny_model
from tests.trainer.support import ONE_MICRO_BATCH, Rows, make_config, read_checkpoint, run_in_process, whole_state
from tests.training.plain_loop import BLOCKS, LISA, SETTINGS, assert_equals_plain_loop

ROWS = Rows(60)
OUTSIDE = {"model.embed_tokens.weight", "model.norm.weight"}  # the head is tied


@pytest.fixture(scope="module")
def deep_model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Five blocks."""
    return build_tiny_model(tmp_path_factory.mktemp("deep") / "deep", num_hidden_layers=5)


@pytest.fixture(scope="module")
def small_model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Three blocks."""
    return build_tiny_model(tmp_path_factory.mktemp("small") / "small", num_hidden_layers=3)


def _lisa(*settings: str) -> Lisa:
    return Lisa(make_config(Path("model"), Path("unused"), "method=lisa", "run.seed=3", *settings))


def test_blocks_are_drawn_alike_by_all_and_evenly() -> None:
    one = _lisa()
    other = _lisa()
    drawn = [one.choose_layers(5, interval) for interval in range(2000)]
    assert drawn == [other.choose_layers(5, interval) for interval in range(2000)]
    assert all(len(set(layers)) == 2 for layers in drawn)
    counts = Counter(layer for layers in drawn for layer in layers)
    assert set(counts) == set(range(5))
    assert all(abs(count - 800) < 5 * (800 * 0.6) ** 0.5 for count in counts.values())  # five standard deviations


def _walk(
    rank: int, world_size: int, folder: str, strategy_name: str, options: dict[str, Any]
) -> list[tuple[set[str], set[str], dict[str, int]]]:
    """Runs six intervals of two steps. Returns for each interval the selected parameters, the parameters that
    changed, and the size of the optimizer state by parameter."""
    device = torch.device("cpu")
    model = load_model(ModelConfig(path=folder), device)
    if options.get("gradient_checkpointing"):
        model.gradient_checkpointing_enable(gradient_checkpointing_kwargs={"use_reentrant": False})
    module = LossModule(model)
    settings = [f"training.strategy={strategy_name}", f"cluster.num_workers={world_size}"]
    config = make_config(Path(folder), Path("unused"), *settings, "training.global_batch_size=4")
    optimizer = OptimizerConfig(learning_rate=1e-2, weight_decay=0.1)
    strategy = build_strategy(config, module, lambda named: build_optimizer(named, optimizer), device, precision="fp32")
    lisa = _lisa("lisa.num_active_layers=1")
    found = []
    before = whole_state(strategy)
    for interval in range(6):
        strategy.train_only(lisa.select_parameters(module, interval))
        for step in range(2):
            batches = []
            for number in range(2):  # accumulation
                rng = np.random.default_rng([interval, step, number, rank])
                ids = rng.integers(0, 200, int(rng.integers(5, 20))).astype(np.int32)
                batches.append(collate([ids], [np.ones(len(ids), bool)]))
            train_step(strategy, batches, max_grad_norm=1.0, precision="fp32", step=step)
        after = whole_state(strategy)
        weights = [name for name in after if name.startswith("model/")]
        changed = {name[6:] for name in weights if not torch.equal(after[name], before[name])}
        sizes: dict[str, int] = {}
        for name, value in after.items():
            if name.startswith("optimizer/") and value.ndim:
                owner = name.removeprefix("optimizer/").rpartition("/")[0]
                sizes[owner] = sizes.get(owner, 0) + value.numel()
        found.append((set(lisa.select_parameters(module, interval)), changed, sizes))
        before = after
    return found


@pytest.mark.parametrize("options", [{"gradient_checkpointing": True}, {}], ids=["checkpointing", "plain"])
@pytest.mark.parametrize("strategy", ["single", "ddp", "fsdp", "deepspeed"])
def test_only_the_drawn_blocks_are_trained_and_have_state(
    pool: Ranks, small_model: Path, strategy: str, options: dict[str, Any]
) -> None:
    """Frozen parameters do not change, also with weight decay. Their optimizer state is deleted."""
    if strategy == "single":
        found = _walk(0, 1, str(small_model), strategy, options)
    else:
        found = pool.run(2, _walk, str(small_model), strategy, options)[0]
    module = LossModule(load_model(ModelConfig(path=str(small_model)), torch.device("cpu")))
    elements = {name: parameter.numel() for name, parameter in module.named_trainable_parameters()}
    seen: set[str] = set()
    for names, changed, sizes in found:
        seen |= names
        assert changed == names
        assert OUTSIDE < names < set(elements)
        assert set(sizes) == names
        assert all(size == 2 * elements[name] for name, size in sizes.items())
    assert seen == set(elements), "every block's turn has come"
    totals = {sum(sizes.values()) for _, _, sizes in found}
    assert len(totals) == 1, "memory is the same in every interval"


def _curve(lines: list[dict[str, Any]]) -> list[tuple[float, float]]:
    return [(line["train/loss"], line["train/grad_norm"]) for line in lines]


def _state(run_dir: Path) -> dict[str, torch.Tensor]:
    newest = find_newest_checkpoint(run_dir / "checkpoints")
    assert newest is not None
    return read_checkpoint(newest)


def test_all_blocks_at_once_are_full_fine_tuning_bit_for_bit(deep_model: Path, tmp_path: Path) -> None:
    full = run_in_process(make_config(deep_model, tmp_path / "full", ONE_MICRO_BATCH), ROWS)
    options = ["training.method=lisa", "lisa.num_active_layers=5", "lisa.interval_steps=2", ONE_MICRO_BATCH]
    lisa = run_in_process(make_config(deep_model, tmp_path / "lisa", *options), ROWS)
    assert _curve(lisa) == _curve(full)
    expected = _state(tmp_path / "full")
    got = _state(tmp_path / "lisa")
    assert expected.keys() == got.keys()
    assert all(torch.equal(expected[name], got[name]) for name in expected)


@pytest.mark.parametrize("killed_at", [4, 6])
def test_resuming_within_an_interval_equals_the_uninterrupted_run(
    small_model: Path, tmp_path: Path, killed_at: int
) -> None:
    options = ["training.method=lisa", "lisa.interval_steps=3", ONE_MICRO_BATCH]
    options += ["checkpoint.interval_steps=1", "checkpoint.keep_last=99"]
    whole = run_in_process(make_config(small_model, tmp_path / "whole", *options), ROWS)
    config = make_config(small_model, tmp_path / "cut", *options)
    run_in_process(config, ROWS, stop_after=killed_at)
    newest = find_newest_checkpoint(tmp_path / "cut" / "checkpoints")
    assert newest is not None
    assert newest.name == f"step-{killed_at:08d}"
    resumed = run_in_process(config, ROWS, start_from=newest, start=killed_at)
    assert _curve(resumed) == _curve(whole)
    expected = _state(tmp_path / "whole")
    got = _state(tmp_path / "cut")
    assert expected.keys() == got.keys()
    assert all(torch.equal(expected[name], got[name]) for name in expected)


def test_a_run_equals_a_plain_loop_that_switches_blocks(small_model: Path, tmp_path: Path) -> None:
    assert BLOCKS[0] == BLOCKS[4] != BLOCKS[2], "a block returns, without its old optimizer state"
    config = make_config(small_model, tmp_path, *SETTINGS, *LISA)
    assert_equals_plain_loop(config, AutoModelForCausalLM.from_pretrained(small_model), BLOCKS)

"""Other libraries' optimizers train as in a plain PyTorch loop, or the refusal leads to one that does."""

import random
import re
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import pytorch_optimizer
import torch
from torch.nn.functional import cross_entropy
from transformers import AutoModelForCausalLM

from raylm.config.load import load_config
from raylm.config.sweep import SweepConfig
from raylm.config.train import TrainConfig
from raylm.errors import ConfigError
from raylm.optim.build import build_optimizer, check_optimizer
from raylm.runs.metrics import read_metrics
from raylm.training.checks.optimizer import check_own_optimizer
from raylm.tuning.sweep_dir import SweepDir
from raylm.tuning.trial_configs import TrialConfigs
from tests.data.support import write_rows
from tests.optim import own
from tests.support.ranks import Ranks, train_rank
from tests.trainer.support import Rows, find_sequences, make_config, make_plan, read_checkpoint, run_in_process

ROWS = Rows(32)
RATE = 1e-3
NUM_STEPS = 8
LISA_INTERVAL = 2
CLASSES = sorted(
    name
    for name, value in vars(pytorch_optimizer).items()
    if isinstance(value, type) and issubclass(value, torch.optim.Optimizer)
    if value.__module__.startswith("pytorch_optimizer.")  # it also exports some of PyTorch's
)


def check(optimizer: object, settings: dict[str, Any]) -> TrainConfig:
    config = load_config(TrainConfig, {"model": "m", "data": "d", "learning_rate": RATE}, {"optimizer": optimizer})
    config = load_config(TrainConfig, config, settings)
    check_optimizer(config.optimizer)
    check_own_optimizer(config)
    return config


def is_accepted(name: str, settings: dict[str, Any]) -> bool:
    try:
        check(f"pytorch_optimizer:{name}", settings)
    except ConfigError:
        return False
    return True


@pytest.mark.parametrize(
    ("optimizer", "settings", "built_in"),
    [
        ("pytorch_optimizer:SOAP", {}, ["soap"]),
        (pytorch_optimizer.AdamMini, {}, ["adam_mini"]),
        ("pytorch_optimizer:ScheduleFreeAdamW", {}, ["schedulefree_adamw"]),
        ("torch.optim:Muon", {"method": "full"}, ["muon"]),
        ("torch.optim:Adafactor", {"optimizer.options.relative_step": False}, ["adafactor"]),
        ("pytorch_optimizer:Prodigy", {}, []),
        ("pytorch_optimizer:GaLore", {}, ["galore", "apollo"]),
        ("pytorch_optimizer:APOLLO", {}, ["galore", "apollo"]),
        ("pytorch_optimizer:Fira", {}, ["galore", "apollo"]),
        (own.NeedsRank, {}, ["galore", "apollo"]),
    ],
)
def test_a_refusal_names_the_built_in_version(optimizer: object, settings: dict[str, Any], built_in: list[str]) -> None:
    with pytest.raises(ConfigError) as caught:
        check(optimizer, settings)
    assert re.findall(r"optimizer=(\w+)", caught.value.remedy) == built_in
    for name in built_in:
        check(name, {})


def test_a_class_that_gets_its_rank_is_accepted() -> None:
    check(own.NeedsRank, {"optimizer.options.rank": 4})


def test_a_function_can_build_an_optimizer_that_counts_in_groups() -> None:
    check(partial(pytorch_optimizer.ADOPT, eps=1e-5), {"method": "lisa"})


@pytest.mark.parametrize(("max_grad_norm", "accepted"), [(1, True), (5, False)])
def test_a_class_that_clips_globally_is_sharded_only_if_it_never_has_to(max_grad_norm: int, accepted: bool) -> None:
    settings = {"method": "full", "num_workers": 2, "strategy": "deepspeed", "max_grad_norm": max_grad_norm}
    assert is_accepted("AdaGC", settings) == accepted


def test_a_late_change_to_a_group_is_never_lost_silently() -> None:
    weight = torch.nn.Parameter(torch.ones(2))
    weight.grad = torch.ones(2)
    optimizer = build_optimizer([("weight", weight)], check(own.SwitchesLate, {}).optimizer)
    for _ in range(19):
        optimizer.step()
    with pytest.raises(ConfigError) as caught:
        optimizer.step()
    assert caught.value.where == "optimizer.name"


@pytest.mark.parametrize(
    ("text", "expected"),
    [("6", 6), ("6.0", 6.0), ("true", True), ("[2, 3]", (2, 3)), ("[2.0, 3.0]", (2.0, 3.0)), ("[0, 0.9]", (0.0, 0.9))],
)
def test_options_keep_their_types_also_when_saved(text: str, expected: object) -> None:
    config = load_config(TrainConfig, {"model": "m", "data": "d"}, [f"optimizer.options.value={text}"])
    saved = load_config(TrainConfig, config.model_dump(mode="json", exclude_unset=True))
    assert repr(config.optimizer.options["value"]) == repr(saved.optimizer.options["value"]) == repr(expected)


@pytest.mark.parametrize("dimension", [{"choice": [4, 6]}, {"integers": [4, 6], "points": 2}])
def test_a_sweep_passes_whole_numbers(dimension: dict[str, Any], tiny_model_dir: Path, tmp_path: Path) -> None:
    data = write_rows(tmp_path / "rows.jsonl", [{"prompt": "a", "completion": "b"}])
    base = {"model": tiny_model_dir, "data": data, "method": "lora", "learning_rate": RATE}
    base["optimizer.name"] = "torch.optim:Muon"  # it loops over range(ns_steps)
    sweep = {"base": base, "space": {"optimizer.options.ns_steps": dimension}, "search": "grid"}
    checked = TrialConfigs(load_config(SweepConfig, sweep), SweepDir(tmp_path / "sweep")).check()
    assert {repr(resolved.config.optimizer.options["ns_steps"]) for _, resolved in checked} == {"4", "6"}


@pytest.mark.slow
def test_at_least_70_classes_of_pytorch_optimizer_pass() -> None:
    assert sum(is_accepted(name, {"method": "lora"}) for name in CLASSES) >= 70


@pytest.fixture(scope="module")
def five_classes() -> list[str]:
    settings = {"method": "lisa", "num_workers": 2, "strategy": "deepspeed"}
    shuffled = random.Random(0).sample(CLASSES, len(CLASSES))
    return list(islice((name for name in shuffled if is_accepted(name, settings)), 5))


def train_plainly(config: TrainConfig, name: str) -> tuple[list[float], dict[str, torch.Tensor]]:
    """Returns the losses and final weights. With LISA, a block gets a new optimizer whenever it's activated."""
    model = AutoModelForCausalLM.from_pretrained(config.model.path)
    is_lisa = config.training.method == "lisa"
    blocks = [list(block.parameters()) for block in model.model.layers] if is_lisa else []
    others = [weight for key, weight in model.named_parameters() if not (is_lisa and ".layers." in key)]
    build = partial(getattr(pytorch_optimizer, name), lr=RATE, weight_decay=0.0)
    optimizers = [build(others)]
    activated: list[int] = []
    losses = []
    for step in range(NUM_STEPS):
        if is_lisa:
            rng = np.random.default_rng([config.run.seed, 2403, step // LISA_INTERVAL])
            block = rng.choice(len(blocks), 1, replace=False).item()
            if activated[-1:] != [block]:
                activated.append(block)
                optimizers[1:] = [build(blocks[block])]
        rows = find_sequences(make_plan(config, ROWS), step, ROWS)
        examples = [(torch.tensor(ROWS.ids[row]).long(), ROWS.masks[row][1:]) for row in rows]
        logits = torch.cat([model(ids[None]).logits[0, :-1][mask] for ids, mask in examples])
        loss = cross_entropy(logits, torch.cat([ids[1:][mask] for ids, mask in examples]))
        model.zero_grad()
        loss.backward()
        torch.nn.utils.clip_grad_norm_(others + blocks[activated[-1]] if is_lisa else others, 1.0)
        for optimizer in optimizers:
            optimizer.step()
        losses.append(loss.item())
    assert not is_lisa or len(set(activated)) < len(activated), "a block is activated twice"
    return losses, {key: weight.detach() for key, weight in model.named_parameters()}


@pytest.mark.slow
@pytest.mark.parametrize(("method", "strategy"), [("full", "deepspeed"), ("lisa", "single"), ("lisa", "deepspeed")])
@pytest.mark.parametrize("index", range(5))
def test_random_classes_equal_a_plain_loop_across_a_resume(
    index: int, method: str, strategy: str, five_classes: list[str], pool: Ranks, tiny_model_dir: Path, tmp_path: Path
) -> None:
    name = five_classes[index]
    config = make_config(
        tiny_model_dir,
        tmp_path,
        f"optimizer={{name: 'pytorch_optimizer:{name}', learning_rate: {RATE}, weight_decay: 0}}",
        f"training={{method: {method}, strategy: {strategy}, max_steps: {NUM_STEPS}, global_batch_size: 4}}",
        "schedule={name: constant, warmup_steps: 0}",
        "checkpoint={interval_steps: 5, keep_last: 2}",
        f"cluster.num_workers={1 if strategy == 'single' else 2}",
        "run.seed=0",  # LISA trains blocks 0, 1, 0, 0
        *([f"lisa={{num_active_layers: 1, interval_steps: {LISA_INTERVAL}}}"] if method == "lisa" else []),
    )
    assert config.deepspeed.stage == 3
    for start, checkpoint in ((0, None), (5, tmp_path / "checkpoints/step-00000005")):
        if strategy == "single":
            run_in_process(config, ROWS, start=start, start_from=checkpoint)
        else:
            pool.run(2, train_rank, config, ROWS, start, checkpoint)
    losses, weights = train_plainly(config, name)
    assert [line["train/loss"] for line in read_metrics(tmp_path)] == pytest.approx(losses, rel=1e-4), name
    state = read_checkpoint(tmp_path / "checkpoints/step-00000008")
    for key, initial in AutoModelForCausalLM.from_pretrained(tiny_model_dir).named_parameters():
        error = (state[f"model/{key}"] - weights[key]).norm()
        assert error <= 0.01 * (weights[key] - initial).norm() + 1e-6, (name, key)

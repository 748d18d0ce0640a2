"""A user's optimizer trains as in a plain PyTorch loop, or is refused before the model loads."""

import copy
import logging
import math
import shutil
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.nn.functional import cross_entropy
from transformers import AutoModelForCausalLM

import raylm
from raylm.cli import main
from raylm.config.load import load_config
from raylm.config.sweep import SweepConfig
from raylm.config.train import TrainConfig
from raylm.config.trainer import OptimizerConfig
from raylm.errors import ConfigError
from raylm.runs.metrics import read_metrics
from raylm.trainer.step import train_step
from raylm.trainer.strategies import sharded_optimizer
from raylm.training.checks.optimizer import check_own_optimizer
from raylm.training.planning.optimizer_state import estimate_state_bytes
from raylm.training.preflight import check_run
from raylm.training.resolve import make_inputs_absolute
from raylm.training.resume.fingerprint import digest_code
from raylm.tuning.sweep_dir import SweepDir
from raylm.tuning.trial_configs import TrialConfigs
from raylm.user_code.imports import name_object
from tests.data.support import write_rows
from tests.optim import own
from tests.support import in_process
from tests.support.ranks import Ranks, train_rank
from tests.trainer.strategies.cells import strategy_of
from tests.trainer.support import Rows, find_sequences, make_config, make_plan, read_checkpoint, run_in_process

OWN = own.__file__
REQUIRED = {"model": "m", "data": "d", "learning_rate": 0.01}
RUNS = {
    "single": {"method": "full"},
    "lora": {"method": "lora"},
    "lisa": {"method": "lisa"},
    "decay": {"method": "full", "weight_decay": 0.1},
    "ema": {"method": "full", "ema_decay": 0.9},
    "ddp": {"method": "full", "num_workers": 2},
    "zero": {"method": "full", "num_workers": 2, "strategy": "deepspeed"},
}
ROWS = Rows(24)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("name", "accepted"),
    [
        (f"{OWN}:Stateful", "single lora lisa decay ema ddp zero"),
        ("torch.optim:ASGD", "single lora lisa decay ema ddp zero"),
        ("torch.optim:Adagrad", "single lora lisa decay ema ddp zero"),  # it creates its state again if that's missing
        ("torch.optim:Muon", "lora"),  # it takes only matrices
        (f"{OWN}:Sgd", "single lora lisa ema ddp zero"),
        (f"{OWN}:GlobalNorm", "single lora lisa ema ddp"),
        (f"{OWN}:KeepsGradient", "single lora lisa ema zero"),
        (f"{OWN}:Noisy", "single lora lisa ema ddp zero"),
        (f"{OWN}:ReplacesState", "single lora lisa ddp zero"),
        (f"{OWN}:DropsFrozen", "single lora ema ddp zero"),
        (f"{OWN}:ShrinksFrozen", "single lora ema ddp"),
        (f"{OWN}:FirstGroupOnly", "single lora lisa ema ddp zero"),
        (f"{OWN}:CountsSteps", "single lora lisa ema ddp zero"),
        ("pytorch_optimizer:AdaBound", "single lora lisa decay ema ddp zero"),  # it keeps a rate for each group
        (f"{OWN}:CountsInGroup", ""),
        (f"{OWN}:CountsInAttribute", ""),
        (f"{OWN}:StateFromConstructor", ""),
        (f"{OWN}:KeepsList", ""),
        (f"{OWN}:WrapsAnother", ""),
        ("pytorch_optimizer:Prodigy", ""),
        ("pytorch_optimizer:SWATS", ""),
        ("pytorch_optimizer:SCIONLight", ""),
        ("pytorch_optimizer:ScheduleFreeAdamW", ""),
        ("torch.optim:LBFGS", ""),
        ("builtins:dict", ""),
    ],
    ids=lambda value: value.rpartition(":")[2],
)
def test_an_optimizer_is_refused_only_where_it_would_differ(name: str, accepted: str) -> None:
    found = []
    places = set()
    for run, settings in RUNS.items():
        try:
            check_own_optimizer(load_config(TrainConfig, REQUIRED, {"optimizer": name, **settings}))
            found.append(run)
        except ConfigError as error:
            places.add(error.where)
    assert found == accepted.split()
    assert places <= {"optimizer.name", "optimizer.weight_decay"}


@pytest.mark.parametrize(("name", "warns"), [("torch.optim:Rprop", True), ("torch.optim:ASGD", False)])
def test_an_ignored_schedule_is_a_warning(name: str, warns: bool, caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.WARNING):
        check_own_optimizer(load_config(TrainConfig, REQUIRED, {"optimizer": name}))
    assert (name in caplog.text) == warns


@pytest.mark.parametrize(
    ("settings", "where"),
    [
        ({"optimizer": f"{OWN}:Stateful"}, "optimizer.learning_rate"),
        ({"optimizer": f"{OWN}:Missing", "learning_rate": 0.01}, "optimizer.name"),
        ({"optimizer": own.CountsInGroup, "learning_rate": 0.01}, "optimizer.name"),
        ({"optimizer": own.Stateful, "learning_rate": 0.01, "optimizer.options.bet": 0.5}, "optimizer.options"),
    ],
)
def test_mistakes_are_found_before_training(
    tiny_model_dir: Path, tmp_path: Path, settings: dict[str, Any], where: str
) -> None:
    data = write_rows(tmp_path / "rows.jsonl", [{"prompt": "a", "completion": "b"}])
    with pytest.raises(ConfigError) as caught:
        check_run(
            load_config(TrainConfig, {"model": tiny_model_dir, "data": data, "output": tmp_path / "run"}, settings)
        )
    assert caught.value.where == where


def test_a_built_in_name_is_never_taken_for_a_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "lion").mkdir()
    config = make_inputs_absolute(load_config(TrainConfig, REQUIRED, {"optimizer": "lion"}))
    assert (config.optimizer.name, digest_code(config)) == ("lion", {})


@pytest.mark.parametrize(("optimizer", "num_rows"), [(own.Stateful, 0), (own.NeedsValues, 4096 + 8 + 7)])
def test_the_plan_counts_its_state(optimizer: type, num_rows: int) -> None:
    shapes = [(4096, 1024), (8, 500, 300), (7,)]
    assert estimate_state_bytes(OptimizerConfig(name=optimizer), shapes) == 4 * (sum(map(math.prod, shapes)) + num_rows)


def test_using_a_class_changes_neither_its_name_nor_what_workers_get() -> None:
    class Base(torch.optim.Optimizer):
        def __init__(self, params: Any, lr: float) -> None:
            super().__init__(params, {"lr": lr})

        def step(self) -> str:
            return "stepped"

    class Inherits(Base):
        pass

    weights = [torch.zeros(1)]
    for cls in (Inherits, Base):
        before = name_object(cls)
        cls(weights, 0.1)
        assert name_object(cls) == before
        assert copy.copy(name_object(cls)).load()(weights, 0.1).step() == "stepped"


def step_noisily(rank: int, world_size: int, config: TrainConfig) -> list[float]:
    strategy = strategy_of(config)
    torch.manual_seed(5 + rank)  # as the loop does
    train_step(strategy, [ROWS.batch([rank])], max_grad_norm=1.0, precision="fp32", step=1)
    return strategy.get_local_weights()[-1].flatten()[:20].tolist()


@pytest.mark.integration
def test_replicas_draw_the_same_random_numbers(pool: Ranks, tiny_model_dir: Path, tmp_path: Path) -> None:
    config = make_config(tiny_model_dir, tmp_path, f"optimizer={OWN}:Noisy", "num_workers=2", "strategy=ddp")
    first, second = pool.run(2, step_noisily, config)
    assert first == second


def train_plainly(config: TrainConfig, num_steps: int) -> list[float]:
    model = AutoModelForCausalLM.from_pretrained(config.model.path)
    optimizer = own.Stateful(model.parameters(), lr=0.05, beta=0.5, weight_decay=0)
    losses = []
    for step in range(num_steps):
        rows = find_sequences(make_plan(config, ROWS), step, ROWS)
        examples = [(torch.tensor(ROWS.ids[row]).long(), ROWS.masks[row][1:]) for row in rows]
        logits = torch.cat([model(ids[None]).logits[0, :-1][mask] for ids, mask in examples])
        loss = cross_entropy(logits, torch.cat([ids[1:][mask] for ids, mask in examples]))
        loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        losses.append(loss.item())
    return losses


def train_in_buckets(rank: int, world_size: int, *arguments: Any) -> list[dict[str, Any]]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sharded_optimizer, "BUCKET_ELEMENTS", 2000)
        return train_rank(rank, world_size, *arguments)


@pytest.mark.parametrize(
    "strategy",
    [
        "single",
        pytest.param("deepspeed", marks=pytest.mark.integration),
        pytest.param("ddp", marks=pytest.mark.slow),
        pytest.param("fsdp", marks=pytest.mark.slow),
    ],
)
def test_it_gives_a_plain_loops_losses_also_after_a_resume(
    strategy: str, tiny_model_dir: Path, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    config = make_config(
        tiny_model_dir,
        tmp_path,
        f"optimizer={{name: '{OWN}:Stateful', learning_rate: 0.05, weight_decay: 0, options: {{beta: 0.5}}}}",
        "training={max_steps: 6, global_batch_size: 4}",
        "schedule={name: constant, warmup_steps: 0}",
        "checkpoint={interval_steps: 3, keep_last: 2}",
        f"training.strategy={strategy}",
        f"cluster.num_workers={1 if strategy == 'single' else 2}",
    )
    assert strategy != "deepspeed" or config.deepspeed.stage == 3

    def train(start: int, checkpoint: Path | None) -> tuple[list[float], dict[str, torch.Tensor]]:
        if strategy == "single":
            run_in_process(config, ROWS, start=start, start_from=checkpoint)
        else:
            pool: Ranks = request.getfixturevalue("pool")
            pool.run(2, train_in_buckets, config, ROWS, start, checkpoint)
        losses = [line["train/loss"] for line in read_metrics(tmp_path)]
        return losses, read_checkpoint(tmp_path / "checkpoints/step-00000006")

    losses, state = train(0, None)
    assert losses == pytest.approx(train_plainly(config, 6), rel=1e-4)
    resumed_losses, resumed_state = train(3, tmp_path / "checkpoints/step-00000003")
    assert resumed_losses == losses
    torch.testing.assert_close(resumed_state, state, rtol=0, atol=0)


@pytest.mark.parametrize("method", ["full", pytest.param("lisa", marks=pytest.mark.integration)])
def test_a_finished_run_never_imports_its_optimizer(tiny_model_dir: Path, tmp_path: Path, method: str) -> None:
    file = Path(shutil.copy(OWN, tmp_path / "mine.py"))
    data = write_rows(tmp_path / "rows.jsonl", [{"prompt": f"{row}?", "completion": "b"} for row in range(4)])
    run = tmp_path / "run"
    settings = {"optimizer": f"{file}:Stateful", "learning_rate": 0.01, "max_steps": 2, "export.enabled": False}
    in_process.train({"model": tiny_model_dir, "data": data, "output": run, "method": method}, settings)
    file.write_text(f"open({str(tmp_path / 'imported')!r}, 'w')")
    for command in (["export", run], ["report", run], ["runs", tmp_path], ["evaluate", run, f"data={data}"]):
        extra = [f"output={tmp_path}/evals", "sample_completions=0"] if command[0] == "evaluate" else []
        assert main([*map(str, command), *extra]) == 0, command
    assert not (tmp_path / "imported").exists()
    state = read_checkpoint(run / "checkpoints/step-00000002")
    exported = AutoModelForCausalLM.from_pretrained(run / "export")
    assert torch.equal(exported.model.norm.weight, state["model/model.norm.weight"]), "its `ema` isn't raylm's"


@pytest.mark.parametrize("optimizer", [f"{OWN}:Stateful", own.Stateful])
def test_it_is_swept_beside_built_in_names(tiny_model_dir: Path, tmp_path: Path, optimizer: object) -> None:
    data = write_rows(tmp_path / "rows.jsonl", [{"prompt": "a", "completion": "b"}])
    suggested = {"suggested": True, "points": 2}

    def check(*rates: dict[str, Any]) -> list[raylm.TrainConfig]:
        space = {"optimizer": {"choice": ["adamw", optimizer]}, "learning_rate": list(rates)}
        settings = {"base": {"model": tiny_model_dir, "data": data}, "space": space, "search": "grid"}
        configs = TrialConfigs(load_config(SweepConfig, settings), SweepDir(tmp_path / "sweep"))
        return [resolved.config for _, resolved in configs.check()]

    *_, last = check({"choice": [0.5], "when": {"optimizer.name": optimizer}}, suggested)
    assert (last.optimizer.learning_rate, "Stateful" in last.optimizer.name) == (0.5, True)
    with pytest.raises(ConfigError) as caught:
        check(suggested)
    assert caught.value.where == "optimizer.learning_rate"
    with pytest.raises(ConfigError) as caught:
        check({"choice": [0.5], "when": {"optimizer.name": f"{OWN}:Statefull"}}, {"choice": [0.1]})
    assert caught.value.where == "space.optimizer.learning_rate: when"

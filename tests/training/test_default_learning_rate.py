"""The learning rate of a run that sets none."""

from pathlib import Path
from typing import Any

import pytest

from raylm.config.load import dump_yaml, load_config
from raylm.config.train import TrainConfig
from raylm.optim.checks import warn_about_default_learning_rate
from raylm.training.resolve import resolve
from tests.training.support import Rows, make_attempt, make_config, run_in_process

LORA = {"model.path": "model", "data.train": "rows.json", "training.method": "lora"}
DATA = Path(__file__).parents[2] / "examples/data/identity.json"


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, 2e-4),
        ({"training.method": "qlora", "optimizer.weight_decay": 0.1}, 2e-4),
        ({"training.method": "full"}, 2e-5),
        ({"training.method": "lisa"}, 2e-5),
        ({"training.method": "trainable_tokens"}, 1e-3),
        ({"objective.name": "reward"}, 2e-4),
        ({"objective.name": "dpo"}, 2e-5),
        ({"objective.name": "grpo", "rollout.rewards": "rewards.py:score", "rollout.max_tokens": 8}, 2e-5),
        ({"optimizer.learning_rate": 2e-5}, 2e-5),
    ],
)
def test_the_default_depends_on_method_and_objective(changes: dict[str, Any], expected: float) -> None:
    """Also if a loaded configuration with another default is overridden."""
    for source in (LORA, load_config(TrainConfig, LORA)):
        assert load_config(TrainConfig, source, changes).optimizer.learning_rate == expected


def test_stored_settings_have_the_rate() -> None:
    assert "learning_rate: 0.0002\n" in dump_yaml(load_config(TrainConfig, LORA))


def test_a_resumed_run_keeps_its_rate(tiny_model_dir: Path, tmp_path: Path) -> None:
    run_dir = tmp_path / "run"
    first = ("training.method=lora", "training.max_steps=1", "optimizer.learning_rate=2e-5")
    config = make_config(tiny_model_dir, run_dir, *first)
    run_in_process(config, Rows(4), attempts=(make_attempt(config),))
    settings = LORA | {"model.path": str(tiny_model_dir), "data.train": str(DATA), "run.dir": str(run_dir)}

    def resolve_rate(*overrides: str) -> float:
        return resolve(load_config(TrainConfig, settings, overrides)).config.optimizer.learning_rate

    assert resolve_rate("training.resume=auto") == 2e-5
    assert resolve_rate("training.resume=auto", "optimizer.learning_rate=2e-4") == 2e-4
    assert resolve_rate("run.overwrite=true") == 2e-4


def test_a_default_outside_the_range_of_the_optimizer_warns(caplog: pytest.LogCaptureFixture) -> None:
    for overrides in (["optimizer.name=lion"], ["optimizer.name=adafactor", "optimizer.learning_rate=2e-4"]):
        warn_about_default_learning_rate(load_config(TrainConfig, LORA, overrides))
    assert not caplog.messages
    warn_about_default_learning_rate(load_config(TrainConfig, LORA, ["optimizer.name=adafactor"]))
    assert "For adafactor, set optimizer.learning_rate between 0.001 and 0.1." in caplog.text

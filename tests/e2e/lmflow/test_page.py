"""docs/from-lmflow.md has LMFlow's templates and optimizers, and its settings are valid."""

import re
import shlex

import pytest
import yaml

from raylm.cli import parse
from raylm.config.load import load_config
from raylm.config.serving import ServeConfig
from raylm.config.train import TrainConfig
from raylm.data.templates.presets import PRESETS
from raylm.errors import ConfigError
from raylm.optim.registry import OPTIMIZERS
from tests.e2e.documentation import read_files
from tests.e2e.lmflow.folder import PAGE
from tests.e2e.lmflow.readme import TEMPLATES, read_optimizers
from tests.e2e.lmflow.shell import COMMANDS

TEXT = PAGE.read_text()
MODEL = {"training.method": "full", "model": {"path": "m"}, "data": {"train": "d"}}
REWARDS = "rollout.rewards=rewards.py:f"


def list_settings() -> list[str]:
    """Returns the settings `a.b=c` outside of commands. Values in capitals are placeholders."""
    found = re.findall(r"`([a-z_]+(?:\.[a-z_]+)+=[^`]*)`", TEXT)
    return sorted({item for item in found if not item.partition("=")[2].isupper()})


def test_every_template_of_lmflow_is_a_preset() -> None:
    assert all(f"`{name}`" in TEXT for name in TEMPLATES)
    assert set(TEMPLATES) <= set(PRESETS)


def test_every_optimizer_of_lmflow_is_a_row_of_the_table() -> None:
    assert len(set(read_optimizers())) == 23  # as many as LMFlow's README lists
    assert set(read_optimizers()) <= set(OPTIMIZERS)


def test_the_command_that_needs_a_gpu_has_valid_settings() -> None:
    options = parse(shlex.split(COMMANDS["FlashAttention"])[1:])
    load_config(TrainConfig, yaml.safe_load(read_files(PAGE)[options.config]), options.overrides)


@pytest.mark.parametrize("item", list_settings())
def test_a_setting_of_a_table_is_valid(item: str) -> None:
    """For a training or a server. Settings of a method or strategy are tested together with it."""
    belongs = {"lisa": ["training.method=lisa"], "lora": ["training.method=lora"]}
    belongs["rollout"] = ["objective.name=raft", REWARDS]
    belongs["deepspeed"] = ["training.strategy=deepspeed"]
    section = item.partition(".")[0]
    if section == "engine":
        load_config(ServeConfig, {"model": "m"}, [item])
        return
    load_config(TrainConfig, MODEL, [*belongs.get(section, []), *_together(item), item])


def _together(item: str) -> list[str]:
    """Returns the settings that a setting needs."""
    return {
        "objective.name=online_dpo": [REWARDS],
        "metrics.wandb.mode=offline": ["metrics.report_to=[wandb]"],
    }.get(item, [])


@pytest.mark.parametrize(
    "key", sorted(set(re.findall(r"`((?:data|lora|metrics|optimizer|deepspeed)\.[a-z_]+)`", TEXT)))
)
def test_a_key_without_a_value_exists(key: str) -> None:
    section, _, name = key.partition(".")
    assert name in type(getattr(load_config(TrainConfig, MODEL), section)).model_fields


def test_a_wrong_setting_would_be_seen() -> None:
    assert len(list_settings()) >= 20
    with pytest.raises(ConfigError):
        load_config(TrainConfig, MODEL, ["lisa.activated_layers=1"])

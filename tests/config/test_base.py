"""Every list setting takes a single value, and `replace` checks its keys."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from raylm.config.base import BaseConfig
from raylm.config.data import DataConfig, SourceConfig
from raylm.config.evaluation import EvaluateConfig, JudgeConfig, TaskFile
from raylm.config.load import load_config
from raylm.config.names import find_section_class
from raylm.config.reference import COMMAND_CONFIGS, iter_settings
from raylm.config.rollout import RolloutConfig
from raylm.config.search_space import DimensionConfig
from raylm.config.sweep import SweepConfig
from raylm.config.train import TrainConfig
from raylm.config.trainer import LoraConfig, TrainerConfig
from raylm.errors import ConfigError
from raylm.user_code.imports import ObjectName

RUN = {"model": "m", "data": "d"}
NOT_ITEMS = ("num_workers", "num_replicas", "uniform", "loguniform", "integers", "log_integers", "environment")
"""Ranges, and a setting whose single value is a class rather than one of its functions."""
ITEMS = {
    "ChatConfig.tools": {"name": "f"},
    "EvaluateConfig.metrics": "loss",
    "LoraConfig.trainable_token_indices": 0,
    "MetricsConfig.report_to": "wandb",
    "ServeConfig.models": {"model": "m"},
    "TrainerConfig.profile_steps": 3,
    "UiConfig.allowed_origins": "https://example.com",
}
"""A valid item of each list that doesn't take any text."""
REQUIRED: dict[str, dict[str, Any]] = {
    "ChatConfig": {"model": "m"},
    "DataConfig": {"train": "d"},
    "EvaluateConfig": RUN,
    "GenerateConfig": RUN,
    "JudgeConfig": {"model": "m"},
    "ScoreConfig": RUN,
    "ServeConfig": {"model": "m"},
    "ServeConfig.models": {},
    "TaskConfig": {"data": "d", "prompt": "Why?"},
    "VocabularyConfig": {"model": "m", "output": "o", "corpus": "d", "size": 1},
}


def iter_lists(section: type[BaseConfig]) -> Iterator[tuple[type[BaseConfig], str]]:
    """Yields the settings that the configuration reference calls lists, at any depth."""
    types = {setting.key: setting.type for setting in iter_settings(section)}
    for name, field in section.model_fields.items():
        if "list of" in types[name] and name not in NOT_ITEMS:
            yield section, name
        if inner_section := find_section_class(field.annotation):
            yield from iter_lists(inner_section)


LISTS = {
    f"{section.__name__}.{name}": (section, name)
    for config_class in (*COMMAND_CONFIGS.values(), TaskFile)
    for section, name in iter_lists(config_class)
}


@pytest.mark.parametrize("key", LISTS)
def test_a_single_value_means_a_list_of_one(key: str) -> None:
    section, name = LISTS[key]
    item = ITEMS.get(key, "a")
    required = REQUIRED.get(key, REQUIRED.get(section.__name__, {}))
    expected = load_config(section, required, {name: [item]})
    assert len(getattr(expected, name)) == 1
    assert load_config(section, required, {name: item}) == expected
    assert load_config(section, required, [f"{name}={json.dumps(item)}"]) == expected


def test_the_table_finds_the_lists() -> None:
    assert LISTS.keys() >= {*ITEMS, "LoraConfig.target_modules", "DimensionConfig.choice", "TaskConfig.stop"}


class Callback:
    def after_step(self) -> None:
        pass


def test_an_item_can_be_an_object() -> None:
    source = SourceConfig(path="a")
    assert DataConfig.model_validate({"train": source}).train == (source,)
    assert DataConfig.model_validate({"train": Path("a")}).train == (source,)
    assert len(TrainerConfig.model_validate({"callbacks": Callback()}).callbacks) == 1


def test_report_to_none_turns_off_the_trackers() -> None:
    assert load_config(TrainConfig, RUN, ["report_to=none"]).metrics.report_to == ()


def test_other_values_keep_their_meaning() -> None:
    assert LoraConfig(target_modules="all-linear").target_modules == "all-linear"
    assert RolloutConfig(environment="a.py:B").environment == "a.py:B"
    assert DimensionConfig(choice=None, uniform=(0, 1)).kind == "uniform"
    assert load_config(DimensionConfig, {"choice": range(2)}).choice == (0, 1)
    assert load_config(TrainConfig, RUN, ["num_workers=2"]).cluster.num_workers == 2


@pytest.mark.parametrize(
    ("override", "where"),
    [
        ("report_to=wandbb", "metrics.report_to"),
        ("tags=null", "metrics.tags"),
        ("profile_steps=0", "training.profile_steps"),
    ],
)
def test_a_wrong_value_is_reported_as_it_was_written(override: str, where: str) -> None:
    with pytest.raises(ConfigError) as caught:
        load_config(TrainConfig, RUN, [override])
    assert [fault.where for fault in caught.value.faults] == [where]


def test_a_single_choice_can_stand_for_a_section() -> None:
    config = load_config(SweepConfig, {"space": {"optimizer": {"choice": "lion"}}, "search": "grid"})
    assert config.space["optimizer.name"][0].choice == ("lion",)


def test_replace_changes_a_copy_and_counts_only_its_keys_as_set() -> None:
    config = load_config(TrainConfig, RUN, ["max_steps=3"])
    before = config.model_dump(exclude_unset=True)
    changed = config.replace({"training.resume": "auto", "run.seed": config.run.seed, "training.num_epochs": 2.0})
    assert changed.model_dump(exclude_unset=True) == before | {
        "training": {"max_steps": 3, "resume": "auto", "num_epochs": 2},
        "run": {"seed": config.run.seed},
    }
    assert config.model_dump(exclude_unset=True) == before


def test_replace_stores_an_optional_section_only_once_it_is_changed() -> None:
    config = load_config(TrainConfig, RUN)
    assert "fsdp" not in config.replace({"run.seed": 1}).model_dump()
    assert "lora" not in config.model_dump()
    assert config.replace({"lora.rank": 4}).model_dump()["lora"]["rank"] == 4


def test_replace_keeps_objects_and_does_not_validate() -> None:
    config = load_config(TrainConfig, RUN, {"training.callbacks": [lambda: None]})
    changed = config.replace({"training.max_steps": -1})
    assert changed.training.max_steps == -1
    assert isinstance(changed.training.callbacks[0], ObjectName)


@pytest.mark.parametrize(
    ("key", "named"),
    [
        ("basis", "basis"),
        ("trainer.resume", "trainer"),
        ("training.resumes", "resumes"),
        ("training.micro_batch_limit", "micro_batch_limit"),  # a property
        ("training.", "''"),
        ("run.output.name", "output.name"),
        ("rollout.max_tokens", "rollout.max_tokens"),  # the section is None
    ],
)
def test_replace_fails_on_a_key_that_is_not_a_field(key: str, named: str) -> None:
    with pytest.raises(AssertionError, match=named):
        load_config(TrainConfig, RUN).replace({key: 1})


def test_replace_reaches_any_depth_and_can_fill_in_a_missing_section() -> None:
    config = load_config(EvaluateConfig, {"model": "m"})
    judge = load_config(JudgeConfig, {"model": "j", "rope": {"type": "yarn", "factor": 2}})
    changed = config.replace({"judge": judge, "judge.rope.factor": 4})
    assert changed.model_dump()["judge"]["rope"]["factor"] == 4
    assert changed.replace({"judge": None}).judge is None
    with pytest.raises(AssertionError, match="factors"):
        changed.replace({"judge.rope.factors": 4})

"""Python objects as the values of settings: functions, classes and paths."""

import copy
import os
import pickle
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from pydantic import BaseModel, ValidationError

from raylm.config.base import BaseConfig, collect_types, list_object_names
from raylm.config.data import DataConfig
from raylm.config.evaluation import EvaluateConfig
from raylm.config.load import dump_yaml, load_config
from raylm.config.names import find_section_class
from raylm.config.reference import COMMAND_CONFIGS, iter_settings
from raylm.config.rollout import RewardConfig, RolloutConfig
from raylm.config.serving import ServeConfig
from raylm.config.sweep import SweepConfig
from raylm.config.train import TrainConfig
from raylm.data.snapshots.objects import load_with_objects
from raylm.errors import ConfigError
from raylm.trainer.callbacks.load import load_callback
from raylm.training.resolve import make_paths_absolute
from raylm.training.resume.fingerprint import digest_code
from raylm.tuning.resume import check_functions, check_same_sweep
from raylm.tuning.sweep_dir import SweepDir
from raylm.tuning.trial_configs import TrialConfigs
from raylm.user_code.imports import load_function
from tests.support.notebook import run_cells

CELL = """
import functools

@functools.cache
def count(number):
    return count(number - 1) + 1 if number else 0

def answer(offset=40):
    return offset + count(2)

class Answer:
    def __call__(self):
        return answer()
"""
TRAIN = {"model.path": "model", "data.train": "rows.jsonl"}
ONLINE = {**TRAIN, "objective.name": "grpo"}
CODE_SETTINGS: dict[str, tuple[type[BaseConfig], dict[str, Any]]] = {
    "objective.function": (TrainConfig, TRAIN),
    "training.callbacks": (TrainConfig, TRAIN),
    "optimizer.name": (TrainConfig, TRAIN),
    "rollout.rewards": (TrainConfig, ONLINE),
    "rollout.environment": (TrainConfig, ONLINE),
    "rollout.agent": (TrainConfig, ONLINE),
    "rewards": (EvaluateConfig, {"model": "model", "data": "rows.jsonl"}),
}
"""Setting that names code -> its configuration, and the other settings that it needs."""


def define(expression: str = "answer", cell: str = CELL) -> Any:
    return run_cells(cell, f"value = {expression}")["value"]


def call_in_worker(config: object) -> object:
    (name,) = list_object_names(pickle.loads(pickle.dumps(copy.deepcopy(config))))  # noqa: S301
    return load_function(name)()


def test_the_table_has_all_settings_that_name_code() -> None:
    settings = [setting for config_class in COMMAND_CONFIGS.values() for setting in iter_settings(config_class)]
    keys = {setting.key for setting in settings if "file.py:" in setting.text}
    assert {key.removesuffix("[].path") for key in keys} == CODE_SETTINGS.keys()


@pytest.mark.parametrize("key", CODE_SETTINGS)
def test_an_object_reaches_other_processes_and_files_get_only_its_name(key: str, tmp_path: Path) -> None:
    config_class, settings = CODE_SETTINGS[key]
    value = [define()] if key == "training.callbacks" else define()
    config = load_config(config_class, load_with_objects(config_class, settings, {key: value}).config)
    if isinstance(config, TrainConfig):
        changed = define(cell=CELL.replace("40", "41"))
        other = load_config(TrainConfig, config, {key: [changed] if key == "training.callbacks" else changed})
        assert digest_code(config)[key] != digest_code(other)[key]
        config = make_paths_absolute(config)
    assert call_in_worker(config) == 42
    (tmp_path / "config.yaml").write_text(dump_yaml(config))
    stored = load_config(config_class, tmp_path / "config.yaml")
    (name,) = list_object_names(stored)
    assert re.fullmatch(r"python:__main__\.answer@\w{12}", name)
    with pytest.raises(ConfigError, match=f"{key}: {name} was a Python object.*pass the object again"):
        load_function(name, key)
    assert load_config(config_class, stored, {key: value}) == stored


@pytest.mark.parametrize(
    ("expression", "name"),
    [
        ("lambda: answer()", "<lambda>"),
        ("(lambda number: lambda: number)(42)", "<lambda>.<locals>.<lambda>"),
        ("functools.partial(count, 42)", "count"),
        ("Answer()", "Answer"),
        ("Answer().__call__", "Answer.__call__"),
    ],
)
def test_each_kind_of_callable_works_in_a_section(expression: str, name: str) -> None:
    config = RolloutConfig(rewards=[define(expression)])
    assert config.rewards[0].path.partition("@")[0] == f"python:__main__.{name}"
    assert config.rewards[0].is_function
    assert call_in_worker(load_config(TrainConfig, {**ONLINE, "rollout": config})) == 42


def test_the_json_schema_shows_a_function_as_text() -> None:
    assert RewardConfig.model_json_schema()["properties"]["path"]["type"] == "string"
    assert RolloutConfig.model_json_schema()["properties"]["agent"]["anyOf"] == [{"type": "string"}, {"type": "null"}]


def test_two_lambdas_have_different_names() -> None:
    rewards = [lambda: 1, {"path": lambda: 2, "weight": 2}, RewardConfig(path=lambda: 3), "file.py:name"]
    assert len({source.path for source in RolloutConfig(rewards=rewards).rewards}) == 4


def test_an_object_that_cannot_be_sent_is_refused_with_its_setting() -> None:
    function = define("lambda: LOCK", "import threading; LOCK = threading.Lock()")
    with pytest.raises(ConfigError, match=r"objective\.function: <lambda> cannot be sent.*inside the function"):
        load_config(TrainConfig, TRAIN, {"objective.function": function})
    with pytest.raises(ConfigError, match=r"model\.path=.*valid string"):
        load_config(TrainConfig, TRAIN, {"model.path": define()})


@pytest.mark.parametrize("expression", ["Limit", "Limit()"])
def test_checking_a_callback_leaves_its_class_connected_to_the_notebook(expression: str) -> None:
    cell = "from raylm.training.callbacks import Callback\nclass Limit(Callback):\n    def read(self): return LIMIT"
    notebook = run_cells("LIMIT = 1", cell, f"value = {expression}")
    config = load_config(TrainConfig, TRAIN, {"training.callbacks": [notebook["value"]]})
    assert isinstance(load_callback(config.training.callbacks[0]), notebook["Limit"])
    notebook["LIMIT"] = 2
    assert notebook["Limit"]().read() == 2


@pytest.mark.parametrize("section", ["base", "set", "space"])
def test_trials_get_the_objects_of_a_sweep_and_resuming_needs_them(
    section: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def write(cell: str) -> object:
        return {"choice": [define(cell=cell)]} if section == "space" else define(cell=cell)

    settings = {"base": TRAIN, "space": {"run.seed": {"choice": [1]}}, "search": "grid"}
    config = load_config(SweepConfig, settings, {f"{section}.objective.function": write(CELL)})
    trial_configs = TrialConfigs(load_config(SweepConfig, config), SweepDir(tmp_path))
    stored = {key: str(value) for key, value in trial_configs.build_grid()[0].items() if key != "run.seed"}
    assert call_in_worker(trial_configs.build(0, stored)) == 42
    stored = load_config(SweepConfig, config.model_dump(mode="json", exclude_unset=True))
    key = "space.objective.function" if section == "space" else "set.objective.function"
    with pytest.raises(ConfigError, match=f'does not store.*overrides={{"{key}"'):
        check_functions(stored, stored)
    for cell in (CELL, CELL.replace("40", "41")):
        resumed = load_config(SweepConfig, stored, {key: write(cell)})
        check_functions(stored, resumed)
        if section != "space" or cell == CELL:  # the functions of a choice must be unchanged
            check_same_sweep(stored, resumed, "sweep")
        assert ("has changed" in caplog.text) == (cell != CELL)
    with pytest.raises(ConfigError, match=r"objective\.function was .* and is now"):
        check_same_sweep(stored, load_config(SweepConfig, stored, {"set.objective.function": define("count")}), "sweep")


def test_other_forms_of_the_same_settings_resume_a_sweep() -> None:
    job = "/tmp/ray/session_1/runtime_resources/working_dir_files/_ray_pkg_2"
    reward = RewardConfig(path=define(), weight=2)
    settings = {"base": {"data.train": ["rows.jsonl"]}, "space": {"run.seed": {"choice": [1]}}, "search": "grid"}
    config = load_config(SweepConfig, settings, {"set.rollout.rewards": [reward]})
    stored = load_config(SweepConfig, config.model_dump(mode="json", exclude_unset=True))
    resumed = load_config(SweepConfig, stored, {"set.rollout.rewards": [reward], "set.data.train": f"{job}/rows.jsonl"})
    check_functions(stored, resumed)
    check_same_sweep(stored, resumed, "sweep")
    with pytest.raises(ConfigError, match=r"data\.train was .* and is now"):
        check_same_sweep(stored, load_config(SweepConfig, resumed, {"set.data.train": "/other/rows.jsonl"}), "sweep")


class OtherPath(os.PathLike[str]):
    def __fspath__(self) -> str:
        return "folder/file.yaml"


def list_sections(config_class: type[BaseModel]) -> Iterator[type[BaseModel]]:
    yield config_class
    for field in config_class.model_fields.values():
        if section_class := find_section_class(field.annotation):
            yield from list_sections(section_class)


def validate(section_class: type[BaseModel], name: str, value: object) -> object:
    """Returns the value that a setting gets, or its errors."""
    section = section_class.model_construct()
    try:
        section_class.__pydantic_validator__.validate_assignment(section, name, value)
    except ValidationError as error:
        if faults := [(fault["type"], fault["loc"]) for fault in error.errors() if fault["loc"]]:
            return faults  # the others are from rules between settings
    except AttributeError:  # a rule between settings has read one without a default
        pass
    return getattr(section, name)


@pytest.mark.integration
def test_each_setting_treats_a_path_as_its_text() -> None:
    text = "folder/file.yaml"
    accepted = set()
    for frozen_class in {section for config in COMMAND_CONFIGS.values() for section in list_sections(config)}:
        section_class = type(frozen_class.__name__, (frozen_class,), {"model_config": {"frozen": False}})
        for name, field in section_class.model_fields.items():
            if collect_types(field.annotation).isdisjoint({str, Any, BaseConfig}):
                continue
            for wrap in (lambda path: path, lambda path: [path], lambda path: {"path": path}):
                expected = validate(section_class, name, wrap(text))
                assert validate(section_class, name, wrap(Path(text))) == expected, (section_class, name)
                assert validate(section_class, name, wrap(OtherPath())) == expected, (section_class, name)
                if text in repr(expected):
                    accepted.add(f"{section_class.__name__}.{name}")
    assert {"ModelConfig.path", "DataConfig.train", "RunConfig.output", "ServeConfig.api_key_file"} <= accepted


def test_paths_work_where_settings_are_read_before_their_validation(tmp_path: Path) -> None:
    file = tmp_path / "deepspeed.json"
    file.write_text('{"zero_optimization": {"stage": 1}}')
    rows = [{"path": Path("a.jsonl"), "weight": 2}, Path("b.jsonl")]
    config = load_with_objects(TrainConfig, TRAIN, {"deepspeed.config": file, "data.train": rows}).config
    assert config.deepspeed.stage == 1
    assert config.data.train == DataConfig(train=rows).train
    with pytest.raises(ConfigError, match=r"unknown key data\.train\.0\.colour"):
        load_with_objects(TrainConfig, TRAIN, {"data.train": [{"path": Path("a.jsonl"), "colour": 2}]})
    assert load_config(ServeConfig, tmp_path).model == str(tmp_path)

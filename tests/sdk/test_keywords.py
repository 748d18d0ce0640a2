"""The keywords that the Python functions spell out are the command line's settings."""

import inspect
from pathlib import Path
from typing import Any

import pandas as pd
import pytest

import raylm
from raylm.config import load
from raylm.config.generate import GenerateConfig
from raylm.config.names import find_field, qualify_name
from raylm.config.sweep import SweepConfig
from raylm.config.train import TrainConfig
from raylm.data.snapshots import objects
from raylm.sdk.keywords import DEFAULT
from raylm.training.resolve import make_inputs_absolute
from raylm.training.result import TrainResult

NAMES = [
    "train",
    "plan",
    "sweep",
    "evaluate",
    "generate",
    "score",
    "serve",
    "deploy",
    "serve_ui",
    "extend_vocabulary",
]


class Loaded(Exception):
    """Ends a function once it has handed its arguments to the loader."""


@pytest.mark.parametrize("name", NAMES)
def test_every_keyword_reaches_a_setting(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def stop(*arguments: Any) -> None:
        raise Loaded(*arguments)

    monkeypatch.setattr(load, "load_config", stop)
    monkeypatch.setattr(objects, "load_config", stop)
    function = getattr(raylm, name)
    parameters = inspect.signature(function).parameters.values()
    keywords = {parameter.name: parameter.name for parameter in parameters if parameter.default is DEFAULT}
    with pytest.raises(Loaded) as caught:
        function(**keywords, other=None)
    config_class, *_, passed = caught.value.args
    assert passed == {**keywords, "other": None}
    assert all(find_field(config_class, qualify_name(config_class, key, "")) for key in keywords)


@pytest.mark.parametrize("is_mapped", [False, True])
def test_data_can_be_an_object(is_mapped: bool) -> None:
    frame = pd.DataFrame({"q": ["a"], "a": ["b"]})
    data = {"path": frame, "columns": {"prompt": "q", "response": "a"}} if is_mapped else frame
    sweep = {"space": {"learning_rate": "suggested"}, "trials": 1}
    calls = [
        (TrainConfig, {"data": data}, "data.train"),
        (GenerateConfig, {"data": data}, "data"),
        (SweepConfig, {"data": data, **sweep}, "set.data.train"),
        (SweepConfig, {"base": {"data": data}, **sweep}, "base.data.train"),
    ]
    for config_class, keywords, setting in calls:
        (found,) = objects.load_with_objects(config_class, "m", keywords).objects
        assert found.setting == setting
        assert found.value is frame


@pytest.mark.parametrize("overrides", [["max_tokens=5"], {"max_tokens": 5}])
def test_generate_does_not_send_overrides_as_prompts(overrides: Any) -> None:
    with pytest.raises(raylm.ConfigError, match="look like settings"):
        raylm.generate("m", overrides)


def test_a_result_stands_for_its_run(tmp_path: Path) -> None:
    (tmp_path / "export").mkdir()
    (tmp_path / "export/config.json").write_text("{}")
    result = TrainResult(str(tmp_path), None, None, 1, None, {}, {})
    for config in (
        load.load_config(TrainConfig, result, {"data": "f"}),
        load.load_config(TrainConfig, None, {"model": result, "data": "f"}),
    ):
        assert make_inputs_absolute(config).model.path == str(tmp_path / "export")

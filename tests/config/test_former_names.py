"""Former names fail with their new names, and runs that store them are refused with one error."""

import json
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from transformers import LlamaConfig

import raylm
import serve.chat
from raylm.cli.entry import main
from raylm.config.base import BaseConfig
from raylm.config.evaluation import EvaluateConfig, TaskFile
from raylm.config.generate import GenerateConfig
from raylm.config.load import check_key, find_field, load_config
from raylm.config.metrics import infer_metric_mode
from raylm.config.migration import FORMER_NAMES, OTHER_FORMAT_PROBLEM
from raylm.config.reference import COMMAND_CONFIGS, explain_setting
from raylm.config.serving import ServeConfig
from raylm.config.sweep import SweepConfig
from raylm.config.train import TrainConfig
from raylm.errors import ConfigError, RaylmError
from raylm.models.export.probe import parse_probe
from raylm.models.vocabulary import get_new_token_ids
from raylm.runs.metrics import METRIC_NAMES
from raylm.serving import build_app
from raylm.serving.revisions import Revision

ROOT = Path(__file__).parents[2]
TRAINING = {"model.path": "m", "data.train": "d"}
METRICS = [name for name in FORMER_NAMES if "/" in name]
VALUES = [name for name in FORMER_NAMES if "=" in name]
FUNCTIONS = [name for name in FORMER_NAMES if name.startswith("raylm.")]
TASK_KEYS = [name for name in FORMER_NAMES if name.startswith("tasks.NAME.")]
SETTINGS = [name for name in FORMER_NAMES if name not in (*METRICS, *VALUES, *FUNCTIONS, *TASK_KEYS)]
PLAIN_WORDS = {"samples", "sinks", "ratio", "structured", "program", "concurrency"}
"""Last parts of former settings that texts also use in their usual sense."""


def _renamed(name: str) -> str:
    return rf"renamed to {re.escape(FORMER_NAMES[name])}\."


@pytest.mark.parametrize("key", SETTINGS)
def test_a_former_setting_names_the_new_one_in_every_command_that_has_it(key: str) -> None:
    config_classes = [kind for kind in COMMAND_CONFIGS.values() if find_field(kind, FORMER_NAMES[key])]
    assert config_classes, "the new name does not exist"
    section, dot, name = key.rpartition(".")
    nested = {section: {name: 1}} if dot else {name: 1}
    for config_class in config_classes:
        assert find_field(config_class, key) is None
        for source, overrides in ((nested, []), ({}, [f"{key}=1"]), ({}, {key: 1})):
            with pytest.raises(ConfigError, match=_renamed(key)):
                load_config(config_class, source, overrides)
        with pytest.raises(ConfigError, match=_renamed(key)):
            check_key(config_class, key, "space")  # as a sweep does
    with pytest.raises(ConfigError, match=_renamed(key)):
        explain_setting(key)


@pytest.mark.parametrize("key", TASK_KEYS)
def test_a_former_key_of_a_task_names_the_new_one(key: str) -> None:
    task = {"data": "d", "prompt": "p", key.rpartition(".")[2]: 1}
    with pytest.raises(ConfigError, match=_renamed(key)):
        load_config(TaskFile, {"tasks": {"NAME": task}})


@pytest.mark.parametrize("setting", VALUES)
def test_a_former_value_names_the_new_one(setting: str) -> None:
    config_class: type[BaseConfig] = EvaluateConfig if setting.startswith("metrics=") else TrainConfig
    with pytest.raises(ConfigError, match=_renamed(setting)):
        load_config(config_class, {}, [setting])
    key, _, value = FORMER_NAMES[setting].partition("=")
    check_key(config_class, key, "the new value", value)


@pytest.mark.parametrize("metric", METRICS)
def test_a_former_metric_names_the_new_one(metric: str) -> None:
    assert FORMER_NAMES[metric] in METRIC_NAMES
    assert metric not in METRIC_NAMES
    with pytest.raises(ConfigError, match=_renamed(metric)):
        load_config(TrainConfig, TRAINING, {"checkpoint.metric": metric})
    with pytest.raises(ConfigError, match=_renamed(metric)):
        load_config(SweepConfig, {"metric": metric})


def test_renamed_metrics_keep_their_direction() -> None:
    maximized = {name for name in METRICS if infer_metric_mode(FORMER_NAMES[name]) == "max"}
    assert maximized == {"eval/chosen_reward", "eval/margin", "train/chosen_reward", "train/margin"}


@pytest.mark.parametrize("function", FUNCTIONS)
def test_a_former_function_names_the_new_one(function: str) -> None:
    assert callable(getattr(raylm, FORMER_NAMES[function].removeprefix("raylm.")))
    with pytest.raises(AttributeError, match=_renamed(function)):
        getattr(raylm, function.removeprefix("raylm."))


def test_a_former_setting_of_one_model_of_a_server_is_found() -> None:
    with pytest.raises(ConfigError, match=r"models\.1\.max_adapters\. It has been renamed to models\.1\.max_loras\."):
        load_config(ServeConfig, {"models": [{"model": "a"}, {"model": "b", "max_adapters": 2}]})


def test_a_former_setting_in_the_arguments_of_serve_run_is_found() -> None:
    from ray.serve._private.api import call_user_app_builder_with_args_if_necessary

    for builder in (build_app, serve.chat.app):
        with pytest.raises(ConfigError, match=_renamed("max_adapters")):
            call_user_app_builder_with_args_if_necessary(builder, {"model": "a", "max_adapters": "2"})


def test_an_older_revision_of_a_deployment_is_refused() -> None:
    with pytest.raises(RaylmError, match=f"revision 1: {OTHER_FORMAT_PROBLEM}"):
        Revision(1, "2026-01-31T12:00:00Z", {}, has_key=False, format=None).load_config({})


def test_a_name_counts_as_former_only_where_the_new_one_exists() -> None:
    with pytest.raises(ConfigError) as caught:
        load_config(GenerateConfig, {"model": "m", "prompts": ["a"], "samples": 2})
    assert "renamed" not in str(caught.value)
    with pytest.raises(ConfigError, match=r"Did you mean rollout\.max_staleness\?"):
        load_config(TrainConfig, TRAINING, ["max_age=1"])


def _iter_users_files() -> Iterator[Path]:
    yield ROOT / "README.md"
    for folder in ("docs", "examples", "tune", "serve", "jobs", "cluster"):
        yield from (path for path in (ROOT / folder).rglob("*") if path.suffix in (".md", ".yaml", ".py"))


def test_no_page_or_example_has_a_former_name() -> None:
    patterns = [re.escape(name) for name in FORMER_NAMES if name not in PLAIN_WORDS]
    for name in {key.rpartition(".")[2] for key in (*SETTINGS, *TASK_KEYS)}:
        patterns.append(rf"(?:(?<=`){name}(?=[`=:])|^ *{name}(?=: ))" if name in PLAIN_WORDS else name)
    former_name = re.compile(rf"(?<![\w/])(?:{'|'.join(patterns)})(?![\w/])", re.MULTILINE)
    matches = {
        f"{path.relative_to(ROOT)}: {match}"
        for path in _iter_users_files()
        for match in former_name.findall(path.read_text(encoding="utf-8"))
    }
    assert matches == set()


@pytest.fixture(params=["settings", "attempts"])
def older_run(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    """A run whose format shows in its config.yaml or, if the user has corrected this file, in its attempts."""
    run = tmp_path / "run"
    run.mkdir()
    config: dict[str, Any] = {
        "model": {"path": "m"},
        "data": {"train": [{"path": "d"}]},
        "objective": {"name": "sft"},
        "run": {"dir": str(run)},
    }
    if request.param == "settings":
        config["metrics"] = {"sinks": []}
    else:
        (run / "attempts.jsonl").write_text('{"number": 0, "identity": {}}\n')
    (run / "config.yaml").write_text(json.dumps(config))
    (run / ".raylm-run").touch()
    (run / "events.jsonl").write_text('{"phase": "done", "time": 1}\n')
    (run / "metrics.jsonl").write_text('{"step": 1, "train/loss": 2.0, "train/margin": 1.0}\n')
    return run


COMMANDS: dict[str, Callable[[Path], list[str]]] = {
    "resume": lambda run: ["train", str(run / "config.yaml"), "training.resume=auto"],
    "export": lambda run: ["export", str(run)],
    "explain": lambda run: ["explain", str(run)],
    "replay": lambda run: ["replay", str(run), "--step", "1"],
    "report": lambda run: ["report", str(run)],
}


@pytest.mark.parametrize("command", COMMANDS)
def test_an_older_run_is_refused_and_not_changed(
    command: str, older_run: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    before = {path: path.read_bytes() for path in older_run.iterdir()}
    assert main(COMMANDS[command](older_run)) == 2
    assert f"{older_run}: {OTHER_FORMAT_PROBLEM}" in capsys.readouterr().err
    assert {path: path.read_bytes() for path in older_run.iterdir()} == before


def test_an_older_run_is_still_listed(older_run: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["runs", str(older_run.parent)]) == 0
    assert "loss 2" in capsys.readouterr().out


def test_the_export_of_an_older_run_is_evaluated_like_any_model(older_run: Path) -> None:
    with pytest.raises(ConfigError, match="has nothing to measure"):
        raylm.evaluate({"model": str(older_run / "export")})


def test_older_models_keep_their_probe_and_their_new_tokens() -> None:
    stored = {"version": 2, "prompts": [[1, 2]], "trained": [-1.0], "base": [-2.0], "written": [-1.0]}
    probe = parse_probe(json.dumps({**stored, "kept_share": 0.99, "dtype_shares": {"bf16": 0.4}}).encode())
    assert probe.explain_unusable() is None
    assert probe.kept_ratio == 0.99
    assert probe.dtype_ratios == {"bf16": 0.4}
    assert get_new_token_ids(LlamaConfig(raylm_new_rows=[100, 2])) == range(100, 102)


def test_a_comparison_refuses_a_former_metric(tmp_path: Path) -> None:
    (setting,) = [name for name in VALUES if name.startswith("metrics=")]
    with pytest.raises(ConfigError, match=_renamed(setting)):
        raylm.compare(tmp_path / "old", tmp_path / "new", [setting.removeprefix("metrics=")])


def test_an_older_sweep_is_refused(tmp_path: Path) -> None:
    (tmp_path / ".raylm-sweep").touch()
    (tmp_path / "sweep.yaml").write_text("concurrency: 1")
    (tmp_path / "journal.jsonl").write_text('{"event": "session", "time": 1.0, "folder": ""}\n')
    with pytest.raises(RaylmError, match=OTHER_FORMAT_PROBLEM):
        raylm.sweep(resume=tmp_path)

"""Metrics in real trackers without a server: event files, a W&B log and an MLflow database."""

import contextlib
import importlib.util
import json
import logging
import sys
import time
import typing
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Any

import pytest

import raylm
from raylm.config.load import load_config
from raylm.config.metrics import TrackerName
from raylm.config.train import TrainConfig
from raylm.errors import ConfigError
from raylm.reports.run_report import write_run_report
from raylm.runs.events import (
    Phase,
    PhaseStart,
    append_event,
)
from raylm.runs.metrics import read_metrics
from raylm.runs.run_dir import RunDir
from raylm.runs.trackers import uploader
from raylm.runs.trackers.uploader import check_trackers, send_metrics
from raylm.storage.urls import redact_secrets
from tests.runs.trackers.support import SECRET, make_run, recorded, take_steps, wait_for, wandb_records
from tests.support.http_server import serve_http

pytestmark = pytest.mark.usefixtures("own_trackers")


def wandb_history(run_dir: Path) -> list[dict[str, Any]]:
    rows = [record.history for record in wandb_records(run_dir) if record.WhichOneof("record_type") == "history"]
    return [{".".join(item.nested_key) or item.key: json.loads(item.value_json) for item in row.item} for row in rows]


def mlflow_client(run_dir: Path) -> Any:
    from mlflow import MlflowClient

    uri = f"sqlite:///{run_dir / 'mlflow.db'}"
    return MlflowClient(tracking_uri=uri, registry_uri=uri)


def tensorboard_steps(run_dir: Path) -> tuple[list[int], list[int]]:
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    board = EventAccumulator(str(run_dir / "tensorboard")).Reload()
    training, evaluation = ([point.step for point in board.Scalars(name)] for name in ("train/loss", "eval/loss"))
    return training, evaluation


def test_every_name_of_the_configuration_has_a_tracker() -> None:
    assert set(uploader.TRACKERS) == set(typing.get_args(TrackerName))


def test_tensorboard_gets_each_figure_once_over_sessions(tmp_path: Path) -> None:
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    config = make_run(tmp_path)
    with send_metrics(config, tmp_path):
        take_steps(tmp_path, 0, 5, evaluate_at=5)
    (first,) = (tmp_path / "tensorboard").glob("events.*")
    first.rename(first.with_name("events.out.tfevents.0"))  # within one second, file 10 would sort before file 9
    with send_metrics(config, tmp_path):
        take_steps(tmp_path, 3, 7)  # killed after step 5, gone on with from the checkpoint of step 3
    board = EventAccumulator(str(tmp_path / "tensorboard")).Reload()
    assert [(point.step, pytest.approx(1 / point.step)) for point in board.Scalars("train/loss")] == [
        (step, point.value) for step, point in zip(range(1, 8), board.Scalars("train/loss"), strict=True)
    ]
    assert [point.step for point in board.Scalars("eval/loss")] == [5]


@pytest.mark.integration
@pytest.mark.parametrize("mode", ["offline", "disabled"])
def test_wandb_mode_keeps_a_run_local(mode: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("WANDB_MODE", mode)
    config = make_run(tmp_path, "metrics.report_to=[wandb]")
    check_trackers(config.metrics)  # there's no API key
    with send_metrics(config, tmp_path):
        take_steps(tmp_path, 0, 2)
    assert [row["_step"] for row in wandb_history(tmp_path)] == [1, 2]


@pytest.mark.integration
def test_wandb_offline_goes_on_with_the_same_run(tmp_path: Path) -> None:
    settings = [
        "metrics.report_to=[wandb]",
        "metrics.wandb.mode=offline",
        "metrics.project=shapes",
        "metrics.run_name=first try",
        "metrics.group=sweep",
        "metrics.tags=[baseline, team=nlp]",
    ]
    config = make_run(tmp_path, *settings)
    with send_metrics(config, tmp_path):
        take_steps(tmp_path, 0, 4, evaluate_at=4)
    time.sleep(1.1)  # wandb names the folder of a session by the second
    with send_metrics(config, tmp_path):
        take_steps(tmp_path, 2, 6)
    history = wandb_history(tmp_path)
    assert [row["_step"] for row in history] == [1, 2, 3, 4, 5, 6]
    assert [row["train/loss"] for row in history] == pytest.approx([1 / step for step in range(1, 7)])
    assert [row["eval/loss"] for row in history if "eval/loss" in row] == [0.5]
    lines = [json.loads(line) for line in (tmp_path / "metrics.jsonl").read_text().splitlines()]
    assert history[4]["_timestamp"] == pytest.approx(
        next(line["time"] for line in lines if line["step"] == 5), abs=0.01
    )
    runs = [record.run for record in wandb_records(tmp_path) if record.WhichOneof("record_type") == "run"]
    assert {(run.run_id, run.project, run.display_name, run.run_group, tuple(run.tags)) for run in runs} == {
        (recorded(tmp_path, "wandb")["run_id"], "shapes", "first try", "sweep", ("baseline", "team=nlp"))
    }
    config_items = {item.key: json.loads(item.value_json) for item in runs[0].config.update}
    assert config_items["model"]["path"] == "some/model"


@pytest.mark.integration
def test_mlflow_writes_a_database_of_the_run(tmp_path: Path) -> None:
    settings = [
        "metrics.report_to=[mlflow]",
        "metrics.run_name=one",
        "metrics.group=g",
        "metrics.tags=[baseline, team=nlp]",
    ]
    config = make_run(tmp_path, *settings)
    with send_metrics(config, tmp_path):
        take_steps(tmp_path, 0, 4, evaluate_at=4)
    client = mlflow_client(tmp_path)
    run_id = recorded(tmp_path, "mlflow")["run_id"]
    assert client.get_run(run_id).info.status == "FINISHED"
    changed = make_run(tmp_path, *settings, "training.resume=auto", "training.max_steps=6")
    with contextlib.suppress(KeyboardInterrupt), send_metrics(changed, tmp_path):
        take_steps(tmp_path, 2, 6)
        raise KeyboardInterrupt
    (experiment,) = [found for found in client.search_experiments() if found.name == "raylm"]
    (run,) = client.search_runs([experiment.experiment_id])
    assert (run.info.run_id, run.info.run_name, run.info.status) == (run_id, "one", "FAILED")
    points = client.get_metric_history(run_id, "train/loss")
    assert [(point.step, point.value) for point in points] == [(step, 1 / step) for step in range(1, 7)]
    assert [point.step for point in client.get_metric_history(run_id, "eval/loss")] == [4]
    times = {line["step"]: line["time"] for line in read_metrics(tmp_path)}
    assert points[5].timestamp == round(times[6] * 1000)
    assert run.data.params["model.path"] == "some/model"
    assert run.data.params["training.max_steps"] == "null", "a parameter of MLflow never changes"
    assert {name: run.data.tags[name] for name in ("baseline", "team", "group")} == {
        "baseline": "true",
        "team": "nlp",
        "group": "g",
    }


def test_a_restarted_worker_sends_nothing_twice(tmp_path: Path) -> None:
    """metrics.jsonl is rewritten without the steps after the checkpoint while the tracker reads it."""
    with send_metrics(make_run(tmp_path), tmp_path):
        take_steps(tmp_path, 0, 6)
        wait_for(lambda: recorded(tmp_path, "tensorboard")["sent"]["train/loss"] == 6)
        take_steps(tmp_path, 3, 9, evaluate_at=4)
    assert tensorboard_steps(tmp_path) == (list(range(1, 10)), [4])


def test_a_run_without_steps_leaves_nothing_in_trackers(tmp_path: Path) -> None:
    config = make_run(tmp_path, "metrics.report_to=[mlflow, wandb, tensorboard]", "metrics.wandb.mode=offline")
    with send_metrics(config, tmp_path):
        pass
    assert {path.name for path in tmp_path.iterdir()} - {"home"} == {".raylm-run", ".rayignore", "config.yaml", "ranks"}


@pytest.mark.integration
def test_no_secret_is_written(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, capfd: Any
) -> None:
    """The test puts a secret into every place for credentials, with trackers that work and that fail."""
    monkeypatch.setenv("WANDB_API_KEY", SECRET)
    monkeypatch.setenv("MLFLOW_TRACKING_TOKEN", SECRET)
    monkeypatch.setenv("MLFLOW_TRACKING_PASSWORD", SECRET)
    monkeypatch.setenv("HF_TOKEN", SECRET)
    monkeypatch.setattr(sys, "argv", ["train.py", f"--token={SECRET}"])
    caplog.set_level(logging.DEBUG, "raylm")
    run_dir = tmp_path / "runs" / "one"
    sinks = "metrics.report_to=[mlflow, wandb, tensorboard]"
    works = make_run(run_dir, sinks, "metrics.wandb.mode=offline", f"data.train=https://host/a.json?signature={SECRET}")
    with send_metrics(works, run_dir):
        take_steps(run_dir, 0, 3)
        append_event(run_dir, PhaseStart(Phase.DONE))
    write_run_report(RunDir(run_dir))
    assert len(wandb_history(run_dir)) == 3
    monkeypatch.setattr("raylm.runs.trackers.wandb.INIT_TIMEOUT_S", 1.0)
    monkeypatch.setenv("WANDB_BASE_URL", "http://127.0.0.1:9")
    monkeypatch.setenv("MLFLOW_TRACKING_URI", f"http://me:{SECRET}@127.0.0.1:9")
    fails = make_run(run_dir, "metrics.report_to=[mlflow, wandb]", "training.resume=auto", "metrics.project=other")
    with send_metrics(fails, run_dir):
        take_steps(run_dir, 3, 5)
    assert {name for name in ("mlflow", "wandb") if f"{name} is missing metrics" in caplog.text} == {"mlflow", "wandb"}
    holding = [path for path in tmp_path.rglob("*") if path.is_file() and SECRET.encode() in path.read_bytes()]
    assert holding == []
    said = capfd.readouterr()
    assert SECRET not in caplog.text + said.out + said.err
    with pytest.raises(ConfigError) as refused:
        make_run(tmp_path / "two", "metrics.report_to=[mlflow]", f"metrics.mlflow.tracking_uri=http://me:{SECRET}@host")
    assert "contains credentials" in str(refused.value)
    assert SECRET not in str(refused.value)
    assert not (tmp_path / "two").exists()


def test_only_wandb_limits_a_project_s_name(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="W&B project's name cannot contain '/'"):
        make_run(tmp_path, "metrics.project=/Shared/a", "metrics.report_to=[mlflow, wandb]")
    assert make_run(tmp_path, "metrics.project=/Shared/a", "metrics.report_to=[mlflow]").metrics.project == "/Shared/a"


@pytest.mark.integration
def test_mlflow_s_reason_for_refusing_an_experiment_is_shown(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    class Databricks(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.refuse(404, "RESOURCE_DOES_NOT_EXIST", "no such experiment")

        def do_POST(self) -> None:
            self.rfile.read(int(self.headers["Content-Length"]))
            self.refuse(400, "INVALID_PARAMETER_VALUE", "the name must be a path")

        def refuse(self, status: int, code: str, message: str) -> None:
            self.send_response(status)
            self.end_headers()
            self.wfile.write(json.dumps({"error_code": code, "message": message}).encode())

    with serve_http(Databricks) as url:
        config = make_run(tmp_path, "metrics.report_to=[mlflow]", f"metrics.mlflow.tracking_uri={url}")
        with send_metrics(config, tmp_path):
            take_steps(tmp_path, 0, 1)
    assert "the name must be a path" in caplog.text


def test_urls_in_messages_lose_their_credentials(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SOME_TOKEN", "abcdefgh")
    monkeypatch.setenv("SHORT_KEY", "a")
    assert redact_secrets("at http://me:p%40ss@host:5/x with abcdefgh") == "at http://host:5/x with ***"


def test_what_is_missing_is_refused_before_a_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def section(*overrides: str) -> Any:
        base = {"model": {"path": "m"}, "data": {"train": "d"}}
        return load_config(TrainConfig, base, overrides).metrics

    check_trackers(section("metrics.report_to=[tensorboard, wandb, mlflow]", "metrics.wandb.mode=offline"))
    with pytest.raises(ConfigError, match=r"wandb has no API key\. Set WANDB_API_KEY, run `wandb login`, or set"):
        check_trackers(section("metrics.report_to=[wandb]"))
    real = importlib.util.find_spec
    monkeypatch.setattr(uploader, "find_spec", lambda name: None if name in ("wandb", "sqlalchemy") else real(name))
    with pytest.raises(ConfigError, match=r"wandb is not installed\. .* pip install -e '\.\[tracking\]'"):
        check_trackers(section("metrics.report_to=[wandb]"))
    with pytest.raises(ConfigError, match=r"sqlalchemy is not installed\. .*\[tracking\]"):
        check_trackers(section("metrics.report_to=[mlflow]"))
    check_trackers(section("metrics.report_to=[mlflow]", "metrics.mlflow.tracking_uri=https://tracking.example"))
    settings = {
        "model.path": "m",
        "data.train": "d",
        "run.output": str(tmp_path / "run"),
        "metrics.report_to": ["wandb"],
    }
    with pytest.raises(ConfigError, match="wandb is not installed"):
        raylm.train(settings)
    assert not (tmp_path / "run").exists()


@pytest.mark.parametrize(
    ("override", "message"),
    [
        ("metrics.report_to=[comet]", "metrics.report_to.0='comet' is not valid"),
        ("metrics.report_to=[wandb, wandb]", "metrics.report_to: has a duplicate entry"),
        ("metrics.wandb.mode=offline", r"metrics.wandb section needs wandb in metrics.report_to. Add it"),
        ("metrics.tensorboard=false", "unknown key metrics.tensorboard"),
    ],
)
def test_settings_that_do_not_fit_are_refused(tmp_path: Path, override: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        make_run(tmp_path, override)

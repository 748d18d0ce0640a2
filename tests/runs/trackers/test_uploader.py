"""Trackers that reject metrics or cannot be reached get the missing metrics later."""

import threading
import typing
from pathlib import Path
from typing import Any

import pytest

from raylm.runs.metrics import read_metrics
from raylm.runs.trackers import uploader
from raylm.runs.trackers.uploader import send_metrics
from tests.runs.trackers.support import (
    SECRET,
    kill_server,
    make_run,
    recorded,
    start_mlflow_server,
    take_steps,
    wait_for,
)
from tests.support.history import write_metrics
from tests.support.ports import free_port

pytestmark = pytest.mark.usefixtures("own_trackers")


class Unreliable:
    """A tracker that fails a given number of times, and stores the metrics that it accepts."""

    refusals = 0
    steps: typing.ClassVar[list[int]] = []
    ends: typing.ClassVar[list[str]] = []

    def __init__(self, config: Any, run_dir: Path, run_id: str | None) -> None:
        self.run_id = run_id or "new"

    def write(self, lines: list[dict[str, Any]]) -> None:
        if Unreliable.refusals > 0:
            Unreliable.refusals -= 1
            raise ConnectionError(f"http://me:{SECRET}@host is away\nfor long")
        Unreliable.steps += [line["step"] for line in lines]

    def close(self, status: str) -> None:
        if Unreliable.refusals > 0:
            raise ConnectionError("away at the end")
        Unreliable.ends.append(status)


@pytest.fixture
def unreliable(monkeypatch: pytest.MonkeyPatch) -> type[Unreliable]:
    monkeypatch.setitem(uploader.TRACKERS, "tensorboard", Unreliable)
    monkeypatch.setattr(uploader, "RETRY_S", 0.05)
    Unreliable.refusals = 0
    Unreliable.steps = []
    Unreliable.ends = []
    return Unreliable


def test_a_tracker_later_gets_the_metrics_that_it_has_refused(
    tmp_path: Path, unreliable: type[Unreliable], caplog: pytest.LogCaptureFixture
) -> None:
    config = make_run(tmp_path)
    unreliable.refusals = 3
    with send_metrics(config, tmp_path):
        take_steps(tmp_path, 0, 2)
        wait_for(lambda: unreliable.refusals == 0)
        take_steps(tmp_path, 2, 4)
    assert unreliable.steps == [1, 2, 3, 4]
    assert unreliable.ends == ["finished"]
    (message,) = caplog.messages
    assert message == (
        "metrics.report_to: tensorboard failed: ConnectionError: http://host is away. "
        "Training continues; missing metrics will be sent when the tracker recovers"
    )


def test_a_resumed_run_sends_what_a_tracker_lacks(
    tmp_path: Path, unreliable: type[Unreliable], caplog: pytest.LogCaptureFixture
) -> None:
    config = make_run(tmp_path)
    unreliable.refusals = 1000
    with send_metrics(config, tmp_path):
        take_steps(tmp_path, 0, 3)
    assert unreliable.ends == []
    assert f"metrics.report_to: tensorboard is missing metrics from {tmp_path}. To send them, continue" in caplog.text
    unreliable.refusals = 0
    for _ in range(2):
        with send_metrics(config, tmp_path):
            pass
    assert unreliable.steps == [1, 2, 3]


def test_a_step_may_have_several_lines(tmp_path: Path, unreliable: type[Unreliable]) -> None:
    """Metrics of the training, of a callback and of an evaluation. They may be written at different times."""
    with send_metrics(make_run(tmp_path), tmp_path):
        for number, name in enumerate(("my/accuracy", "train/loss", "my/reward", "eval/loss"), 1):
            write_metrics(tmp_path, 1, {name: 0.5})
            wait_for(lambda number=number: len(unreliable.steps) == number)  # type: ignore[misc]
    assert unreliable.steps == [1, 1, 1, 1]


def test_another_destination_is_another_run(tmp_path: Path, unreliable: type[Unreliable]) -> None:
    """If a run was tracked offline and then uses a server, the server gets all metrics."""
    config = make_run(tmp_path)
    with send_metrics(config, tmp_path):
        take_steps(tmp_path, 0, 2)
    with send_metrics(make_run(tmp_path, "training.resume=auto", "metrics.project=elsewhere"), tmp_path):
        pass
    assert unreliable.steps == [1, 2, 1, 2]


def test_a_run_does_not_wait_for_a_tracker_that_hangs(
    tmp_path: Path, unreliable: type[Unreliable], monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    hangs = threading.Event()
    monkeypatch.setattr(unreliable, "write", lambda self, lines: hangs.wait())
    monkeypatch.setattr(uploader, "CLOSING_S", 0.2)
    try:
        with send_metrics(make_run(tmp_path), tmp_path):
            take_steps(tmp_path, 0, 2)
    finally:
        hangs.set()
    assert "tensorboard is missing metrics" in caplog.text


@pytest.mark.slow
def test_a_server_that_goes_away_and_comes_back_misses_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """MLflow's server is killed in the middle of a run, and started again with the same database."""
    from mlflow import MlflowClient

    port = free_port()
    monkeypatch.setattr(uploader, "RETRY_S", 0.5)
    uri = f"http://127.0.0.1:{port}"
    run_dir = tmp_path / "run"
    config = make_run(run_dir, "metrics.report_to=[mlflow]", f"metrics.mlflow.tracking_uri={uri}")
    server = start_mlflow_server(tmp_path, port)
    try:
        with send_metrics(config, run_dir):
            take_steps(run_dir, 0, 3)
            wait_for(lambda: recorded(run_dir, "mlflow")["sent"]["train/loss"] == 3)
            kill_server(server)
            take_steps(run_dir, 3, 6)  # returns at once
            wait_for(lambda: bool(caplog.messages))
            server = start_mlflow_server(tmp_path, port)
            take_steps(run_dir, 6, 8)
        client = MlflowClient(tracking_uri=uri)
        run = client.get_run(recorded(run_dir, "mlflow")["run_id"])
        points = client.get_metric_history(run.info.run_id, "train/loss")
    finally:
        kill_server(server)
    assert run.info.status == "FINISHED"
    assert [point.step for point in points] == list(range(1, 9))
    times = {line["step"]: line["time"] for line in read_metrics(run_dir)}
    assert [point.timestamp for point in points] == [round(times[step] * 1000) for step in range(1, 9)]
    (message,) = caplog.messages
    assert message.startswith("metrics.report_to: mlflow failed: MlflowException: API request to")

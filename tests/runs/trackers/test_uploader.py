"""Trackers that reject metrics or cannot be reached get the missing metrics later."""

import threading
import typing
from pathlib import Path
from typing import Any

import pytest

from raylm.runs.metrics import MetricsWriter
from raylm.runs.trackers import uploader
from raylm.runs.trackers.uploader import send_metrics
from tests.runs.trackers.support import SECRET, make_run, take_steps, wait_for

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
        "Training continues; missing metrics are sent once it works again"
    )


def test_a_resumed_run_sends_what_a_tracker_lacks(
    tmp_path: Path, unreliable: type[Unreliable], caplog: pytest.LogCaptureFixture
) -> None:
    config = make_run(tmp_path)
    unreliable.refusals = 1000
    with send_metrics(config, tmp_path):
        take_steps(tmp_path, 0, 3)
    assert unreliable.ends == []
    assert f"metrics.report_to: tensorboard lacks metrics of {tmp_path}. To send them, continue" in caplog.text
    unreliable.refusals = 0
    for _ in range(2):
        with send_metrics(config, tmp_path):
            pass
    assert unreliable.steps == [1, 2, 3]


def test_a_step_may_have_several_lines(tmp_path: Path, unreliable: type[Unreliable]) -> None:
    """Metrics of the training, of a callback and of an evaluation. They may be written at different times."""
    with send_metrics(make_run(tmp_path), tmp_path):
        writer = MetricsWriter(tmp_path, start_step=0)
        for number, name in enumerate(("my/accuracy", "train/loss", "my/reward", "eval/loss"), 1):
            writer.write(1, {name: 0.5})
            wait_for(lambda number=number: len(unreliable.steps) == number)  # type: ignore[misc]
        writer.close()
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
    assert "tensorboard lacks metrics" in caplog.text

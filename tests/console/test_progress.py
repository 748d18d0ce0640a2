import json
import logging
import re
import time
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from raylm.console.progress import ProgressLines, RunProgress, show_phases, show_progress, watch_run
from raylm.console.worker_log import WorkerLog, log_to_events, record_driver_warnings
from raylm.runs.events import (
    ExportProgress,
    Message,
    Phase,
    PhaseStart,
    TrainingStart,
    append_event,
    describe_phase,
    parse_event,
    read_events,
)
from raylm.runs.metrics import read_metrics, read_metrics_dataframe
from raylm.runs.run_dir import RunDir
from raylm.training.supervisor import RunSupervisor
from raylm.utils.activity import report_activity, track
from raylm.utils.display import ProgressLine, details
from tests.support.history import write_end, write_metrics
from tests.support.terminal import Terminal, check_log_stands_above

STEP = {"train/loss": 1.8734, "train/step_s": 2.0}


@pytest.fixture
def instant(monkeypatch: pytest.MonkeyPatch) -> None:
    """No time passes within a block, so progress is only shown at its end."""
    monkeypatch.setattr("raylm.console.progress.POLL_S", 600)
    monkeypatch.setattr("raylm.console.progress.time", SimpleNamespace(monotonic=lambda: 1.0))
    monkeypatch.setenv("NO_COLOR", "1")  # leaves out the unfinished part of a bar


def write_lines(path: Path, *lines: dict[str, Any]) -> None:
    with path.open("a") as file:
        file.writelines(json.dumps(line) + "\n" for line in lines)


def start_training(run_dir: Path, *, step: int, num_steps: int) -> None:
    append_event(run_dir, TrainingStart(Phase.TRAINING, step=step, num_steps=num_steps, precision="fp32", workers=1))


@pytest.mark.usefixtures("instant")
def test_a_terminal_shows_step_loss_and_time_left_in_one_line(tmp_path: Path) -> None:
    terminal = Terminal()
    with watch_run(tmp_path, terminal):
        start_training(tmp_path, step=0, num_steps=8)
        write_lines(tmp_path / "metrics.jsonl", {"step": 3, **STEP, "train/tokens_per_second": 12345.6})
    assert re.fullmatch(r"step 3/8 ━{7}\S? +0:10 left loss 1.873  12,346 tokens/s *", terminal.read_screen()[-1])


@pytest.mark.usefixtures("instant")
def test_a_narrow_terminal_cuts_off_the_details_and_reads_no_markup(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "60")
    terminal = Terminal()
    lines = [ProgressLine("[b] 1/2", "[/red] " * 20, done_ratio=0.5, remaining_s=61), ProgressLine("trial 1  starting")]
    with show_progress(lambda: ProgressLines("trials", lines), terminal):
        pass
    bar, text = terminal.read_screen()[-2:]
    assert re.fullmatch(r"\[b] 1/2 ━{10} +1:01 left \[/red] .*…", bar)
    assert (len(bar), text) == (60, "trial 1  starting")


def test_after_the_last_step_the_line_names_the_phase_and_then_the_model(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "raylm.console.progress")
    with (tmp_path / "out.txt").open("w") as stream, watch_run(tmp_path, stream):
        start_training(tmp_path, step=0, num_steps=4)
        write_lines(tmp_path / "metrics.jsonl", {"step": 4, **STEP})
        append_event(tmp_path, PhaseStart("sending metrics to trackers"))
        while len(caplog.messages) < 2:
            time.sleep(0.05)
        write_end(tmp_path, f"{Path.cwd()}/runs/a/export")
    _, first, last = caplog.messages
    assert re.fullmatch(r"sending metrics to trackers  0:0\d elapsed", first)
    assert re.fullmatch(r"done  0:0\d elapsed  model: runs/a/export", last)


@pytest.mark.usefixtures("instant")
@pytest.mark.parametrize(
    ("first_step", "interval", "expected"),
    [
        (0, 1, [(step, step - 1.5) for step in range(4, 41, 4)]),
        (29, 1, [(32, 31), (36, 34.5), (40, 38.5)]),
        (0, 20, [(20, 20), (40, 40)]),
    ],
)
def test_each_tenth_of_a_run_leaves_a_line_with_its_mean_loss(
    first_step: int, interval: int, expected: list[tuple[int, float]], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "raylm.console.progress")
    with watch_run(tmp_path, Terminal()):
        start_training(tmp_path, step=first_step, num_steps=40)
        steps = range(interval, 41, interval)
        write_lines(tmp_path / "metrics.jsonl", *({"step": step, **STEP, "train/loss": step} for step in steps))
    for message, (step, loss) in zip(caplog.messages, expected, strict=True):
        assert re.fullmatch(rf"step {step:2}/40  loss {loss}  \S+ left", message)


def test_details_only_go_to_the_log_of_a_run(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "raylm")
    with log_to_events(partial(append_event, tmp_path), rank=0, is_driver=True):
        details.info("in a run")
    details.info("outside")
    (event,) = read_events(tmp_path)
    WorkerLog().show(parse_event({**event, "process": "a worker"}))
    assert event["info"] == "in a run"
    assert caplog.messages == ["outside"]


def test_the_drivers_warnings_are_saved_once_and_without_secrets(tmp_path: Path) -> None:
    run = RunDir(tmp_path)
    warn = logging.getLogger("raylm.training").warning
    with record_driver_warnings() as write_to:
        warn("https://me:secret@data.example/a.csv is slow")
        run.start.mkdir()
        write_to(run)
        run.start.rename(tmp_path / "start")  # the run begins
        with log_to_events(partial(append_event, tmp_path), rank=0, is_driver=True):
            warn("from a worker in the driver")
        warn("after training")
    warn("after the run")
    assert [event["warning"] for event in read_events(tmp_path / "start")] == ["https://data.example/a.csv is slow"]
    assert [event["warning"] for event in read_events(tmp_path)] == ["from a worker in the driver", "after training"]


@pytest.mark.usefixtures("instant")
def test_the_export_has_a_progress_bar(tmp_path: Path) -> None:
    terminal = Terminal()
    with watch_run(tmp_path, terminal):
        start_training(tmp_path, step=0, num_steps=4)
        write_lines(tmp_path / "metrics.jsonl", {"step": 4, **STEP})
        append_event(tmp_path, PhaseStart(Phase.EXPORTING))
        append_event(tmp_path, ExportProgress(40))
    assert terminal.read_screen()[-1].startswith(f"exporting 40% {'━' * 8} ")


@pytest.mark.usefixtures("instant")
def test_a_log_gets_evaluations_as_they_come_and_the_last_step(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "raylm.console.progress")
    append_event(tmp_path, PhaseStart("an older run"))
    with (tmp_path / "out.txt").open("w") as stream, watch_run(tmp_path, stream):
        start_training(tmp_path, step=0, num_steps=4)
        evaluation = {"step": 2, "eval/loss": 1.5, "eval/perplexity": 4.481689}
        write_lines(tmp_path / "metrics.jsonl", {"step": 2, **STEP}, evaluation, {"step": 4, **STEP})
        append_event(tmp_path, PhaseStart(Phase.SAVING, step=4, num_steps=4))
        with (tmp_path / "metrics.jsonl").open("a") as file:
            file.write('{"step": 5, "tra')
    assert caplog.messages == [
        "step 2/4  loss 1.873  0:04 left",
        "step 2: validation loss 1.5, perplexity 4.482",
        "step 4/4  loss 1.873  0:00 left",
        "saving  0:00 elapsed",
    ]


@pytest.mark.usefixtures("instant")
def test_a_log_has_rewards_and_lost_workers(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "raylm.console.progress")
    with (tmp_path / "out.txt").open("w") as stream, watch_run(tmp_path, stream):
        start_training(tmp_path, step=0, num_steps=4)
        append_event(tmp_path, PhaseStart(Phase.RESTARTING_WORKERS))
        append_event(tmp_path, Message(warning="rank 0: out of memory"))
        write_lines(tmp_path / "metrics.jsonl", {"step": 1, "train/reward": 0.25}, {"step": 2, **STEP})
        write_lines(tmp_path / "metrics.jsonl", {"step": 2, "eval/loss": -0.5, "eval/reward": 0.5})
    assert caplog.messages[:3] == [
        "rank 0: out of memory",
        "step 2/4  reward 0.25  0:04 left",
        "step 2: validation reward 0.5",
    ]


def test_a_log_has_a_line_for_each_phase(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "raylm.console.progress")
    with (tmp_path / "out.txt").open("w") as stream, watch_run(tmp_path, stream):
        for phase in ("starting Ray", "loading the model"):
            append_event(tmp_path, PhaseStart(phase))
            while not any(phase in message for message in caplog.messages):
                time.sleep(0.05)
    phases = dict.fromkeys(message.partition("  ")[0] for message in caplog.messages)
    assert list(phases) == ["starting Ray", "loading the model"]


@pytest.mark.usefixtures("instant")
def test_the_current_phase_has_the_time_since_the_first_one(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "raylm.console.progress")
    with show_phases("connecting to the cluster") as begin:
        begin("support: ready")
    assert caplog.messages == ["support: ready  0:00 elapsed"]


@pytest.mark.usefixtures("instant")
def test_an_activity_replaces_the_progress_until_it_ends(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "raylm.console.progress")
    for activities in (["loading 5%"], ["loading 5%", ""]):
        with show_phases("scoring") as show:
            show(ProgressLine("scoring 1/2 rows", done_ratio=0.5, remaining_s=3))
            for activity in activities:
                report_activity(activity)
    assert caplog.messages == ["loading 5%  0:00 elapsed", "scoring 1/2 rows  0:00 elapsed  0:03 left"]


def test_the_last_lines_are_not_logged_twice(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "raylm.console.progress")
    with (
        (tmp_path / "out.txt").open("w") as stream,
        show_progress(
            lambda: ProgressLines("trials", [ProgressLine("3 of 3 trials"), ProgressLine("trial 0")]), stream
        ),
    ):
        while not caplog.messages:
            time.sleep(0.05)
    assert caplog.messages == ["3 of 3 trials", "trial 0"]


@pytest.mark.usefixtures("instant")
def test_a_resumed_run_shows_its_own_steps_only(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """metrics.jsonl is written again, with the lines of earlier sessions."""
    caplog.set_level(logging.INFO, "raylm.console.progress")
    with (tmp_path / "out.txt").open("w") as stream, watch_run(tmp_path, stream):
        start_training(tmp_path, step=4, num_steps=6)
        former = [{"step": 4, **STEP}, {"step": 4, "eval/loss": 1.5, "eval/perplexity": 4.5}]
        write_lines(tmp_path / "metrics.jsonl", *former)
    assert caplog.messages == ["training  0:00 elapsed"]


def test_what_is_logged_stands_above_the_bar(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise, the next update of the progress line would overwrite a part of it."""
    terminal = Terminal()
    check_log_stands_above(watch_run(tmp_path, terminal), terminal, "starting", monkeypatch)


def test_a_dumb_terminal_gets_log_lines(caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TERM", "dumb")
    caplog.set_level(logging.INFO, "raylm")
    terminal = Terminal()
    with show_progress(lambda: ProgressLines("rows", [ProgressLine("1/2 rows", done_ratio=0.5)]), terminal):
        pass
    assert (caplog.messages, terminal.getvalue()) == (["1/2 rows"], "")


def test_a_bar_leaves_redirected_output_alone(capsys: pytest.CaptureFixture[str]) -> None:
    with show_progress(lambda: ProgressLines("rows", [ProgressLine("1/2 rows", done_ratio=0.5)]), Terminal()):
        print("a result")
    assert capsys.readouterr().out == "a result\n"


def test_a_resumed_run_writes_each_step_once(tmp_path: Path) -> None:
    for step in (1, 2, 3):
        write_metrics(tmp_path, step, {"train/loss": float(step)})
    with (tmp_path / "metrics.jsonl").open("a") as file:
        file.write('{"step": 4, "tra')  # killed in the middle of a line
    RunSupervisor(RunDir(tmp_path)).begin_group(2, attempt=1)
    write_metrics(tmp_path, 3, {"train/loss": 30.0})
    assert [(line["step"], line["train/loss"]) for line in read_metrics(tmp_path)] == [(1, 1.0), (2, 2.0), (3, 30.0)]


def test_the_table_has_one_row_for_each_logged_step(tmp_path: Path) -> None:
    assert list(read_metrics_dataframe(tmp_path).columns) == ["step", "time"]
    write_metrics(tmp_path, 0, {"eval/loss": 4.0})
    write_metrics(tmp_path, 2, {"train/loss": 3.0})
    write_metrics(tmp_path, 2, {"eval/loss": 2.5})
    write_metrics(tmp_path, 4, {"train/loss": 2.0})
    table = read_metrics_dataframe(tmp_path).drop(columns="time").fillna(-1)
    assert table.to_dict("list") == {"step": [0, 2, 4], "eval/loss": [4.0, 2.5, -1], "train/loss": [-1, 3.0, 2.0]}


def test_an_activity_is_shown_until_it_ends_and_leaves_no_history(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raylm.utils.activity.POLL_S", 0)
    progress = RunProgress(tmp_path)
    append_event(tmp_path, PhaseStart("loading the model"))
    with log_to_events(partial(append_event, tmp_path), rank=0, is_driver=True):
        for expected in track(["quantizing 0%", "quantizing 50%"], "quantizing"):
            assert progress.read_lines().lines[0].label.startswith(expected)
            assert list(map(describe_phase, read_events(tmp_path))) == ["loading the model", expected]
    assert progress.read_lines().lines[0].label.startswith("loading the model")
    assert len(read_events(tmp_path)) == 1


def test_a_slow_first_step_is_logged_once_and_has_a_speed(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "raylm.console.progress")
    progress = RunProgress(tmp_path)
    start_training(tmp_path, step=0, num_steps=2)
    write_lines(tmp_path / "metrics.jsonl", {"step": 1, **STEP, "train/tokens_per_second": 0.333})
    pending = [progress.read_lines()]
    line = "step 1/2  loss 1.873  0.33 tokens/s  0:02 left"
    assert str(*pending[0].lines) == line
    with show_progress(lambda: pending.pop() if pending else ProgressLines("done", [ProgressLine("done")])):
        while pending:
            time.sleep(0.05)
    assert caplog.messages == [line, "done"]

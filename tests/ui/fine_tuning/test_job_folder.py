"""How a job has ended, and what its page shows, from its files."""

import json
import signal
import subprocess
import sys
import time
from dataclasses import asdict
from pathlib import Path

import pytest

from raylm.errors import ErrorReport
from raylm.runs.events import (
    Phase,
    PhaseStart,
    append_event,
)
from raylm.storage.locks import lock_file
from raylm.ui.fine_tuning.job_folder import JobFolder
from raylm.ui.fine_tuning.job_state import find_outcome
from tests.reports.pages.parsing import Page
from tests.ui.api import open_api
from tests.ui.folders import write_job, write_run


@pytest.fixture
def job(tmp_path: Path) -> JobFolder:
    """A queued job of the run `mine`."""
    return write_job(tmp_path)


def read_outcome(job: JobFolder, exit_code: int | None) -> tuple[str, str]:
    end = find_outcome(job.locate_run(job.read_record()), job.read_history(), job.describe_exit(exit_code))
    return end.phase, end.error


@pytest.mark.parametrize(
    ("is_stopping", "exit_code", "log", "state", "error"),
    [
        (True, 0, "", "paused", ""),
        (False, 0, "", "paused", ""),
        (True, 128 + signal.SIGTERM, "terminated", "paused", ""),
        (
            False,
            128 + signal.SIGTERM,
            "terminated: the local Ray instance exited.",
            "failed",
            "the local Ray instance exited",
        ),
        (True, 2, "No space left on device.", "failed", "No space left"),
        (False, -signal.SIGKILL, "error: printed by a library", "failed", "was killed"),
        (False, -signal.SIGKILL, "", "failed", "was killed"),
    ],
)
def test_only_a_clean_stop_is_a_pause(
    job: JobFolder, is_stopping: bool, exit_code: int, log: str, state: str, error: str
) -> None:
    job.append("running")
    if is_stopping:
        job.append("stopping")
    job.locate_log(1).write_text(log)
    outcome, message = read_outcome(job, exit_code)
    assert (outcome, bool(message)) == (state, bool(error))
    assert error in message


def test_a_stop_by_someone_elses_signal_is_a_pause(job: JobFolder, tmp_path: Path) -> None:
    job.append("running")
    write_run(tmp_path / "mine", [1], last_phase="stopped")
    assert read_outcome(job, 130) == read_outcome(job, 143) == ("paused", "")
    time.sleep(0.002)
    for phase in ("paused", "queued", "running"):
        job.append(phase)
    assert read_outcome(job, 143)[0] == "failed"  # that stop ended the previous attempt


def test_another_run_in_the_directory_is_no_success(job: JobFolder, tmp_path: Path) -> None:
    run = write_run(tmp_path / "mine", [1])
    time.sleep(0.002)  # events have milliseconds
    job.append("running")
    error = ErrorReport("RunDirError", "mine", "contains another run.")
    job.locate_result(1).write_text(f"a library's line\n7\n{json.dumps({'error': asdict(error)})}\n")
    assert read_outcome(job, 2) == ("failed", "mine: contains another run.")
    append_event(run, PhaseStart(Phase.DONE))
    assert read_outcome(job, None) == ("succeeded", "")


def test_a_job_shows_its_log_and_its_error(job: JobFolder, tmp_path: Path) -> None:
    (tmp_path / "mine").mkdir()
    job.append("running")
    log = job.locate_log(1)
    log.write_text("reading <a.csv>")
    error = ErrorReport("DataError", "a.csv", "is <bad>.", "Fix it, or set data.system.")
    job.locate_result(1).write_text(json.dumps({"error": asdict(error)}))
    with open_api(tmp_path) as api:
        with lock_file(job.lock):
            running = Page(api.http.get("/views/run?name=mine").text).text
        assert log.read_text() in running
        assert "Cancel" not in running
        failed = Page(api.http.get("/views/run?name=mine").text).text
        assert "a.csv: is <bad>.\nClick Clone run" in failed
        assert log.read_text() in failed


def test_the_runner_records_the_error_of_the_command(job: JobFolder) -> None:
    job.yaml.write_text("{model: m, data: d.jsonl, lora: {rnak: 4}}")
    command = [sys.executable, "-m", "raylm.ui.fine_tuning.runner", str(job.path), "1"]
    assert subprocess.run(command, check=False).returncode == 2
    assert job.read_history().end.error.startswith(f"{job.yaml}: unknown key lora.rnak.")
    error = json.loads(job.locate_result(1).read_text())["error"]
    assert (error["kind"], [fault["where"] for fault in error["faults"]]) == ("ConfigError", ["lora.rnak"])

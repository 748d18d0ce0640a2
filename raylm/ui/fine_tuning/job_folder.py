"""The files of one job, which the server and the runner share.

job.json        the request, and the values of `auto` (JobRecord)
job.yaml        the configuration of `raylm train`
events.jsonl    the history (JobEvent). Each start or resumption is an attempt, which begins with `queued`
attempt-N.log   the log of `raylm train --json`
attempt-N.json  its result or error
lock            locked while a process of the job exists, so a killed job never seems to run
"""

import signal
import time
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Literal

from pydantic import BaseModel

from raylm.runs.events import EVENTS_FILE
from raylm.runs.metrics import append_line, read_jsonl
from raylm.runs.run_dir import RunDir
from raylm.storage.locks import is_locked
from raylm.stored.reader import Stored
from raylm.ui.fine_tuning.request import JobRequest
from raylm.ui.process import read_error, read_tail

RECORD_FILE = "job.json"
JobState = Literal["queued", "running", "stopping", "paused", "succeeded", "failed", "cancelled"]
ACTIVE_STATES = ("queued", "running", "stopping")


class JobRecord(BaseModel):
    """The part of a job that never changes."""

    id: str
    created_at: float
    run_name: str
    """Name of the run directory, and of the fine-tuned model."""
    request: JobRequest


class JobEvent(BaseModel):
    """A change of the state. The server writes `queued`, `stopping` and `cancelled`, and the runner the others."""

    phase: JobState
    time: float
    error: str = ""
    is_ray_job: bool = False


_RECORD = Stored("job", JobRecord)
_EVENT = Stored("job event", JobEvent)


@dataclass(frozen=True, slots=True)
class JobHistory:
    """The events of a job, oldest first. There is at least one."""

    events: list[JobEvent]

    @property
    def attempt(self) -> int:
        """Number of the last attempt, from 1."""
        return sum(event.phase == "queued" for event in self.events)

    @property
    def attempt_events(self) -> list[JobEvent]:
        """The events of the last attempt."""
        start = max(index for index, event in enumerate(self.events) if event.phase == "queued")
        return self.events[start:]

    @property
    def end(self) -> JobEvent | None:
        """The runner's final event for the last attempt. None if it's still running or was killed."""
        return self.find("paused", "succeeded", "failed")

    def find(self, *phases: JobState) -> JobEvent | None:
        """Returns the first event of the last attempt with one of the phases."""
        return next((event for event in self.attempt_events if event.phase in phases), None)


@dataclass(frozen=True, slots=True)
class JobFolder:
    """The folder of a job."""

    path: Path

    @property
    def yaml(self) -> Path:
        """Configuration for `raylm train`."""
        return self.path / "job.yaml"

    @property
    def lock(self) -> Path:
        """File that the processes of the job lock."""
        return self.path / "lock"

    def locate_log(self, attempt: int) -> Path:
        """Returns the file with the output of an attempt."""
        return self.path / f"attempt-{attempt}.log"

    def locate_result(self, attempt: int) -> Path:
        """Returns the file with the result or error of an attempt."""
        return self.path / f"attempt-{attempt}.json"

    def locate_run(self, record: JobRecord) -> RunDir:
        """Returns the run directory, which is in the runs folder: the parent of `.raylm-ui/jobs`."""
        return RunDir(self.path.parents[2] / record.run_name)

    def has_earlier_job(self) -> bool:
        """Returns whether a job that was queued before this one is still active."""
        queued_at = self.read_history().attempt_events[0].time
        histories = (other.read_history() for other in list_job_folders(self.path.parent) if is_locked(other.lock))
        # A job without events has just been deleted.
        return any(other.events and other.attempt_events[0].time < queued_at and not other.end for other in histories)

    def read_record(self) -> JobRecord:
        """Returns the content of job.json."""
        return _RECORD.read(self.path / RECORD_FILE)

    def read_history(self) -> JobHistory:
        """Returns the content of events.jsonl."""
        return JobHistory(list(map(_EVENT.parse, read_jsonl(self.path / EVENTS_FILE))))

    def append(self, phase: JobState, *, error: str = "", is_ray_job: bool = False) -> None:
        """Appends an event that happens now."""
        event = JobEvent(time=time.time(), phase=phase, error=error, is_ray_job=is_ray_job)
        append_line(self.path / EVENTS_FILE, event.model_dump_json())

    def describe_exit(self, exit_code: int | None) -> JobEvent:
        """Returns how the last attempt's process exited: `paused` if it did so cleanly, or else `failed`. Only the run
        knows whether it has succeeded (job_state.py).

        Args:
            exit_code: The exit code of `raylm train`; negative for a signal, and None if the runner was killed.
        """
        history = self.read_history()
        log = self.locate_log(history.attempt)
        last_sign_of_life = max(history.events[-1].time, log.stat().st_mtime if log.exists() else 0)
        is_terminated = exit_code in (-signal.SIGTERM, 128 + signal.SIGTERM)
        if exit_code == 0 or (is_terminated and history.find("stopping", "cancelled")):
            return JobEvent(phase="paused", time=last_sign_of_life)
        error = read_error("raylm train", exit_code, self.locate_result(history.attempt), read_tail(log))
        if error.kind == "Killed":
            error = replace(error, remedy="Resume the job from its last checkpoint.")
        return JobEvent(phase="failed", time=last_sign_of_life, error=str(error))


def list_job_folders(root: Path) -> list[JobFolder]:
    """Returns the jobs in `.raylm-ui/jobs`. job.json is written last, so a folder without it is not a job."""
    return [JobFolder(record.parent) for record in root.glob(f"*/{RECORD_FILE}")]

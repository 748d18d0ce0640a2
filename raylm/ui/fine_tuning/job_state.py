"""Works out a job's state, for both the web UI and the API.

Once a job's process has exited, its state is its run's, even if the command line has resumed the run since. The job's
history only supplies what a run can't know: the queue, requests to stop, and how the process exited.
"""

from contextlib import suppress
from dataclasses import dataclass

from raylm.errors import RunDirError
from raylm.reports.overview import find_state
from raylm.runs.attempts import Attempt, read_attempts
from raylm.runs.events import read_events
from raylm.runs.run_dir import RunDir
from raylm.ui.fine_tuning.job_folder import JobEvent, JobFolder, JobHistory, JobRecord, JobState
from raylm.ui.process import read_tail

_NO_RUN = "The job's run directory has been deleted, renamed or replaced."
_INTERRUPTED = "The run was interrupted. Resume it from its last checkpoint."


@dataclass(frozen=True, slots=True)
class FineTuneJob:
    """A snapshot of a job.

    Attributes:
        end: How it ended, or None while it's active.
        has_run: False if its run directory is gone, or now holds another run.
        continued_at: Unix time at which the command line took over its run, or 0.
    """

    folder: JobFolder
    record: JobRecord
    history: JobHistory
    end: JobEvent | None
    has_run: bool
    continued_at: float = 0.0

    @property
    def state(self) -> JobState:
        """The current state. A cancelled job may still be writing its last checkpoint."""
        phases = {event.phase for event in self.history.attempt_events if event.time >= self.continued_at}
        if "cancelled" in phases:
            return "cancelled"
        if self.end:
            return self.end.phase
        if "stopping" in phases:
            return "stopping"
        return "running" if "running" in phases or self.continued_at else "queued"

    @property
    def error(self) -> str:
        """The error that ended the last attempt, or ""."""
        return self.end.error if self.end else ""

    @property
    def run(self) -> RunDir:
        """The run directory, which is empty until training starts."""
        return self.folder.locate_run(self.record)

    @property
    def needs_files(self) -> bool:
        """Whether it's still training, or can be resumed."""
        return self.has_run and self.state not in ("succeeded", "cancelled")

    def read_log_lines(self, count: int = 20) -> list[str]:
        """Returns the last lines that the latest attempt printed."""
        return read_tail(self.folder.locate_log(self.history.attempt)).splitlines()[-count:]


def read_job(folder: JobFolder, history: JobHistory, exit_event: JobEvent | None) -> FineTuneJob:
    """Returns a job with its run's state. `exit_event` is how its process exited, or None if it still exists."""
    record = folder.read_record()
    run = folder.locate_run(record)
    attempts: list[Attempt] = []
    with suppress(RunDirError):  # the run's page reports this
        attempts = read_attempts(run.path)
    has_run = run.path.is_dir() and not _trains_on_other_data(attempts, record)
    if exit_event is None:
        return FineTuneJob(folder, record, history, None, has_run)
    if not has_run:
        missing = JobEvent(phase="failed", time=exit_event.time, error=_NO_RUN)
        return FineTuneJob(folder, record, history, missing, has_run)
    if attempts and attempts[-1].time > exit_event.time:
        return FineTuneJob(folder, record, history, _read_run_end(run), has_run, attempts[-1].time)
    return FineTuneJob(folder, record, history, find_outcome(run, history, exit_event), has_run)


def find_outcome(run: RunDir, history: JobHistory, exit_event: JobEvent) -> JobEvent:
    """Returns how a job's last attempt ended: as its run did, or as its process did if the run didn't get that far."""
    end = _read_run_end(run)
    if end is None or end.phase == "failed":  # only the process knows if that was a stop during startup
        return exit_event
    start = history.find("running") or exit_event
    if exit_event.phase == "failed" and end.time < start.time:  # it failed before it changed the run
        return exit_event
    return JobEvent(phase=end.phase, time=exit_event.time)


def _read_run_end(run: RunDir) -> JobEvent | None:
    """Returns a run's state in a job's terms, or None while it's running."""
    events = read_events(run.path)
    state = find_state(run.path, events)
    if state.name == "running":
        return None
    phase_changes = (event for event in events if "warning" not in event and "info" not in event)
    time = max((event["time"] for event in phase_changes), default=0.0)  # a later export may have added messages
    if state.name == "done":
        return JobEvent(phase="succeeded", time=time)
    if state.name == "stopped":
        return JobEvent(phase="paused", time=time)
    return JobEvent(phase="failed", time=time, error=state.reason or _INTERRUPTED)


def _trains_on_other_data(attempts: list[Attempt], record: JobRecord) -> bool:
    paths = [dataset.path for dataset in attempts[0].datasets] if attempts else []
    return bool(paths) and not any(record.request.training_file in path for path in paths)

"""Journal of a sweep: a JSON line for each event, such as the start, a report or the end of a trial.

The journal is the only state of a sweep. When a sweep is resumed, search and scheduler are created from it. Each event
is written before the sweep acts on it. So after a crash, no trial that has ended runs again, and no number is used
twice.

Ray Tune's own snapshots are not used. They are written at intervals, so `Tuner.restore` repeats the trials that ended
after the last one, and they do not contain the state of schedulers.
"""

import json
import math
import os
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from pydantic import JsonValue

from raylm.errors import RunDirError
from raylm.runs.attempts import FORMAT, OTHER_FORMAT_PROBLEM, OTHER_FORMAT_REMEDY
from raylm.tuning.space import Settings

JOURNAL_FILE = "journal.jsonl"
ENDED = ("finished", "stopped", "failed")
"""States of trials that do not run again. `stopped` means stopped by the scheduler."""


@dataclass(frozen=True, slots=True)
class TrialReport:
    """An intermediate or final result of a trial.

    value: the metric of the sweep at `step`.
    num_steps: number of steps that the trial will take in total.
    tokens: number of tokens in all steps so far.
    """

    step: int
    value: float
    num_steps: int
    tokens: int

    @property
    def progress(self) -> float:
        """Percentage of the steps that are done. Schedulers compare trials at equal progress."""
        return 100 * self.step / self.num_steps


@dataclass(slots=True)
class Trial:
    """One training run of a sweep.

    settings: its hyperparameters.
    state: `running`, `unfinished` or one of ENDED.
    reason: why it failed or ended early.
    is_lost: whether it failed for a reason other than its settings, such as a lost node.
    """

    number: int
    settings: Settings
    state: str = "unfinished"
    reason: str = ""
    is_lost: bool = False
    reports: list[TrialReport] = field(default_factory=list)

    @property
    def has_ended(self) -> bool:
        """True if it does not run again."""
        return self.state in ENDED

    @property
    def last(self) -> TrialReport | None:
        """The newest report."""
        return self.reports[-1] if self.reports else None

    def find_best_report(self, mode: str) -> TrialReport | None:
        """Returns the best report, the earliest of equal ones. Values that are not finite do not count."""
        finite_reports = [report for report in self.reports if math.isfinite(report.value)]
        if mode == "min":
            return min(finite_reports, key=lambda report: report.value, default=None)
        return max(finite_reports, key=lambda report: report.value, default=None)


@dataclass(frozen=True, slots=True)
class TrialEvent:
    """A line of the journal about a trial.

    kind: `trial`, `start`, `report` or one of ENDED.
    num_reports: number of reports that the trial had after the event.
    """

    kind: str
    number: int
    num_reports: int


@dataclass(slots=True)
class SweepState:
    trials: dict[int, Trial] = field(default_factory=dict)
    seconds: float = 0.0
    folder: str = ""
    metric: str = ""
    """Metric by which trials are compared. Empty before the first attempt."""
    events: list[TrialEvent] = field(default_factory=list)
    """Events of all attempts, in order. Searchers and schedulers of Ray Tune get their state from them."""

    @property
    def tokens(self) -> int:
        """Number of tokens that all trials were trained on."""
        return sum(trial.last.tokens for trial in self.trials.values() if trial.last)

    def compute_search_result(self, trial: Trial, mode: str) -> float | None:
        """Returns the result from which a search learns: the best value, or None if there is none.

        A trial that failed because of its settings gets the worst value of all trials. Without a result, a search would
        try such settings more often than others.
        """
        if trial.state != "failed":
            best = trial.find_best_report(mode)
            return best.value if best else None
        if trial.is_lost:
            return None
        reports = [report for other in self.trials.values() for report in other.reports]
        values = [report.value for report in reports if math.isfinite(report.value)]
        if mode == "min":
            return max(values, default=None)
        return min(values, default=None)

    def rank_trials(self, mode: str) -> list[Trial]:
        """Returns the trials sorted by their best report. Those without a report are last."""

        def rank(trial: Trial) -> tuple[float, int]:
            best = trial.find_best_report(mode)
            if best is None:
                return math.inf, trial.number
            signed_value = best.value if mode == "min" else -best.value
            return signed_value, trial.number

        return sorted(self.trials.values(), key=rank)

    def find_best(self, mode: str) -> tuple[Trial, TrialReport] | None:
        """Returns the best trial and its best report, or None if no trial has reported a finite value."""
        if not self.trials:
            return None
        trial = self.rank_trials(mode)[0]
        report = trial.find_best_report(mode)
        return (trial, report) if report else None


class Journal:
    """Appends events to a journal, and applies them to `state`."""

    def __init__(self, sweep_dir: Path) -> None:
        self._path = sweep_dir / JOURNAL_FILE
        _remove_partial_line(self._path)
        self.state = read_journal(sweep_dir)
        self.error: RunDirError | None = None
        """Error of the last write, if it failed."""
        self._file = os.open(self._path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)

    def write(self, event: str, **details: JsonValue) -> None:
        """Writes an event and applies it. Raises RunDirError if the event cannot be written, for example to a full
        disk."""
        line = {"event": event, "time": round(time.time(), 3), **details}
        content = (json.dumps(line) + "\n").encode()
        size = os.fstat(self._file).st_size
        try:
            written = os.write(self._file, content)
            problem = "no space"
        except OSError as error:
            written = 0
            problem = error.strerror or str(error)
        if written < len(content):
            os.ftruncate(self._file, size)
            remedy = "Free disk space, then continue with raylm sweep --resume."
            self.error = RunDirError(str(self._path), f"cannot be written: {problem}.", remedy)
            raise self.error
        _apply(self.state, line)

    def close(self) -> None:
        """Closes the file."""
        os.close(self._file)


def read_journal(sweep_dir: Path) -> SweepState:
    """Returns the state of a sweep. An incomplete last line is ignored, and trials that were running are
    `unfinished`. Raises RunDirError if the journal is damaged or has another format."""
    state = SweepState()
    attempt_start = 0.0
    last_event_time = 0.0
    path = sweep_dir / JOURNAL_FILE
    # The last line may still be written, or was cut off by a crash.
    lines = path.read_text().split("\n")[:-1] if path.is_file() else []
    for number, text in enumerate(lines, start=1):
        try:
            line = json.loads(text)
            if line["event"] == "attempt":
                if line["format"] != FORMAT:
                    raise RunDirError(str(sweep_dir), OTHER_FORMAT_PROBLEM, OTHER_FORMAT_REMEDY)
                state.seconds += last_event_time - attempt_start
                attempt_start = line["time"]
            last_event_time = line["time"]
            _apply(state, line)
        except (ValueError, KeyError, TypeError):
            raise RunDirError(f"{path}:{number}", "is damaged.", "Start a new sweep in another folder.") from None
    state.seconds += last_event_time - attempt_start
    end_attempt(state)
    return state


def end_attempt(state: SweepState) -> None:
    """Marks running trials as unfinished."""
    for trial in state.trials.values():
        if trial.state == "running":
            trial.state = "unfinished"


def _remove_partial_line(path: Path) -> None:
    """Removes the incomplete last line of a killed driver, so that new lines are not appended to it."""
    if not path.is_file():
        return
    content = path.read_bytes()
    if content and not content.endswith(b"\n"):
        with path.open("r+b") as file:
            file.truncate(content.rfind(b"\n") + 1)


def _apply(state: SweepState, line: Mapping[str, Any]) -> None:
    """Applies an event to the state: `attempt`, `trial`, `start`, `report` or `end`."""
    event = line["event"]
    details = {key: value for key, value in line.items() if key not in ("event", "time")}
    if event == "attempt":
        end_attempt(state)
        state.folder = state.folder or details["folder"]
        state.metric = details["metric"]
    elif event == "trial":
        state.trials[details["number"]] = Trial(**details)
    else:
        trial = state.trials[details.pop("number")]
        if event == "start":
            trial.state = "running"
            trial.reason = ""
        elif event == "report":
            trial.reports.append(TrialReport(**details))
        else:
            trial.state = details["state"]
            trial.reason = details["reason"]
            trial.is_lost = details["is_lost"]
    if event != "attempt":
        number = line["number"]
        kind = line["state"] if event == "end" else event
        state.events.append(TrialEvent(kind, number, len(state.trials[number].reports)))

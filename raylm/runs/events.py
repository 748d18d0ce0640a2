"""What happens in a run besides its steps: phases and messages, one per line of events.jsonl.

While workers run, every process sends its events to the supervisor (training/supervisor.py). Before and after that, the
driver is alone, and appends them itself, as it always does with its own warnings.
"""

import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, fields
from enum import StrEnum
from pathlib import Path
from time import time as get_unix_time
from typing import Any

from raylm.runs.metrics import JsonLine, append_line, read_jsonl
from raylm.storage.paths import AnyPath
from raylm.stored.reader import upgrade
from raylm.utils.display import ProgressLine

EVENTS_FILE = "events.jsonl"


class Phase(StrEnum):
    """What a run is doing. Each attempt begins with STARTING."""

    STARTING = "starting"
    TOKENIZING = "tokenizing"
    STARTING_WORKERS = "starting the workers"
    WAITING_FOR_WORKERS = "waiting for workers"
    RESTARTING_WORKERS = "restarting the workers"
    LOADING_MODEL = "loading the model"
    PLACING_MODEL = "placing the model"
    CHECKING_MODEL = "checking the model's outputs"
    LOADING_TEACHER = "loading the teacher"
    STARTING_ENGINES = "starting the engines"
    COMPUTING_REFERENCE = "computing reference log-probabilities"
    CHECKING_GRADIENTS = "checking the gradients"
    WAITING_FOR_DATA = "waiting for data"
    GENERATING_ROLLOUTS = "generating rollouts"
    TRAINING = "training"
    EVALUATING = "evaluating"
    SAVING = "saving"
    EXPORTING = "exporting"
    SENDING_METRICS = "sending metrics to trackers"
    STOPPED = "stopped"
    DONE = "done"


@dataclass(frozen=True)
class Event:
    """A line of events.jsonl. `time` is the Unix time on the sender's machine."""

    time: float = field(default_factory=get_unix_time, kw_only=True)

    @property
    def line(self) -> str:
        """The event as JSON, without the fields that have their defaults."""
        values = {key.name: value for key in fields(self) if (value := getattr(self, key.name)) != key.default}
        return json.dumps({**values, "kind": type(self).__name__})


@dataclass(frozen=True)
class PhaseStart(Event):
    """A `Phase` begins, or one that a callback has named. `label` is shown instead of its name."""

    phase: str
    label: str = ""
    step: int | None = None
    num_steps: int | None = None
    done_ratio: float | None = None
    remaining_s: float | None = None


@dataclass(frozen=True, kw_only=True)
class ModelLoaded(PhaseStart):
    """The model is about to be placed on the devices."""

    parameters: int
    trainable_parameters: int


@dataclass(frozen=True, kw_only=True)
class TrainingStart(PhaseStart):
    """A group of workers is about to take its first step."""

    precision: str
    workers: int


@dataclass(frozen=True, kw_only=True)
class AttemptEnd(PhaseStart):
    """An attempt's last event. `model` is where the export is, and `reason` why the run ended early."""

    steps: int
    num_attempts: int
    model: str | None = None
    reason: str | None = None


@dataclass(frozen=True, kw_only=True)
class Message(Event):
    """A log record, at one of three levels. A detail isn't shown on the console."""

    warning: str = ""
    info: str = ""
    debug: str = ""
    is_detail: bool = False
    rank: int = 0
    actor: str = ""
    process: str = ""


@dataclass(frozen=True)
class Activity(Event):
    """How far a phase has come, such as `quantizing 40%` (utils/activity.py). Empty once that's over."""

    activity: str


@dataclass(frozen=True)
class ExportProgress(Event):
    """Moves an export's progress bar."""

    export_percent: int


Send = Callable[[Event], None]
_KINDS = {
    kind.__name__: kind
    for kind in (PhaseStart, ModelLoaded, TrainingStart, AttemptEnd, Message, Activity, ExportProgress)
}


def append_event(run_dir: Path, event: Event) -> None:
    """Writes an event, for a process that has the run directory to itself."""
    append_line(run_dir / EVENTS_FILE, event.line)


def parse_event(line: JsonLine) -> Event:
    """Returns the event in a line of events.jsonl."""
    kind = _KINDS.get(line.get("kind", ""), Event)
    return kind(**{key.name: line[key.name] for key in fields(kind) if key.name in line})


def describe_phase(event: Mapping[str, Any]) -> str:
    """Returns an event's phase for display, such as `rollouts 3 of 64`."""
    label = str(event.get("activity") or event.get("label") or event["phase"])
    return str(ProgressLine(label, done_ratio=event.get("done_ratio"), remaining_s=event.get("remaining_s")))


def read_events(run_dir: AnyPath) -> list[JsonLine]:
    """Returns the phases and messages in events.jsonl. A message gets the phase in which it was written.
    An activity is included only while it's the latest news."""
    lines = [upgrade("event", line) for line in read_jsonl(run_dir / EVENTS_FILE)]
    events = [line for line in lines if line.keys().isdisjoint(("export_percent", "activity", "debug"))]
    events += [line for line in lines[-1:] if line.get("activity")]
    phase = Phase.STARTING.value
    for event in events:
        phase = event.setdefault("phase", phase)
    return events


def read_start_time(run_dir: AnyPath) -> float:
    """Returns the Unix time of a run's first start, which identifies it. 0 if it has no events."""
    events = read_events(run_dir)
    return float(events[0]["time"]) if events else 0.0

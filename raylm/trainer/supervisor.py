"""What ranks can ask of the run's supervisor, and the events that only ranks send. Others are in runs/events.py.

The supervisor (training/supervisor.py) may restart at any moment, so every call here is safe to repeat.
"""

import secrets
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any, Protocol

from raylm.runs.events import Event
from raylm.runs.metrics import JsonLine


@dataclass(frozen=True, slots=True)
class StepMetrics:
    """A line of metrics.jsonl, as JSON."""

    line: str


@dataclass(frozen=True, slots=True)
class RowLosses:
    """A rank's rows in one step, as `TRAINED` records (runs/row_log.py)."""

    records: bytes


@dataclass(frozen=True, slots=True)
class HostFound:
    """A worker's machine, from `describe_host`."""

    host: Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class Measured:
    """See `Attempt.measured`."""

    settings: Mapping[str, str]


@dataclass(frozen=True, slots=True)
class FirstStepDone:
    """From here on, a crash restarts the workers instead of ending the run."""


@dataclass(frozen=True, slots=True)
class CheckpointSaved:
    """A checkpoint is complete."""

    step: int


@dataclass(frozen=True, slots=True)
class RankStatus:
    """A rank's sign of life. `progress` counts its heartbeats, and `doing` describes its current operation."""

    rank: int
    progress: int
    doing: str
    host: str
    pid: int


RankEvent = Event | StepMetrics | RowLosses | HostFound | Measured | FirstStepDone | CheckpointSaved | RankStatus


@dataclass(frozen=True, slots=True)
class Batch:
    """Events from one sender, which repeats the batch until it gets an answer.

    Attributes:
        number: Counts the sender's batches.
        group: From `Supervisor.begin_group`. Empty until then, and for processes that aren't ranks.
    """

    sender: str
    number: int
    group: str
    events: Sequence[RankEvent]


class Request(Enum):
    """What the supervisor wants a rank to do."""

    CONTINUE = auto()
    STOP = auto()
    """End the run after this step, with a checkpoint."""
    EXIT = auto()
    """Newer workers have taken over."""


@dataclass(frozen=True, slots=True)
class TrialReport:
    """A trial's score for its sweep, which stores it in trial.json and fills in `tokens` and `time_this_iter_s`.

    Attributes:
        value: The sweep's metric.
        progress: Percent of the trial's steps.
        tokens: Tokens trained on so far, estimated from the average step.
        time_this_iter_s: Seconds since the previous report. Tune adds them up to `time_total_s`.
        step_s: Median seconds per training step so far.
        optimizer_bytes: Size of the optimizer's state, counted once however many ranks share or copy it.
        tie_break: See `CheckpointMeta`.
    """

    step: int
    value: float
    progress: float = 0.0
    tokens: int = 0
    time_this_iter_s: float = 0.0
    metrics: dict[str, float] = field(default_factory=dict)
    step_s: float | None = None
    optimizer_bytes: int | None = None
    tie_break: float = 0.0

    def to_result(self, metric: str) -> dict[str, float | str]:
        """Returns the report as a sweep's searchers, schedulers and tables see it."""
        position = {"step": self.step, "progress": self.progress, "tokens": self.tokens}
        return {**self.metrics, metric: self.value, **position, "time_this_iter_s": self.time_this_iter_s}


@dataclass(frozen=True, slots=True)
class ScoreReport:
    """A report at which a trial's ranks wait for a `Decision`.

    Attributes:
        after_step: The reports up to this step still count. Any later ones came from workers that were lost.
        is_last: Whether the run ends here.
        id: Tells the report from another one for the same step, after a restart.
    """

    score: TrialReport
    after_step: int = 0
    is_last: bool = False
    id: str = field(default_factory=lambda: secrets.token_hex(8))


@dataclass(frozen=True, slots=True)
class Decision:
    """A sweep's answer to a report: whether the step gets a checkpoint, and why the trial ends there, if it does."""

    report_id: str
    saves: bool
    stop_reason: str | None = None


class Supervisor(Protocol):
    """The owner of a run's history, and the ranks' only link to the outside. Ranks use it through a `Channel`."""

    is_remote: bool
    """Whether calls go to another process, so that a step mustn't wait for them."""

    def receive(self, batch: Batch) -> Request:
        """Writes the events that it doesn't have yet."""

    def begin_group(self, step: int, attempt: int) -> str:
        """Hands the run to new workers, drops the metrics of the steps that they'll repeat, and returns their name."""

    def read_metrics(self) -> list[JsonLine]:
        """Returns the lines of metrics.jsonl."""

    def store_history(self, group: str) -> None:
        """Returns once everything received is in the run's storage. Raises RunDirError if the group was replaced."""

    def describe_hang(self, world_size: int, timeout_s: float) -> str:
        """Returns which ranks are stuck, and notes that for the driver."""

    def report(self, report: ScoreReport) -> Decision | None:
        """Returns the sweep's decision about a trial, or None if there's none after about a second."""

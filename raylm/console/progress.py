"""Shows the progress of long work: as bars in a terminal, in place in a notebook, and otherwise as log lines.

Workers may be on other machines, so the progress of a run is read from its directory: events.jsonl and metrics.jsonl.
"""

import logging
import math
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import TYPE_CHECKING, Any, NamedTuple, TextIO

from raylm.config.metrics import REWARD_SOURCE_METRIC
from raylm.console.worker_log import WorkerLog
from raylm.runs.events import (
    EVENTS_FILE,
    Activity,
    AttemptEnd,
    Event,
    ExportProgress,
    Message,
    Phase,
    PhaseStart,
    TrainingStart,
    parse_event,
)
from raylm.runs.metrics import METRICS_FILE, JsonLine, JsonlTail
from raylm.runs.run_dir import RunDir
from raylm.utils.activity import listen_to_activity
from raylm.utils.display import ProgressLine, draw_in_notebook, is_notebook, shorten_paths
from raylm.utils.formatting import escape_controls, format_duration, format_speed
from raylm.utils.silence import reset_silence

if TYPE_CHECKING:
    from rich.console import Console, RenderableType

logger = logging.getLogger(__name__)

POLL_S = 0.5
WAITING_INTERVAL_S = 25.0
"""How often a log gets a line during phases without steps, such as tokenizing."""
_BAR_WIDTH = 20
_ROLLOUT_COLUMNS = {
    "tokens": "train/completions/mean_length",
    "cut off": "train/completions/clipped_ratio",
    "entropy": "train/entropy",
}
_NUM_LOSS_LINES = 10
_RECENT_STEPS = 20
"""The progress line averages at most this many logged steps."""


class ProgressLines(NamedTuple):
    """The lines to show. A log gets them at once if `phase` has changed.

    Attributes:
        interval_s: How often a log gets them within this phase, if not as often as in other phases.
        is_repeat: Whether they repeat what was just logged, in which case a new phase doesn't log them.
    """

    phase: str
    lines: Sequence[ProgressLine]
    interval_s: float | None = None
    is_repeat: bool = False


@contextmanager
def show_progress(
    get_lines: Callable[[], ProgressLines], stream: TextIO | None = None, *, interval_s: float = 45.0
) -> Iterator[None]:
    """Shows the lines that `get_lines` returns until the block ends, by default on stderr. The last lines stay visible.

    Args:
        interval_s: If the stream isn't a terminal, the lines are logged at each new phase, and this often within one.
    """
    stream = stream or sys.stderr
    draw = None
    if is_notebook():
        draw = draw_in_notebook()
    elif stream.isatty() and os.environ.get("TERM") not in ("dumb", "unknown"):  # rich can't redraw those
        draw = _draw_on(stream)
    log = _log_at_intervals()
    stop = threading.Event()

    def follow() -> None:
        while True:
            reset_silence()
            is_last = stop.wait(POLL_S)
            phase, lines, phase_interval_s, is_repeat = get_lines()
            show = draw or partial(log, phase, phase_interval_s or interval_s, is_repeat)
            show(list(map(_prepare_line, lines)), is_last)
            if is_last:
                return

    thread = threading.Thread(target=follow, name="raylm-progress", daemon=True)
    thread.start()
    try:
        with _log_above(stream):
            yield
    finally:
        stop.set()
        thread.join()


@contextmanager
def show_phases(first: str) -> Iterator[Callable[[str | ProgressLine], None]]:
    """Shows the current phase and the elapsed time until the block ends.

    Yields a function that takes the next phase's name, or the current phase's progress. A log gets a new phase at once,
    but its progress only now and then.
    """
    phase = first
    line = ProgressLine(first)
    activity = ""
    began = time.monotonic()

    def show(news: str | ProgressLine) -> None:
        nonlocal phase, line, activity
        activity = ""
        if isinstance(news, str):
            phase = news
            line = ProgressLine(news)
        else:
            line = news

    def show_activity(text: str) -> None:
        nonlocal activity
        activity = text

    def read_lines() -> ProgressLines:
        shown = ProgressLine(activity) if activity else line
        return ProgressLines(phase, [_add_elapsed(shown, time.monotonic() - began)])

    with show_progress(read_lines, interval_s=WAITING_INTERVAL_S), listen_to_activity(show_activity):
        yield show


def watch_run(run_dir: Path, stream: TextIO | None = None) -> AbstractContextManager[None]:
    """Shows the progress of a run until the block ends."""
    return show_progress(RunProgress(run_dir).read_lines, stream)


def watch_export(run_dir: Path) -> AbstractContextManager[None]:
    """Shows the progress of an export until the block ends. `watch_run` does this for the export that ends a run."""
    events = JsonlTail(run_dir / EVENTS_FILE, from_start=False)
    worker_log = WorkerLog()
    began = time.monotonic()
    percent = 0

    def read_lines() -> ProgressLines:
        nonlocal percent
        for event in map(parse_event, events.read()):
            if isinstance(event, Message):
                worker_log.show(event)
            elif isinstance(event, ExportProgress):
                percent = event.export_percent
        line = _add_elapsed(_describe_export(percent), time.monotonic() - began)
        return ProgressLines(f"{Phase.EXPORTING} {percent - percent % 10}%", [line])

    return show_progress(read_lines)


def _describe_export(percent: int) -> ProgressLine:
    return ProgressLine(f"{Phase.EXPORTING} {percent}%", done_ratio=percent / 100)


def _add_elapsed(line: ProgressLine, elapsed_s: float) -> ProgressLine:
    return replace(line, details=f"{line.details}  {format_duration(elapsed_s)} elapsed".lstrip())


def _prepare_line(line: ProgressLine) -> ProgressLine:
    label = escape_controls(shorten_paths(line.label))
    details = escape_controls(shorten_paths(line.details))
    return replace(line, label=label, details=details)


class RunProgress:
    """Reads the progress of a run from its files."""

    def __init__(self, run_dir: Path, *, trial: int | None = None) -> None:
        """Starts following a run. For a sweep's trial, pass its number as `trial` to omit its INFO messages."""
        self.has_begun = False
        """Whether an attempt has passed its checks since then."""
        self._is_trial = trial is not None
        self._opened = Event().time
        self._events = JsonlTail(run_dir / EVENTS_FILE, from_start=False)
        self._metrics = JsonlTail(run_dir / METRICS_FILE, from_start=False)
        self._start = JsonlTail(RunDir(run_dir).start / EVENTS_FILE, from_start=True)
        self._worker_log = WorkerLog(f"trial {trial}: " if self._is_trial else "")
        self._started = time.monotonic()
        self._ended: float | None = None
        self._phase: str = Phase.STARTING
        self._line = ProgressLine(self._phase)
        self._num_steps = 0
        self._model = ""
        self._takes_steps = False
        """Whether more steps follow the phase without a restart."""
        self._recent: list[JsonLine] = []
        """The logged steps in the current tenth of the run, or in the one that has just ended."""
        self._has_tenth_ended = False
        self._previous_step = 0
        self._rollout_metrics: JsonLine = {}
        self._shown: dict[str, int] = {}
        """Last step that was shown for each loss. Empty until the workers start: earlier lines are of previous
        attempts."""

    @property
    def is_waiting(self) -> bool:
        """Whether the run was waiting for its workers' resources at the last `read_lines`."""
        return self._phase == Phase.WAITING_FOR_WORKERS

    def read_lines(self) -> ProgressLines:
        """Returns the progress in one line. Logs the mean loss after each tenth of the run, and each evaluation."""
        metrics = self._metrics.read()  # before the events, which have the first step of these metrics
        for event in map(parse_event, [*self._start.read(), *self._events.read()]):
            if self._is_trial and event.time < self._opened:  # a stored trial's history reappears when it starts
                continue
            if isinstance(event, Message) and not (event.info and self._is_trial):
                self._worker_log.show(event)
            elif isinstance(event, PhaseStart):
                self._begin_phase(event)
            elif isinstance(event, ExportProgress):
                self._line = _describe_export(event.export_percent)
            elif isinstance(event, Activity):
                self._line = ProgressLine(event.activity or self._phase)
        for line in metrics:
            if "train/reward" in line:
                self._rollout_metrics = line
            if self._is_new(line, "train/loss"):
                self._add_step(line)
            if self._is_new(line, "eval/loss") and not self._is_trial:
                _log_evaluation(line)
        return self._describe_progress()

    def _begin_phase(self, event: PhaseStart) -> None:
        self._phase = event.phase
        self._line = ProgressLine(event.label or event.phase, "", event.done_ratio, event.remaining_s)
        self._num_steps = event.num_steps or self._num_steps
        self._takes_steps = event.step is not None and event.step < self._num_steps
        self._model = (event.model or "") if isinstance(event, AttemptEnd) else ""
        self._ended = time.monotonic() if isinstance(event, AttemptEnd) else None
        self.has_begun |= event.phase == Phase.STARTING_WORKERS
        if isinstance(event, TrainingStart):
            self._previous_step = event.step or 0
            self._shown = {"train/loss": self._previous_step, "eval/loss": self._previous_step or -1}
            self._recent = []

    def _add_step(self, line: JsonLine) -> None:
        if self._has_tenth_ended:
            self._recent = []
        self._recent.append(self._rollout_metrics | line)
        step = line["step"]
        total = self._num_steps
        self._has_tenth_ended = step * _NUM_LOSS_LINES // total > self._previous_step * _NUM_LOSS_LINES // total
        self._previous_step = step
        if self._has_tenth_ended and not self._is_trial:
            logger.info("%s", _describe_steps(self._recent, total))

    def _describe_progress(self) -> ProgressLines:
        if not (self._recent and self._takes_steps):
            line = _add_elapsed(self._line, (self._ended or time.monotonic()) - self._started)
            if self._model:
                line = replace(line, details=f"{line.details}  model: {self._model}")
            return ProgressLines(self._phase, [line], WAITING_INTERVAL_S)
        activity = "" if self._phase == Phase.TRAINING else self._line.label
        line = _describe_steps(self._recent[-_RECENT_STEPS:], self._num_steps, activity)
        return ProgressLines("steps", [line], is_repeat=self._has_tenth_ended)

    def _is_new(self, line: dict[str, Any], loss: str) -> bool:
        if loss not in line or line["step"] <= self._shown.get(loss, math.inf):
            return False
        self._shown[loss] = line["step"]
        return True


def _describe_steps(lines: Sequence[JsonLine], total: int, activity: str = "") -> ProgressLine:
    """Returns the progress after these steps, with their means. An activity between steps replaces the speed."""
    step = lines[-1]["step"]
    parts = _format_means(lines)
    if activity:
        parts.append(f"({activity})")
    elif speed := lines[-1].get("train/tokens_per_second"):
        parts.append(format_speed(speed))
    return ProgressLine(
        label=f"step {step:{len(str(total))}}/{total}",
        details="  ".join(parts + _format_rollout_means(lines)),
        done_ratio=step / total,
        remaining_s=max(0, total - step) * fmean(line["train/step_s"] for line in lines),
    )


def _format_means(lines: Sequence[JsonLine]) -> list[str]:
    """Formats the mean reward, or else the mean loss and accuracy. A policy gradient's loss doesn't show progress."""
    names = ["reward"] if "train/reward" in lines[-1] else ["loss", "accuracy"]
    return _format_values({name: _average(lines, f"train/{name}") for name in names})


def _format_rollout_means(lines: Sequence[JsonLine]) -> list[str]:
    sources = {match[1]: match[0] for match in map(REWARD_SOURCE_METRIC.fullmatch, lines[-1]) if match}
    columns = [*sources.items()] if len(sources) > 1 else []
    means = [(label, _average(lines, metric)) for label, metric in (*columns, *_ROLLOUT_COLUMNS.items())]
    return [f"{label} {round(mean, 2):g}" for label, mean in means if mean is not None]


def _average(lines: Sequence[JsonLine], metric: str) -> float | None:
    values = [line[metric] for line in lines if metric in line]
    return fmean(values) if values else None


def _log_evaluation(line: dict[str, Any]) -> None:
    keys = {"validation loss": "loss", "perplexity": "perplexity", "accuracy": "accuracy"}
    if "eval/reward" in line:  # the loss is the negative reward
        keys = {"validation reward": "reward"}
    values = {name: line.get(f"eval/{key}") for name, key in keys.items()}
    logger.info("step %d: %s", line["step"], ", ".join(_format_values(values)))


def _format_values(values: dict[str, float | None]) -> list[str]:
    return [f"{name} {value:.4g}" for name, value in values.items() if value is not None]


def _draw_on(terminal: TextIO) -> Callable[[Sequence[ProgressLine], bool], None]:
    from rich.console import Console, Group
    from rich.live import Live

    live = Live(console=Console(file=terminal), auto_refresh=False, redirect_stdout=sys.stdout.isatty())
    live.start()

    def show(lines: Sequence[ProgressLine], is_last: bool) -> None:
        live.update(Group(*(_render(line, live.console) for line in lines)), refresh=True)
        if is_last:
            live.stop()

    return show


def _render(line: ProgressLine, console: "Console") -> "RenderableType":
    """Returns one row of the terminal. The time left is ours, since rich's would count resumed steps as speed."""
    from rich.progress import BarColumn, Progress, TextColumn
    from rich.table import Column
    from rich.text import Text

    if line.done_ratio is None:
        return Text(str(line), no_wrap=True, overflow="ellipsis")
    progress = Progress(
        TextColumn("{task.description}", markup=False),
        BarColumn(_BAR_WIDTH),
        TextColumn("{task.fields[time_left]}", style="progress.remaining"),
        TextColumn("{task.fields[details]}", markup=False, table_column=Column(no_wrap=True, ratio=1)),
        console=console,
        expand=True,
    )
    task = progress.add_task(line.label, total=1, time_left=line.time_left, details=line.details)
    progress.update(task, completed=line.done_ratio)
    return progress


def _log_at_intervals() -> Callable[[str, float, bool, Sequence[ProgressLine], bool], None]:
    logged_at = time.monotonic()
    logged_phase = ""
    logged: Sequence[ProgressLine] = ()
    was_repeat = False

    def show(phase: str, interval_s: float, is_repeat: bool, lines: Sequence[ProgressLine], is_last: bool) -> None:
        nonlocal logged_at, logged_phase, logged, was_repeat
        if is_repeat and not was_repeat:
            logged_at = time.monotonic()
        was_repeat = is_repeat
        is_new = phase != logged_phase and not is_repeat
        if is_new or (is_last and lines != logged) or time.monotonic() >= logged_at + interval_s:
            logged_at = time.monotonic()
            logged_phase = phase
            logged = lines
            for line in lines:
                logger.info("%s", line, extra={"label": line.label})

    return show


@contextmanager
def _log_above(stream: TextIO) -> Iterator[None]:
    """Redirects log lines from `stream` to sys.stderr, which `rich` has replaced. It prints them above the progress."""
    streams = (handler for handler in logging.root.handlers if isinstance(handler, logging.StreamHandler))
    handlers = [handler for handler in streams if handler.stream is stream]
    for handler in handlers:
        handler.setStream(sys.stderr)
    try:
        yield
    finally:
        for handler in handlers:
            handler.setStream(stream)

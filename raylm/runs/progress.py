"""Shows the progress of a run or a sweep: updated in place in a terminal or notebook, otherwise as log lines.

Workers may be on other machines, so the progress of a run is read from its directory: events.jsonl and metrics.jsonl.
"""

import logging
import math
import re
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Any, TextIO

from raylm.runs.metrics import EVENTS_FILE, EXPORT_PERCENT, METRICS_FILE, STARTING, JsonlTail
from raylm.runs.run_dir import RunDir
from raylm.runs.worker_log import WorkerLog
from raylm.utils.display import draw_in_notebook, is_notebook
from raylm.utils.formatting import format_duration

logger = logging.getLogger(__name__)

EXPORTING = "exporting"
"""The phase of a run after its workers have ended."""
POLL_S = 0.5
FIRST_INTERVAL_S = 5.0
"""Initial seconds between log lines. The interval doubles each time, up to a maximum."""
_BAR_WIDTH = 20


@contextmanager
def show_progress(
    get_lines: Callable[[], Sequence[str]], stream: TextIO | None = None, *, max_interval_s: float = 60.0
) -> Iterator[None]:
    """Shows the lines that `get_lines` returns until the block ends, by default on stderr. The last lines stay visible.

    max_interval_s: maximum time between log lines, if the stream is not a terminal.
    """
    stream = stream or sys.stderr
    if is_notebook():
        show = draw_in_notebook()
    elif stream.isatty():
        show = _draw_on(stream)
    else:
        show = _log_at_intervals(max_interval_s)
    stop = threading.Event()

    def follow() -> None:
        while True:
            is_last = stop.wait(POLL_S)
            show(get_lines(), is_last)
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
def show_phases(first: str) -> Iterator[Callable[[str], None]]:
    """Shows the current phase and the elapsed time until the block ends. Yields a function that sets the next phase."""
    phase = first
    began = time.monotonic()

    def begin(name: str) -> None:
        nonlocal phase
        phase = name

    with show_progress(lambda: [f"{phase}  {format_duration(time.monotonic() - began)} elapsed"], max_interval_s=15):
        yield begin


def watch_run(run_dir: Path, stream: TextIO | None = None) -> AbstractContextManager[None]:
    """Shows the progress of a run until the block ends."""
    return show_progress(RunProgress(run_dir).read_lines, stream)


def watch_export(run_dir: Path) -> AbstractContextManager[None]:
    """Shows the progress of an export until the block ends. `watch_run` does this for the export that ends a run."""
    events = JsonlTail(run_dir / EVENTS_FILE, from_start=False)
    worker_log = WorkerLog()
    began = time.monotonic()
    percent = 0

    def read_lines() -> list[str]:
        nonlocal percent
        for event in events.read():
            worker_log.show(event)
            percent = event.get(EXPORT_PERCENT, percent)
        return [f"{_format_export(percent)}  {format_duration(time.monotonic() - began)} elapsed"]

    return show_progress(read_lines)


def _format_export(percent: int) -> str:
    bar = "#" * (percent * _BAR_WIDTH // 100)
    return f"{EXPORTING}  [{bar:-<{_BAR_WIDTH}}] {percent}%"


class RunProgress:
    """Reads the progress of a run from its files."""

    def __init__(self, run_dir: Path, *, trial: int | None = None) -> None:
        """trial: the run's number in a sweep, which logs only its warnings."""
        self._is_trial = trial is not None
        self._events = JsonlTail(run_dir / EVENTS_FILE, from_start=False)
        self._metrics = JsonlTail(run_dir / METRICS_FILE, from_start=False)
        self._start = JsonlTail(RunDir(run_dir).start / EVENTS_FILE, from_start=True)
        self._worker_log = WorkerLog(f"trial {trial}: " if self._is_trial else "")
        self._started = time.monotonic()
        self._ended: float | None = None
        self._phase = STARTING
        self._export_percent = 0
        self._num_steps = 0
        self._model = ""
        self._takes_steps = False
        """Whether more steps follow the phase without a restart."""
        self._newest: dict[str, Any] = {}
        self._reward: float | None = None
        self._shown: dict[str, int] = {}
        """Last step that was shown for each loss. Empty until the workers start: earlier lines are of previous
        attempts."""

    def read_lines(self) -> list[str]:
        """Returns the progress in one line. Logs evaluation results as they arrive."""
        metrics = self._metrics.read()  # before the events, which have the first step of these metrics
        for event in [*self._start.read(), *self._events.read()]:
            if "warning" in event or not self._is_trial:
                self._worker_log.show(event)
            self._export_percent = event.get(EXPORT_PERCENT, self._export_percent)
            if "phase" in event:
                self._begin_phase(event)
        for line in metrics:
            self._reward = line.get("train/reward", self._reward)
            if self._is_new(line, "train/loss"):
                self._newest = line
            if self._is_new(line, "eval/loss") and not self._is_trial:
                _log_evaluation(line)
        return [self._format_progress()]

    def _begin_phase(self, event: dict[str, Any]) -> None:
        self._phase = event["phase"]
        self._export_percent = 0
        self._num_steps = event.get("num_steps", self._num_steps)
        self._takes_steps = event.get("step", self._num_steps) < self._num_steps
        self._model = event.get("model") or ""
        self._ended = time.monotonic() if "model" in event else None  # the last event of a run
        if "workers" in event:
            self._shown = {"train/loss": event["step"], "eval/loss": event["step"] or -1}

    def _format_progress(self) -> str:
        elapsed = f"{format_duration((self._ended or time.monotonic()) - self._started)} elapsed"
        phase = _format_export(self._export_percent) if self._phase == EXPORTING else self._phase
        if not self._newest:
            return f"{phase}  {elapsed}"
        step = self._newest["step"]
        values = {name: self._newest.get(f"train/{name}") for name in ("loss", "accuracy")}
        if self._reward is not None:  # the loss of a policy gradient does not show progress
            values = {"reward": self._reward}
        parts = [f"step {step}/{self._num_steps}", *_format_values(values)]
        if speed := self._newest.get("train/tokens_per_second"):
            parts.append(f"{speed:,.0f} tokens/s")
        parts.append(elapsed)
        if not self._takes_steps:
            parts.insert(0, phase)  # first, because a narrow terminal hides the end of the line
            if self._model:
                parts.append(f"model: {self._model}")
            return "  ".join(parts)
        parts.append(f"{format_duration((self._num_steps - step) * self._newest['train/step_s'])} left")
        if self._phase != "training":
            parts.append(f"({self._phase})")
        return "  ".join(parts)

    def _is_new(self, line: dict[str, Any], loss: str) -> bool:
        if loss not in line or line["step"] <= self._shown.get(loss, math.inf):
            return False
        self._shown[loss] = line["step"]
        return True


def _log_evaluation(line: dict[str, Any]) -> None:
    keys = {"validation loss": "loss", "perplexity": "perplexity", "accuracy": "accuracy"}
    if "eval/reward" in line:  # the loss is the negative reward
        keys = {"validation reward": "reward"}
    values = {name: line.get(f"eval/{key}") for name, key in keys.items()}
    logger.info("step %d: %s", line["step"], ", ".join(_format_values(values)))


def _format_values(values: dict[str, float | None]) -> list[str]:
    return [f"{name} {value:.4g}" for name, value in values.items() if value is not None]


def _draw_on(terminal: TextIO) -> Callable[[Sequence[str], bool], None]:
    from rich.console import Console
    from rich.live import Live
    from rich.text import Text

    live = Live(console=Console(file=terminal), auto_refresh=False)
    live.start()

    def show(lines: Sequence[str], is_last: bool) -> None:
        live.update(Text("\n".join(lines), no_wrap=True, overflow="ellipsis"), refresh=True)
        if is_last:
            live.stop()

    return show


def _log_at_intervals(max_interval_s: float) -> Callable[[Sequence[str], bool], None]:
    due = time.monotonic() + FIRST_INTERVAL_S
    interval = FIRST_INTERVAL_S
    phases: list[str] = []
    logged: Sequence[str] = ()

    def show(lines: Sequence[str], is_last: bool) -> None:
        nonlocal due, interval, phases, logged
        previous_phases = phases
        phases = [re.sub(r"\d+", "", line.partition("  ")[0]) for line in lines[:1]]
        if phases != previous_phases or (is_last and lines != logged) or time.monotonic() >= due:
            interval = min(2 * interval, max_interval_s)
            due = time.monotonic() + interval
            logged = lines
            for line in lines:
                logger.info("%s", line)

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

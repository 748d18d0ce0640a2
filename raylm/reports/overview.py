"""Summarizes a run's state and key numbers for its page header and for run lists."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from raylm.reports.curves import Series
from raylm.reports.outcome import count_averaged_steps
from raylm.runs.metrics import Phase, describe_phase, read_events
from raylm.runs.run_dir import MARKER, RunDir
from raylm.runs.storage import is_working_copy
from raylm.storage.locks import is_locked

LAST_PHASES = (Phase.DONE, Phase.STOPPED)
_NOISY_METRICS = ("train/loss", "train/accuracy", "train/reward")


@dataclass(frozen=True, slots=True)
class RunState:
    """Whether a run is in progress, or how it ended.

    Attributes:
        name: `running`, `done`, `stopped`, `failed`, `interrupted` or `unfinished`. Web UI jobs have additional states.
        phase: The current phase, or the last phase if the process has exited.
        reason: Why it failed or stopped.
    """

    name: str
    phase: str
    reason: str = ""


@dataclass(frozen=True, slots=True)
class RunOverview:
    """The header of a run's page.

    Attributes:
        latest: See `select_latest`.
        initial_eval_loss: The validation loss before training, once there is a later one to compare it with.
        num_steps: None before the workers start.
        remaining_s: None unless it is taking steps.
    """

    state: RunState
    latest: dict[str, float]
    initial_eval_loss: float | None
    step: int
    num_steps: int | None
    remaining_s: float | None


def read_overview(run_dir: Path, series: Mapping[str, Series]) -> RunOverview:
    """Returns a run's state and the key numbers from its metrics."""
    events = read_events(run_dir)
    if not events or is_locked(run_dir / MARKER):  # otherwise, a start that was refused has left these events
        events += read_events(RunDir(run_dir).start)
    state = find_state(run_dir, events)
    step = find_last_step(series)
    num_steps = next((event["num_steps"] for event in reversed(events) if "num_steps" in event), None)
    remaining_s = None
    if state.name == "running" and num_steps is not None and step < num_steps and "train/step_s" in series:
        remaining_s = (num_steps - step) * float(np.median(series["train/step_s"].values[-20:]))
    losses = series.get("eval/loss")
    initial_eval_loss = float(losses.values[0]) if losses and losses.steps[0] == 0 < losses.steps[-1] else None
    return RunOverview(state, select_latest(series), initial_eval_loss, step, num_steps, remaining_s)


def find_state(run_dir: Path, events: Sequence[Mapping[str, Any]]) -> RunState:
    """Works out a run's state from its events (see `read_events`), lock and failure file."""
    last = events[-1] if events else {"phase": Phase.STARTING}
    phase = describe_phase(last)
    if last["phase"] in LAST_PHASES:
        reason = next((event["reason"] for event in reversed(events) if "reason" in event), "")
        return RunState("done", phase) if last["phase"] == Phase.DONE else RunState("stopped", phase, reason)
    if is_locked(run_dir / MARKER):
        return RunState("running", phase)
    failure = RunDir(run_dir).failure
    if failure.is_file():
        return RunState("failed", phase, failure.read_text())
    # Object storage has no lock that tells whether the run is still going on another machine.
    return RunState("unfinished" if is_working_copy(run_dir) else "interrupted", phase)


def select_latest(series: Mapping[str, Series], *, last_step: int | None = None) -> dict[str, float]:
    """Returns each metric's newest value, with noisy metrics averaged as in the closing summary.

    Args:
        last_step: The exported step. Later values are left out, and so is the untrained model's evaluation at step 0.
    """
    latest = {}
    for name, metric in series.items():
        values = metric.values[(metric.steps > 0) & (metric.steps <= last_step)] if last_step else metric.values
        count = max(1, count_averaged_steps(len(values))) if name in _NOISY_METRICS else 1
        if len(values):
            latest[name] = float(values[-count:].mean())
    return latest


def find_last_step(series: Mapping[str, Series]) -> int:
    """Returns the last step that has a metric, or 0."""
    return max((int(metric.steps[-1]) for metric in series.values()), default=0)

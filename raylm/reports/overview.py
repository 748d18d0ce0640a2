"""Summarizes a run's state and key numbers for its page header and for run lists."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from raylm.data.problems import DropReason
from raylm.data.tokenization.summary import DATA_SUMMARY
from raylm.errors import RunDirError
from raylm.models.files.export_record import read_record
from raylm.reports.curves import Series
from raylm.reports.outcome import count_averaged_steps, describe_loss_rise
from raylm.reports.run_evaluation import RunEvaluation, read_run_evaluation
from raylm.runs.attempts import find_first_comparable_step, read_attempts
from raylm.runs.control import REQUESTED, TIME_LIMIT
from raylm.runs.events import Phase, describe_phase, read_events
from raylm.runs.metrics import JsonLine
from raylm.runs.resolve import find_exported_step
from raylm.runs.run_dir import EVAL_SUMMARY_FILE, MARKER, REJECTED_EVAL_FILE, REJECTED_FILE, SUMMARY_FILE, RunDir
from raylm.runs.storage import is_alive, is_working_copy
from raylm.storage.locks import is_locked
from raylm.storage.paths import AnyPath
from raylm.utils.formatting import format_duration

LAST_PHASES = (Phase.DONE, Phase.STOPPED)
_MAX_WARNINGS = 50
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
        metrics: The key numbers by label. A label says which steps its number comes from.
        evaluation: Its comparisons with the base model.
        num_steps: None before the workers start.
        loss_rise: A sentence if the run ended far above its lowest loss.
    """

    state: RunState
    metrics: dict[str, float | str]
    evaluation: RunEvaluation | None
    exported_step: int | None
    step: int
    num_steps: int | None
    loss_rise: str = ""
    warnings: Sequence[str] = ()

    @property
    def is_evaluation_outdated(self) -> bool:
        """Whether the run has exported another step since its evaluations."""
        return self.evaluation is not None and self.exported_step not in (None, self.evaluation.step)


def read_overview(run: RunDir, series: Mapping[str, Series]) -> RunOverview:
    """Returns a run's state and key numbers. Once the run has ended, they describe the model that it exported."""
    run_dir = run.path
    events = read_current_events(run)
    state = find_state(run_dir, events)
    step = find_last_step(series)
    num_steps = next((event["num_steps"] for event in reversed(events) if "num_steps" in event), None)
    record = read_record(run.store / run.export.name)
    exported_step = record.step if record else None
    exported_series = cut_at_export(series, run.store, state)
    metrics = _label_metrics(exported_series)
    is_complete = state.name in ("done", "stopped") and state.reason not in (REQUESTED, TIME_LIMIT)
    loss_rise = _describe_loss_rise(run, exported_series) if is_complete else ""
    if state.name == "running" and num_steps is not None and step < num_steps and "train/step_s" in series:
        step_s = float(np.median(series["train/step_s"].values[-20:]))
        metrics["time left"] = format_duration((num_steps - step) * step_s)
    logged = dict.fromkeys(event["warning"] for event in events if "warning" in event)
    warnings = [*_describe_skipped_rows(run_dir), *logged][:_MAX_WARNINGS]
    return RunOverview(state, metrics, read_run_evaluation(run), exported_step, step, num_steps, loss_rise, warnings)


def read_current_events(run: RunDir) -> list[JsonLine]:
    """Returns a run's events, including any from an attempt that's still starting."""
    events = read_events(run.path)
    if not events or is_locked(run.path / MARKER):  # otherwise, a start that was refused has left these events
        events += read_events(run.start)
    return events


def find_state(run_dir: Path, events: Sequence[Mapping[str, Any]]) -> RunState:
    """Works out a run's state from its events (see `read_events`), lock and failure file."""
    last = events[-1] if events else {"phase": Phase.STARTING}
    phase = describe_phase(last)
    if last["phase"] in LAST_PHASES:
        reason = next((event["reason"] for event in reversed(events) if "reason" in event), "")
        return RunState("done", phase) if last["phase"] == Phase.DONE else RunState("stopped", phase, reason)
    if is_locked(run_dir / MARKER) or is_alive(run_dir):
        return RunState("running", phase)
    failure = RunDir(run_dir).failure
    if failure.is_file():
        return RunState("failed", phase, failure.read_text())
    # In object storage, a silent run may only have lost its connection.
    return RunState("unfinished" if is_working_copy(run_dir) else "interrupted", phase)


def cut_at_export(series: Mapping[str, Series], run: AnyPath, state: RunState) -> dict[str, Series]:
    """Returns the metrics up to the exported step, or all of them while the run trains or has no current export."""
    return cut_at_step(series, None if state.name == "running" else find_exported_step(run))


def cut_at_step(series: Mapping[str, Series], step: int | None) -> dict[str, Series]:
    """Returns the metrics up to a step, or all of them."""
    return {
        name: Series(metric.steps[is_kept], metric.values[is_kept])
        for name, metric in series.items()
        if (is_kept := metric.steps <= (step or np.inf)).any()
    }


def select_latest(series: Mapping[str, Series]) -> dict[str, float]:
    """Returns each metric's newest value, with noisy metrics averaged as in the closing summary.

    Step 0 is left out, since its values describe the base model.
    """
    latest = {}
    for name, metric in series.items():
        values = metric.values[metric.steps > 0]
        count = max(1, count_averaged_steps(len(values))) if name in _NOISY_METRICS else 1
        if len(values):
            latest[name] = float(values[-count:].mean())
    return latest


def find_last_step(series: Mapping[str, Series]) -> int:
    """Returns the last step that has a metric, or 0."""
    return max((int(metric.steps[-1]) for metric in series.values()), default=0)


def _describe_skipped_rows(run_dir: Path) -> Iterator[str]:
    files = {"training": (SUMMARY_FILE, REJECTED_FILE), "validation": (EVAL_SUMMARY_FILE, REJECTED_EVAL_FILE)}
    for name, (file, rejected) in files.items():
        with suppress(FileNotFoundError, ValueError):
            summary = DATA_SUMMARY.read(run_dir / file)
            if count := sum(summary["rejected"].values()) - summary["rejected"].get(DropReason.BLANK, 0):
                yield f"Skipped {count:,} of {summary['rows']:,} {name} rows. The run's {rejected} says why."


def _describe_loss_rise(run: RunDir, series: Mapping[str, Series]) -> str:
    """Returns what the closing summary says first."""

    def select(name: str, first_step: int = 0) -> dict[int, float]:
        pairs = zip(series[name].steps.tolist(), series[name].values.tolist(), strict=True) if name in series else ()
        return {int(step): value for step, value in pairs if step >= first_step}

    if "train/reward" in series:  # online, only distillation's training loss shows progress
        return describe_loss_rise(select("train/loss"), {}) if "train/teacher_agrees" in series else ""
    first_step = 0
    with suppress(RunDirError):  # the curves are still useful
        first_step = find_first_comparable_step(read_attempts(run.path))
    return describe_loss_rise(select("train/loss"), select("eval/loss", first_step))


def _label_metrics(series: Mapping[str, Series]) -> dict[str, float | str]:
    latest = select_latest(series)
    labeled: dict[str, float | str] = {}
    for name in ("reward", "accuracy", "loss"):
        if validation := series.get(f"eval/{name}"):
            first = float(validation.values[0])
            last = float(validation.values[-1])
            if validation.steps[-1] == 0:
                labeled[f"validation {name} before training"] = first
            elif validation.steps[0] == 0:
                labeled[f"validation {name}, steps 0 and {validation.steps[-1]:,}"] = f"{first:.4g} → {last:.4g}"
            else:
                labeled[f"validation {name}, step {validation.steps[-1]:,}"] = last
        if f"train/{name}" in latest and (name == "loss" or f"eval/{name}" not in latest):
            steps = series[f"train/{name}"].steps
            steps = steps[-max(1, count_averaged_steps(len(steps))) :]
            span = f"mean of steps {steps[0]:,} to {steps[-1]:,}" if len(steps) > 1 else f"step {steps[0]:,}"
            labeled[f"training {name}, {span}"] = latest[f"train/{name}"]
    if "train/tokens_per_second" in latest:
        labeled["tokens per second"] = latest["train/tokens_per_second"]
    return labeled

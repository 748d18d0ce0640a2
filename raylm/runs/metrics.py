"""Reads and writes a run's metrics (metrics.jsonl) and phases (events.jsonl), one JSON object per line.

The progress display, trackers, reports and `raylm runs` read these files.
"""

import json
import os
import time
from collections.abc import Mapping
from contextlib import suppress
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Any

from pydantic import JsonValue

from raylm.config.objective import OBJECTIVES, PROMPTS
from raylm.config.train import TrainConfig
from raylm.storage.files import write_atomically
from raylm.storage.remote_path import AnyPath
from raylm.utils.display import ProgressLine

if TYPE_CHECKING:
    import pandas as pd

JsonLine = dict[str, Any]

METRICS_FILE = "metrics.jsonl"
EVENTS_FILE = "events.jsonl"
EXPORT_PERCENT = "export_percent"
"""Key of the lines in events.jsonl that only move an export's progress bar."""
ACTIVITY = "activity"
"""Key of the lines that only say how far a phase has come, such as `quantizing 40%` (utils/activity.py)."""
_OF_OBJECTIVES = {
    f"{part}/{name}": name
    for spec in OBJECTIVES.values()
    for name in spec.defaults.METRICS
    for part in (("train",) if spec.row_kind == PROMPTS else ("train", "eval"))
}
_REWARDS = ("reward", "unscored", "unscored_no_opinion", "unscored_failed", "unscored_diverged")
_COMPLETIONS = ("completions/mean_length", "completions/clipped_ratio")
EVAL_ROLLOUT_METRICS = tuple(f"eval/{name}" for name in (*_REWARDS, *_COMPLETIONS))
_TRAIN_REWARDS = (*(f"train/{name}" for name in _REWARDS), "train/reward_std", "train/frac_reward_zero_std")
_ONLINE = (
    *(f"train/{name}" for name in _COMPLETIONS),
    "train/entropy",
    "time/weights_s",
    "time/generation_s",
    "time/rewards_s",
)
METRIC_NAMES = (
    *(f"{part}/{name}" for part in ("train", "eval") for name in ("loss", "loss_tokens")),
    *_OF_OBJECTIVES,
    "eval/perplexity",
    "train/router_aux_loss",
    "train/grad_norm",
    "train/learning_rate",
    "train/epoch",
    "train/tokens",
    "train/computed_tokens",
    "train/tokens_per_second",
    "train/flops",
    "train/mfu",
    "train/step_s",
    "train/data_wait_s",
    "train/loss_scale",
    "train/overflow_steps",
    "memory/host_gib",
    "memory/device_allocated_gib",
    "memory/device_peak_gib",
    "memory/device_reserved_gib",
    *EVAL_ROLLOUT_METRICS,
    *_TRAIN_REWARDS,
    *_ONLINE,
)
"""All metrics that metrics.jsonl can contain. Which ones depends on the objective, device, precision and evaluation.
With several evaluation sets, there is also `eval/NAME/loss` for each, and reward sources add
`train/rewards/NAME/mean` and `eval/rewards/NAME/mean`."""


def list_run_metrics(config: TrainConfig) -> list[str]:
    """Returns the metrics a run reports, excluding evaluation task scores."""
    rollout = config.rollout
    is_online = config.objective.is_online
    evaluation = {name for name in METRIC_NAMES if name.startswith("eval/")}
    own = config.objective.settings.METRICS
    omitted = {metric for metric, name in _OF_OBJECTIVES.items() if name not in own}
    if own:  # only the next-token loss has none
        omitted.add("eval/perplexity")
    if not config.data.has_evaluation:
        omitted |= evaluation
    if not config.loss.router_aux_loss_coef:
        omitted.add("train/router_aux_loss")
    if not rollout:
        omitted.update(EVAL_ROLLOUT_METRICS)
    if not (is_online and rollout and (rollout.rewards or rollout.is_multi_turn)):
        omitted.update(_TRAIN_REWARDS)
    if is_online:  # its evaluation only computes rewards
        omitted |= evaluation - {"eval/loss", *EVAL_ROLLOUT_METRICS}
    else:
        omitted.update(_ONLINE)
    dataset_names = () if is_online else config.data.eval_names
    metrics = [name for name in METRIC_NAMES if name not in omitted]
    for part in ("train", "eval"):
        if rollout and f"{part}/reward" in metrics:
            metrics += [f"{part}/rewards/{name}/mean" for name in rollout.reward_names]
    return metrics + [f"eval/{name}/loss" for name in dataset_names]


class MetricsWriter:
    """Appends to metrics.jsonl. A resumed run first drops the lines for steps it will repeat."""

    def __init__(self, run_dir: Path, *, start_step: int) -> None:
        path = run_dir / METRICS_FILE
        kept = [line for line in read_metrics(run_dir) if start_step and line["step"] <= start_step]
        write_atomically(path, "".join(json.dumps(line) + "\n" for line in kept))
        self._file = path.open("a", buffering=1)

    def write(self, step: int, metrics: Mapping[str, float | int]) -> None:
        """Appends one line with the step, the Unix time and the metrics, such as `train/loss`."""
        self._file.write(json.dumps({"step": step, "time": time.time(), **metrics}) + "\n")

    def close(self) -> None:
        """Flushes and closes the file."""
        self._file.close()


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


class EventsWriter:
    """Appends the phases of a run, and messages of its workers, to events.jsonl."""

    def __init__(self, run_dir: Path) -> None:
        self._path = run_dir / EVENTS_FILE

    def write(self, phase: Phase, **details: JsonValue) -> None:
        """Appends a line for a phase that begins now. If it has a `label`, that's shown instead of its name."""
        self.write_message(phase=phase, **details)

    def write_start(self, start_time: float) -> None:
        """Appends an attempt's first phase, which began before the run directory was opened.

        Args:
            start_time: When the attempt began, as a Unix timestamp.
        """
        self.write(Phase.STARTING, time=round(start_time, 3))

    def write_message(self, **details: JsonValue) -> None:
        """Appends a line that does not change the phase, such as one with the key `warning`."""
        with self._path.open("a") as file:
            file.write(json.dumps({"time": time.time(), **details}) + "\n")


class JsonlTail:
    """Reads the new complete lines of a JSONL file. If the file was replaced, reads it from the start."""

    def __init__(self, path: Path, *, from_start: bool) -> None:
        self._path = path
        self._offset = 0
        self._inode = 0
        if not from_start and path.is_file():
            status = path.stat()
            self._offset = status.st_size
            self._inode = status.st_ino

    def read(self) -> list[JsonLine]:
        """Returns the lines that were added since the last call."""
        try:
            with self._path.open("rb") as file:
                status = os.fstat(file.fileno())
                if status.st_ino != self._inode or status.st_size < self._offset:
                    self._offset = 0
                    self._inode = status.st_ino
                file.seek(self._offset)
                text = file.read()
        except FileNotFoundError:
            return []
        self._offset += text.rfind(b"\n") + 1
        return _parse_lines(text)


def read_jsonl(path: AnyPath) -> list[JsonLine]:
    """Returns the complete lines of a JSONL file, or none if it doesn't exist."""
    try:
        return _parse_lines(path.read_bytes())
    except FileNotFoundError:
        return []


def _parse_lines(text: bytes) -> list[JsonLine]:
    lines = []
    for line in text.split(b"\n")[:-1]:
        with suppress(ValueError):  # incomplete because the disk was full
            lines.append(json.loads(line))
    return lines


def read_metrics(run_dir: AnyPath) -> list[JsonLine]:
    """Returns the lines of metrics.jsonl."""
    return read_jsonl(run_dir / METRICS_FILE)


def read_step_metrics(run_dir: Path, step: int) -> dict[str, float]:
    """Returns the numbers that were logged at a step."""
    metrics = {name: value for line in read_metrics(run_dir) if line["step"] == step for name, value in line.items()}
    return {name: value for name, value in metrics.items() if isinstance(value, int | float) and name != "time"}


def read_metrics_dataframe(run_dir: AnyPath) -> "pd.DataFrame":
    """Returns metrics.jsonl as a DataFrame, merging each step's lines into one row."""
    import pandas as pd

    steps: dict[int, dict[str, Any]] = {}
    for line in read_metrics(run_dir):
        steps.setdefault(line["step"], {}).update(line)
    return pd.DataFrame(list(steps.values())) if steps else pd.DataFrame(columns=["step", "time"])


def describe_phase(event: Mapping[str, Any]) -> str:
    """Returns an event's phase for display, such as `rollouts 3 of 64`."""
    return str(make_progress_line(event))


def make_progress_line(event: Mapping[str, Any]) -> ProgressLine:
    """Returns an event's phase, and how far it has come if the event says so."""
    label = str(event.get(ACTIVITY) or event.get("label") or event["phase"])
    return ProgressLine(label, done_ratio=event.get("done_ratio"), remaining_s=event.get("remaining_s"))


def read_events(run_dir: AnyPath) -> list[JsonLine]:
    """Returns the phases and messages in events.jsonl. A message gets the phase in which it was written.
    An activity is included only while it's the latest news."""
    lines = read_jsonl(run_dir / EVENTS_FILE)
    events = [line for line in lines if line.keys().isdisjoint((EXPORT_PERCENT, ACTIVITY, "debug"))]
    events += [line for line in lines[-1:] if line.get(ACTIVITY)]
    phase = Phase.STARTING.value
    for event in events:
        phase = event.setdefault("phase", phase)
    return events


def read_start_time(run_dir: AnyPath) -> float:
    """Returns the Unix time of a run's first start, which identifies it. 0 if it has no events."""
    events = read_events(run_dir)
    return float(events[0]["time"]) if events else 0.0


def read_latest_metrics(run_dir: Path) -> dict[str, Any]:
    """Returns the newest value of each metric."""
    newest = {key: value for line in read_metrics(run_dir) for key, value in line.items()}
    newest.pop("time", None)
    return newest

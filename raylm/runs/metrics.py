"""Reads a run's metrics (metrics.jsonl), which the progress display, trackers, reports and `raylm runs` show."""

import json
import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from raylm.config.objective import OBJECTIVES, PROMPTS
from raylm.config.train import TrainConfig
from raylm.storage.paths import AnyPath
from raylm.stored.reader import upgrade

if TYPE_CHECKING:
    import pandas as pd

JsonLine = dict[str, Any]

METRICS_FILE = "metrics.jsonl"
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


def append_line(path: Path, line: str) -> None:
    """Appends a line to a JSONL file. A full disk may have left an incomplete one, which readers skip."""
    with path.open("a+b") as file:
        is_complete = not file.tell() or os.pread(file.fileno(), 1, file.tell() - 1) == b"\n"
        file.write(f"{line}\n".encode() if is_complete else f"\n{line}\n".encode())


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
    return [upgrade("metrics", line) for line in read_jsonl(run_dir / METRICS_FILE)]


def select_numbers(metrics: Mapping[str, object]) -> dict[str, float]:
    """Returns the metrics that are numbers, without the time. Users' callbacks can log other values."""
    return {name: value for name, value in metrics.items() if isinstance(value, int | float) and name != "time"}


def read_metrics_dataframe(run_dir: AnyPath) -> "pd.DataFrame":
    """Returns metrics.jsonl as a DataFrame, merging each step's lines into one row."""
    import pandas as pd

    steps: dict[int, dict[str, Any]] = {}
    for line in read_metrics(run_dir):
        steps.setdefault(line["step"], {}).update(line)
    return pd.DataFrame(list(steps.values())) if steps else pd.DataFrame(columns=["step", "time"])


def read_latest_metrics(run_dir: Path) -> dict[str, Any]:
    """Returns the newest value of each metric."""
    newest = {key: value for line in read_metrics(run_dir) for key, value in line.items()}
    newest.pop("time", None)
    return newest

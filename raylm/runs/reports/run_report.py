"""Creates report.html of a run."""

import json
import math
import re
import time
from collections.abc import Sequence
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from statistics import fmean
from typing import TYPE_CHECKING, Any

import numpy as np
from pydantic import JsonValue

from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.data.tokenization.table import ROW_ORIGIN
from raylm.errors import CheckpointError, ConfigError, RunDirError
from raylm.runs.checkpoints.layout import list_checkpoints, read_meta, select_best_checkpoint
from raylm.runs.environment import read_hosts
from raylm.runs.metrics import list_dataset_losses, read_events, read_metrics
from raylm.runs.reports.html import TEMPLATES, create_figure, write_page
from raylm.runs.row_log import find_outlier_rows, find_spikes, format_row_names, read_trained_rows, sort_by_loss
from raylm.runs.run_dir import CONFIG_FILE, EVAL_SUMMARY_FILE, MARKER, SUMMARY_FILE, RunDir, check_run_format
from raylm.utils.cluster import CONNECTING_TO_RAY, STARTING_RAY
from raylm.utils.formatting import format_duration

if TYPE_CHECKING:
    from matplotlib.figure import Figure

FIRST_PHASES = (STARTING_RAY, CONNECTING_TO_RAY)
LAST_PHASES = ("done", "stopped")


def write_run_report(run_dir: Path) -> Path:
    """Writes report.html and curves.png into a run directory. The run may have failed or still be running.

    Returns the path of the page. Raises RunDirError if the folder is not a run directory.
    """
    run = RunDir(run_dir)
    if not (run_dir / MARKER).is_file() or not (run_dir / CONFIG_FILE).is_file():
        raise RunDirError(str(run_dir), "contains no run.", "Give a run directory, such as runs/train.")
    check_run_format(run_dir)
    config = None
    with suppress(ConfigError):  # it was edited, or has settings of a newer version of raylm
        config = load_config(TrainConfig, run_dir / CONFIG_FILE)
    events = read_events(run_dir)
    metrics = read_metrics(run_dir)
    times = [time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(event["time"])) for event in events]
    paths = {"data.train": run_dir / SUMMARY_FILE, "data.eval": run_dir / EVAL_SUMMARY_FILE}
    data = {name: json.loads(path.read_text()) for name, path in paths.items() if path.is_file()}
    steps: dict[int, dict[str, Any]] = {}  # a step can have several lines
    for line in metrics:
        steps.setdefault(line["step"], {}).update(line)
    eval_keys = {key for line in metrics for key in line if key.startswith("eval/")}
    outliers: dict[str, Any] = {}
    if config and not config.objective.is_online:
        outliers = _tabulate_outliers(run, metrics)
    return write_page(
        run_dir,
        TEMPLATES / "run.html.jinja",
        {"curves.png": _draw_curves(metrics)},
        name=(config and config.metrics.run_name) or run_dir.name,
        run=run,
        config=config,
        settings=(run_dir / CONFIG_FILE).read_text(encoding="utf-8"),
        changed=_list_changed_settings(config) if config else {},
        state=_describe_state(run, events),
        summary=summarize_metrics(metrics),
        started=times[0] if times else None,
        ended=times[-1] if times else None,
        latest={key: value for line in [*events, *metrics] for key, value in line.items()},
        metrics=metrics,
        evaluations=[line for line in steps.values() if eval_keys & line.keys()],
        evaluation_columns={"step": "step", **{key: key for key in sorted(eval_keys)}},
        completions=_tabulate_completions(run) if run.completions.is_file() else _tabulate_rollouts(run),
        **outliers,
        data=data,
        phases={phase: format_duration(seconds) for phase, seconds in sum_phase_seconds(events, metrics).items()},
        checkpoints=_tabulate_checkpoints(run),
        hosts=read_hosts(run_dir),
        exported_step=run.exported_step.read_text() if run.exported_step.is_file() else None,
    )


def sum_phase_seconds(events: Sequence[dict[str, Any]], metrics: Sequence[dict[str, Any]]) -> dict[str, float]:
    """Returns the wall time of each phase, summed over all attempts. The time between two attempts is not counted."""
    lines = sorted((line for line in [*events, *metrics] if "time" in line), key=lambda line: line["time"])
    seconds: dict[str, float] = {}
    phase = STARTING_RAY
    for line, following in pairwise(lines):
        phase = re.sub(r"^rollouts \d+ of \d+$", "generating rollouts", line.get("phase", phase))
        if phase not in LAST_PHASES and following.get("phase") not in FIRST_PHASES:
            seconds[phase] = seconds.get(phase, 0.0) + following["time"] - line["time"]
    return seconds


def _list_changed_settings(config: TrainConfig) -> dict[str, JsonValue]:
    return {key: "null" if value is None else value for key, value in config.flatten_changed_settings().items()}


def _describe_state(run: RunDir, events: Sequence[dict[str, Any]]) -> str:
    if run.failure.is_file():
        return f"failed: {run.failure.read_text()}"
    phase = events[-1]["phase"] if events else "not started"
    if phase == "stopped":
        return f"stopped: {events[-1].get('reason', '')}"
    return phase if phase in LAST_PHASES else f"not finished; its last phase: {phase}"


def summarize_metrics(metrics: Sequence[dict[str, Any]]) -> str:
    """Returns how the reward or the loss of a run has changed, in one or two sentences. Empty with fewer than two
    values."""
    names = {"train/reward": "mean reward", "eval/loss": "evaluation loss", "train/loss": "training loss"}
    for key, name in names.items():
        values = {line["step"]: line[key] for line in metrics if key in line}
        if len(values) > 1:
            count = 1 if key == "eval/loss" else 1 + len(values) // 10  # values of single steps are noisy
            first = fmean(list(values.values())[:count])
            last = fmean(list(values.values())[-count:])
            text = f"The {name} went from {first:.4g} to {last:.4g}."
            best = min(values, key=lambda step: values[step])
            is_overfit = key == "eval/loss" and last > 1.01 * values[best]
            return f"{text} It was lowest after step {best} ({values[best]:.4g})." if is_overfit else text
    return ""


def _tabulate_checkpoints(run: RunDir) -> list[dict[str, Any]]:
    metas = []
    for path in list_checkpoints(run.checkpoints):
        with suppress(CheckpointError):  # the run has just deleted it
            metas.append(read_meta(path))
    best = select_best_checkpoint(metas)
    return [
        {
            "step": meta.step,
            "MiB": sum(file["bytes"] for file in meta.files.values()) / 2**20,
            "evaluation loss": meta.eval_loss,
            "": "best" if meta is best else "",
        }
        for meta in metas
    ]


def _tabulate_outliers(run: RunDir, metrics: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Returns the rows that have raised the loss most, and the steps with spikes and their worst rows."""
    records = read_trained_rows(run)
    if not len(records):
        return {}
    outliers = find_outlier_rows(records, 5)
    spikes = find_spikes(metrics)
    for spike in spikes:
        rows = records[records["step"] == spike["step"]]
        spike["rows"] = ", ".join(format_row_names(run, sort_by_loss(rows)[:3]["row"]))
    names = format_row_names(run, np.array([outlier.record["row"] for outlier in outliers], ROW_ORIGIN))
    rows = [
        {
            "row": name,
            "equal rows": outlier.copies,
            "first step": int(outlier.record["step"]),
            "loss": float(outlier.record["loss"]),
        }
        for name, outlier in zip(names, outliers, strict=True)
    ]
    return {"outlier_rows": rows, "spikes": spikes}


def _tabulate_completions(run: RunDir) -> list[dict[str, str]]:
    """Returns the first and the last completion for rows of `data.eval`, changed ones first."""
    lines_by_prompt: dict[str, dict[int, dict[str, Any]]] = {}
    for text in run.completions.read_text(encoding="utf-8").splitlines():
        line = json.loads(text)
        lines_by_prompt.setdefault(line["prompt"], {})[line["step"]] = line
    rows = []
    for prompt, lines in lines_by_prompt.items():
        row = {"prompt": prompt, "expected": lines[max(lines)]["expected"]}
        for step in (min(lines), max(lines)):
            column = f"after step {step}" if step else "before"
            row[column] = lines[step]["completion"]
        rows.append(row)
    return sorted(rows, key=lambda row: len(set(list(row.values())[2:])) == 1)


def _tabulate_rollouts(run: RunDir) -> list[dict[str, Any]]:
    """Returns the best and the worst rollout for the first four prompts of the first and the last generation batch."""
    from pyarrow import feather

    files = sorted(run.rollouts.glob("batch-*.feather"))
    rollouts = []
    for file in dict.fromkeys([*files[:1], *files[-1:]]):
        groups: dict[int, list[dict[str, Any]]] = {}
        for row in feather.read_table(file, columns=["step", "group", "prompt", "text", "reward"]).to_pylist():
            groups.setdefault(row["group"], []).append(row)
        for group in list(groups.values())[:4]:
            scored = [row for row in group if not math.isnan(row["reward"])] or group
            by_reward = sorted(scored, key=lambda row: row["reward"])
            for row in (by_reward[-1], by_reward[0]):
                prompt = json.loads(row["prompt"])["prompt"]
                prompt_text = prompt if isinstance(prompt, str) else prompt[-1]["content"]
                rollouts.append(
                    {"step": row["step"] + 1, "prompt": prompt_text, "completion": row["text"], "reward": row["reward"]}
                )
    return rollouts


def _draw_curves(metrics: Sequence[dict[str, Any]]) -> "Figure | None":
    """Plots the metrics over steps, the most important ones of each objective first. Returns None if there are no
    metrics."""
    panels = {
        "reward": ["train/reward", "eval/reward"],
        "length of completions (tokens)": ["train/completions/mean_length", "eval/completions/mean_length"],
        "fraction of completions or prompts": [
            "train/completions/clipped_ratio",
            "train/unscored",
            "train/frac_reward_zero_std",
        ],
        "accuracy": ["train/accuracy", "eval/accuracy"],
        "loss": ["train/loss", "eval/loss", *list_dataset_losses(metrics)],
        "rewards": ["train/rewards/chosen", "train/rewards/rejected", "eval/rewards/chosen", "eval/rewards/rejected"],
        "balancing loss of the routers": ["train/router_aux_loss"],
        "learning rate": ["train/learning_rate"],
        "gradient norm (before clipping)": ["train/grad_norm"],
        "tokens per second": ["train/tokens_per_second"],
    }
    known = {key for line in metrics for key in line}
    panels = {title: keys for title, keys in panels.items() if known.intersection(keys)}
    if not panels:
        return None
    rows = math.ceil(len(panels) / 2)
    figure, grid = create_figure(10, 3 * rows, rows=rows, columns=2)
    for axes, (title, keys) in zip(grid.flat, panels.items(), strict=False):
        for key in keys:
            points = [(line["step"], line[key]) for line in metrics if key in line]
            if points:
                axes.plot(*zip(*points, strict=True), "-" if key.startswith("train/") else ".--", label=key)
                axes.legend()
        axes.set_title(title, fontsize=10)
        axes.set_xlabel("step")
        axes.xaxis.get_major_locator().set_params(integer=True)
        axes.grid(alpha=0.3)
    if len(panels) % 2:
        grid.flat[-1].axis("off")
    return figure

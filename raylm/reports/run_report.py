"""Renders a run's report.html, and the sections below the charts in the web UI."""

import math
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
from pydantic import JsonValue
from pydantic_core import to_json

from raylm.config.base import flatten_settings
from raylm.config.train import TrainConfig
from raylm.data.tokenization.summary import DATA_SUMMARY
from raylm.data.tokenization.table import ROW_ORIGIN
from raylm.errors import CheckpointError, ConfigError, RunDirError
from raylm.models.files.export_record import read_record
from raylm.reports.answers import ShownAnswers, ShownText
from raylm.reports.curves import build_panels, read_series
from raylm.reports.explain import extract_prompt_text
from raylm.reports.listing import summarize_run
from raylm.reports.overview import LAST_PHASES, read_overview
from raylm.reports.pages.render import link_reports, render, write_report
from raylm.reports.run_evaluation import RunEvaluation, read_run_evaluation
from raylm.runs.checkpoints.layout import list_checkpoints, read_meta, select_best_checkpoint
from raylm.runs.environment import read_hosts
from raylm.runs.events import Phase, read_events
from raylm.runs.metrics import read_metrics
from raylm.runs.opening import check_run_format
from raylm.runs.parents import use_originals
from raylm.runs.row_log import find_outlier_rows, format_row_names
from raylm.runs.run_dir import CONFIG_FILE, EVAL_SUMMARY_FILE, HELD_OUT_FILE, MARKER, SUMMARY_FILE, RunDir
from raylm.runs.storage import open_existing_run
from raylm.runs.untrusted import read_rollout_table
from raylm.storage.files import write_atomically
from raylm.storage.paths import AnyPath, copy_file
from raylm.utils.formatting import format_duration, quote_argument

NUM_OUTLIERS = 5
_MAX_EVALUATIONS = 50


def update_run_report(location: str | AnyPath, evaluation: RunEvaluation | None = None) -> str:
    """Rewrites the report of the run in a folder or at a URI, and returns where it is.

    An `evaluation` is added to the same step's earlier ones, and replaces another step's.
    """
    with open_existing_run(location) as run:
        if evaluation:
            write_atomically(run.evaluation, evaluation.add_to(read_run_evaluation(run)).model_dump_json())
        report = write_run_report(run)
        if run.uri:
            for file in [run.evaluation, report] if evaluation else [report]:
                copy_file(file, run.store / file.name)
        return str(run.store / report.name)


def write_run_report(run: RunDir) -> Path:
    """Writes report.html into a run directory. The run may have failed or still be running.

    Returns:
        The report's path.

    Raises:
        RunDirError: The folder is not a run directory.
    """
    evaluation = read_run_evaluation(run)
    report_urls = link_reports(evaluation.reports if evaluation else ())
    details = render_run_details(run, report_urls)
    config = _load_settings(run.path)
    name = (config and config.metrics.run_name) or run.path.name
    series = read_series(run.path)
    overview = read_overview(run, series)
    summary = None
    with suppress(RunDirError):  # the curves are still useful if config.yaml is missing or edited
        summary = summarize_run(run.path, run.path)
    body = render(
        "reports/report.html.jinja",
        name=name,
        overview=overview,
        report_urls=report_urls,
        summary=summary,
        panels=to_json(build_panels({name: series})).decode(),
        details=details,
    )
    return write_report(run.path, f"Run {name}", body, has_charts=True)


def render_run_details(run: RunDir, report_urls: Mapping[str, str], *, linked_name: str = "") -> str:
    """Returns the HTML of answers, rollouts, outliers, settings, data, checkpoints and hosts.

    Args:
        report_urls: An evaluation's `report` -> its address.
        linked_name: The name of the run in `raylm ui`, where steps are buttons.

    Raises:
        RunDirError: The folder has no run, or one in an unsupported format.
    """
    if not (run.uri or (run.path / MARKER).is_file()) or not (run.path / CONFIG_FILE).is_file():
        raise RunDirError(str(run.store), "contains no run.", "Pass a run directory, such as runs/mine.")
    check_run_format(run.path)
    config = _load_settings(run.path)
    events = read_events(run.path)
    metrics = read_metrics(run.path)
    times = [time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(event["time"])) for event in events]
    paths = {"data.train": run.path / SUMMARY_FILE, "data.eval": run.path / EVAL_SUMMARY_FILE}
    steps: dict[int, dict[str, Any]] = {}  # a step can have several lines
    for line in metrics:
        steps.setdefault(line["step"], {}).update(line)
    eval_keys = {key for line in metrics for key in line if key.startswith("eval/")}
    evaluations = [line for line in steps.values() if not eval_keys.isdisjoint(line)]
    return render(
        "reports/details.html.jinja",
        linked_name=linked_name,
        report_urls=report_urls,
        run=run,
        config=config,
        settings=(run.path / CONFIG_FILE).read_text(encoding="utf-8"),
        changed=_list_changed_settings(config) if config else {},
        started=times[0] if times else None,
        ended=times[-1] if times else None,
        latest={key: value for line in [*events, *metrics] for key, value in line.items()},
        num_tokens=sum(line.get("train/tokens", 0) for line in metrics),
        evaluations=evaluations[-_MAX_EVALUATIONS:],
        has_more_evaluations=len(evaluations) > _MAX_EVALUATIONS,
        evaluation_columns={"step": "step", **{key: key for key in sorted(eval_keys)}},
        evaluation=read_run_evaluation(run),
        quoted_path=quote_argument(run.store),
        has_held_out_rows=(run.path / HELD_OUT_FILE).is_file(),
        rollouts=_read_rollouts(run),
        outlier_rows=_tabulate_outliers(run) if config and not config.objective.is_online else [],
        data={name: DATA_SUMMARY.read(path) for name, path in paths.items() if path.is_file()},
        phases={phase: format_duration(seconds) for phase, seconds in sum_phase_seconds(events, metrics).items()},
        checkpoints=_tabulate_checkpoints(run),
        hosts=read_hosts(run.path),
        exported_step=record.step if (record := read_record(run.store / run.export.name)) else None,
    )


def sum_phase_seconds(events: Sequence[dict[str, Any]], metrics: Sequence[dict[str, Any]]) -> dict[str, float]:
    """Returns the wall time of each phase, summed over all attempts. The time between two attempts is not counted."""
    lines = sorted((line for line in [*events, *metrics] if "time" in line), key=lambda line: line["time"])
    seconds: dict[str, float] = {}
    phase = Phase.STARTING.value
    for line, following in pairwise(lines):
        phase = line.get("phase", phase)
        if phase not in LAST_PHASES and following.get("phase") != Phase.STARTING:
            seconds[phase] = seconds.get(phase, 0.0) + following["time"] - line["time"]
    return seconds


def _list_changed_settings(config: TrainConfig) -> dict[str, JsonValue]:
    return {key: "null" if value is None else value for key, value in flatten_settings(config, changed=True).items()}


def _load_settings(run_dir: Path) -> TrainConfig | None:
    with suppress(ConfigError):  # the curves are still useful
        return use_originals(RunDir(run_dir).read_settings(), run_dir)
    return None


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
            "validation loss": meta.eval_loss,
            "": "best" if meta is best else "",
        }
        for meta in metas
    ]


def _tabulate_outliers(run: RunDir) -> list[dict[str, JsonValue]]:
    """Returns the rows that have raised the loss most."""
    outliers = find_outlier_rows(run, NUM_OUTLIERS)
    names = format_row_names(run, np.array([outlier.record["row"] for outlier in outliers], ROW_ORIGIN))
    return [
        {
            "row": name,
            "copies": outlier.copies,
            "step": int(outlier.record["step"]),
            "loss": float(outlier.record["loss"]),
        }
        for name, outlier in zip(names, outliers, strict=True)
    ]


def _read_rollouts(run: RunDir) -> list[ShownAnswers]:
    """Returns the best and the worst rollout for the first four prompts of the last and the first step."""
    files = sorted(run.rollouts.glob("batch-*.feather"))
    samples = []
    for file in dict.fromkeys([*files[-1:], *files[:1]]):
        groups: dict[int, list[dict[str, Any]]] = {}
        for row in read_rollout_table(file, columns=["step", "group", "prompt", "text", "reward"]).to_pylist():
            groups.setdefault(row["group"], []).append(row)
        for group in list(groups.values())[:4]:
            scored = [row for row in group if not math.isnan(row["reward"])] or group
            by_reward = sorted(scored, key=lambda row: row["reward"])
            completions = [
                ShownText(f"{rank} in step {row['step'] + 1}", [(row["text"], False)], [f"reward {row['reward']:.4g}"])
                for rank, row in (("best", by_reward[-1]), ("worst", by_reward[0]))
            ]
            samples.append(ShownAnswers(extract_prompt_text(group[0]["prompt"]), completions))
    return samples

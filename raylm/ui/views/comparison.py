"""Picks the best of several runs, among those whose validation scores measure the same thing."""

import math
import re
from collections.abc import Sequence
from dataclasses import dataclass, replace

from raylm.config.metrics import infer_metric_mode
from raylm.config.objective import SUPERVISED
from raylm.errors import ConfigError, RunDirError
from raylm.reports.listing import RunSummary
from raylm.reports.overview import RunOverview, read_overview
from raylm.runs.attempts import read_attempts
from raylm.runs.run_dir import RunDir
from raylm.ui.views.catalog import Catalog

_WHOLE_SET_SCORE = re.compile(r"eval/[^/]+@\w+")
"""An `Attempt.score_name` whose digest covers the whole validation set, rather than one file or task."""
_UNRECORDED = "it didn't record what its validation set was"


@dataclass(frozen=True, slots=True)
class ComparedRun:
    """A run's results. `obstacle` says why it isn't ranked, and `report_urls` has its evaluations' pages."""

    name: str
    summary: RunSummary | None
    overview: RunOverview
    report_urls: dict[str, str]
    obstacle: str = ""
    is_best: bool = False


@dataclass(frozen=True, slots=True)
class Comparison:
    """Runs in the order that they were chosen. `ranked` names those that competed, by their validation `metric`."""

    runs: list[ComparedRun]
    ranked: list[str]
    metric: str


@dataclass(frozen=True, slots=True)
class _Score:
    """A validation score. Two are comparable if they have equal `conditions`, whose keys describe a difference."""

    metric: str
    value: float
    conditions: dict[str, object]


def compare_results(catalog: Catalog, names: Sequence[str]) -> Comparison:
    """Ranks the largest group of comparable runs, or the first in a tie. Raises RaylmError if a run can't be read."""
    runs = [_read_run(catalog, name) for name in names]
    found = {run.name: _read_score(catalog, run) for run in runs}
    obstacles = {name: score for name, score in found.items() if isinstance(score, str)}
    scores = {name: score for name, score in found.items() if isinstance(score, _Score)}
    groups = [[name for name in scores if scores[name].conditions == score.conditions] for score in scores.values()]
    group = max(groups, key=len, default=[])
    for name in scores.keys() - set(group):
        shared = scores[group[0]].conditions
        difference = next(key for key, value in scores[name].conditions.items() if value != shared[key])
        obstacles[name] = f"compared with {group[0]}, {difference}"
    ranked = group if len(group) > 1 else []
    metric = scores[ranked[0]].metric if ranked else ""
    choose = max if infer_metric_mode(f"eval/{metric}") == "max" else min
    best_value = choose((scores[name].value for name in ranked), default=None)
    best = {name for name in ranked if scores[name].value == best_value}
    runs = [replace(run, obstacle=obstacles.get(run.name, ""), is_best=run.name in best) for run in runs]
    return Comparison(runs, ranked, metric)


def _read_run(catalog: Catalog, name: str) -> ComparedRun:
    path = catalog.locate("run", name)
    overview = read_overview(RunDir(path), catalog.read_series(name))
    report_urls = catalog.link("evaluation", path, overview.evaluation.reports if overview.evaluation else ())
    return ComparedRun(name, catalog.summarize_run(name), overview, report_urls)


def _read_score(catalog: Catalog, run: ComparedRun) -> _Score | str:
    """Returns the score that the Runs page lists as a run's result, or why it can't be compared with any other."""
    if run.summary is None or run.overview.state.name not in ("done", "stopped"):
        return "it hasn't finished"
    if run.summary.validation_result is None:
        return "it has no validation score, and training scores depend on the batches"
    metric, value = run.summary.validation_result
    if not math.isfinite(value):
        return f"its validation {metric} isn't finite"
    try:
        attempts = read_attempts(catalog.locate("run", run.name))
        if not (attempts and _WHOLE_SET_SCORE.fullmatch(attempts[-1].score_name)):
            return _UNRECORDED
        attempt = attempts[-1]
        config = attempt.load_config()
    except (ConfigError, RunDirError):
        return _UNRECORDED
    is_relative = config.objective.spec.row_kind != SUPERVISED and metric != "reward"  # to a reference model
    starting_model = [attempt.fingerprint.get(key) for key in ("model.path", "lora.adapter")]
    conditions = {
        "its result is a different metric": metric,
        "its objective has different settings": config.objective,
        "it has a different checkpoint.metric": attempt.score_name.partition("@")[0],
        "it has a different validation set, tokenizer, chat template or scoring code": attempt.score_name,
        "it has a different reference model": starting_model if is_relative else None,
    }
    return _Score(metric, value, conditions)

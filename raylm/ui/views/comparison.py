"""Picks the best of several runs: by their answers to the same rows, or else by validation scores that measure the
same thing."""

import math
import re
from collections.abc import Sequence
from dataclasses import dataclass, replace

from raylm.config.metrics import infer_metric_mode
from raylm.config.objective import SUPERVISED
from raylm.config.train import TrainConfig
from raylm.errors import ConfigError, RunDirError
from raylm.reports.listing import RunSummary, compare_runs, summarize_run
from raylm.reports.overview import RunOverview, read_overview
from raylm.runs.attempts import read_attempts
from raylm.runs.resolve import find_exported_step
from raylm.runs.run_dir import RunDir
from raylm.ui.views.answer_ranking import AnswerRanking, rank_answers
from raylm.ui.views.catalog import Catalog
from raylm.ui.views.sweeps import find_origin

_WHOLE_SET_SCORE = re.compile(r"eval/[^/]+@\w+")
"""An `Attempt.score_name` whose digest covers the whole validation set, rather than one file or task."""
_UNRECORDED = "it didn't record what its validation set was"


_SET_BY_SWEEP = ("run.", "checkpoint.", "metrics.", "export.", "training.eval_on_start", "cluster.cpus_per_worker")
_OTHER_ROWS = "its validation rows have a different digest"


@dataclass(frozen=True, slots=True)
class ComparedRun:
    """A run's results.

    Attributes:
        step: The step that `summary` describes: a trial's best, the exported one, or else the last.
        report_urls: Its evaluations' pages.
        obstacle: Why it isn't ranked.
        beaten_by: The runs whose answers are clearly better.
    """

    name: str
    summary: RunSummary | None
    overview: RunOverview
    step: int
    report_urls: dict[str, str]
    is_trial: bool
    obstacle: str = ""
    is_best: bool = False
    beaten_by: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class Comparison:
    """Runs in the order that they were chosen.

    Attributes:
        ranked: The runs that competed, by their answers to `tasks` or else by their validation `metric`.
        differences: Setting -> each run's value.
    """

    runs: list[ComparedRun]
    ranked: list[str]
    differences: dict[str, list[object]]
    metric: str = ""
    tasks: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class _Score:
    """A validation score. Two are comparable if they have equal `conditions`, whose keys describe a difference."""

    metric: str
    value: float
    conditions: dict[str, object]
    config: TrainConfig


def compare_results(catalog: Catalog, names: Sequence[str]) -> Comparison:
    """Ranks the largest group of comparable runs, or the first in a tie. Raises RaylmError if a run can't be read."""
    runs = [_read_run(catalog, name) for name in dict.fromkeys(names)]
    differences = compare_runs([catalog.locate("run", run.name) for run in runs])
    if len({run.is_trial for run in runs}) > 1:
        differences = {key: values for key, values in differences.items() if not key.startswith(_SET_BY_SWEEP)}
    unranked = Comparison(runs, [], differences)
    if ranking := rank_answers(catalog, {run.name: run.overview for run in runs}):
        return _apply_ranking(unranked, ranking)
    return _rank_by_validation(catalog, unranked)


def _read_run(catalog: Catalog, name: str) -> ComparedRun:
    path = catalog.locate("run", name)
    overview = read_overview(RunDir(path), catalog.read_series(name))
    report_urls = catalog.link("evaluation", path, overview.evaluation.reports if overview.evaluation else ())
    origin = find_origin(catalog, path)
    if origin and origin.trial.best:
        step = origin.trial.best.step
        return ComparedRun(name, summarize_run(path, catalog.folder, step=step), overview, step, report_urls, True)
    exported_step = None if overview.state.name == "running" else find_exported_step(path)
    step = exported_step or overview.step
    return ComparedRun(name, catalog.summarize_run(name), overview, step, report_urls, origin is not None)


def _apply_ranking(comparison: Comparison, ranking: AnswerRanking) -> Comparison:
    runs = [
        replace(run, is_best=run.name == ranking.best, beaten_by=ranking.beaten_by[run.name])
        if run.name in ranking.beaten_by
        else replace(run, obstacle="its model hasn't been evaluated on the same rows")
        for run in comparison.runs
    ]
    return replace(comparison, runs=runs, ranked=list(ranking.beaten_by), tasks=ranking.tasks)


def _rank_by_validation(catalog: Catalog, comparison: Comparison) -> Comparison:
    found = {run.name: _read_score(catalog, run) for run in comparison.runs}
    obstacles = {name: score for name, score in found.items() if isinstance(score, str)}
    scores = {name: score for name, score in found.items() if isinstance(score, _Score)}
    groups = [[name for name in scores if scores[name].conditions == score.conditions] for score in scores.values()]
    group = max(groups, key=len, default=[])
    for name in scores.keys() - set(group):
        obstacles[name] = f"compared with {group[0]}, {_explain_difference(scores[name], scores[group[0]])}"
    ranked = group if len(group) > 1 else []
    metric = scores[ranked[0]].metric if ranked else ""
    choose = max if infer_metric_mode(f"eval/{metric}") == "max" else min
    best_value = choose((scores[name].value for name in ranked), default=None)
    best = {name for name in ranked if scores[name].value == best_value}
    runs = [replace(run, obstacle=obstacles.get(run.name, ""), is_best=run.name in best) for run in comparison.runs]
    return replace(comparison, runs=runs, ranked=ranked, metric=metric)


def _explain_difference(score: _Score, other: _Score) -> str:
    """A digest can't say why it differs, so this names the settings that could have changed it."""
    difference = next(key for key, value in score.conditions.items() if value != other.conditions[key])
    if difference != _OTHER_ROWS:
        return difference
    own, others = _describe_validation(score.config), _describe_validation(other.config)
    if causes := [cause for cause in own if own[cause] != others[cause]]:
        return f"it has a different {' and '.join(causes)}"
    return "it has a different validation set or scoring code, since a file changed between the runs"


def _describe_validation(config: TrainConfig) -> dict[str, object]:
    data = config.data
    return {
        "validation set": data.eval or (data.train, data.eval_ratio, data.split_seed),
        "system prompt": data.system,
        "chat template": (data.template, data.template_options),
        "length limit": data.max_seq_len,
        "base model's tokenizer": config.model.path,
    }


def _read_score(catalog: Catalog, run: ComparedRun) -> _Score | str:
    """Returns the score that the Runs page lists as a run's result, or why it can't be compared with any other."""
    if run.summary is None or run.overview.state.name not in ("done", "stopped"):
        return "it hasn't finished"
    evaluation = None if run.overview.is_evaluation_outdated else run.overview.evaluation
    if evaluation and any(shown.verdict == "may be guessing" for shown in evaluation.verdicts):
        return "it may be guessing, whatever its loss"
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
        _OTHER_ROWS: attempt.score_name,
        "it has a different reference model": starting_model if is_relative else None,
    }
    return _Score(metric, value, conditions, config)

"""Decides the outcome of `--fail-if worse`.

By default, a model passes unless it's significantly worse, which is weak evidence on few rows. So a pass states the
largest drop that remains possible, and a margin turns that into a non-inferiority test.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from types import MappingProxyType
from typing import Literal

from raylm.errors import ConfigError, join_names
from raylm.evaluation.comparison.report import TaskResult, Unused, covers_task, explain_verdicts, name_test
from raylm.evaluation.comparison.statistics import METRICS
from raylm.evaluation.comparison.table import format_metric
from raylm.evaluation.comparison.truncation import FAILED_REWARD
from raylm.evaluation.results import AFTER_RESULTS
from raylm.utils.formatting import format_count

_MAX_LEFT_OUT_PERCENT = 10


@dataclass(frozen=True, slots=True)
class Check:
    """Whether the new model is no worse than the old one, with the reasons if it didn't pass, or notes if it did."""

    outcome: Literal["passes", "fails", "cannot tell"]
    reasons: list[str]

    def __str__(self) -> str:
        return f"{self.outcome}: {'; '.join(self.reasons)}" if self.reasons else self.outcome


def check_margins(margins: Mapping[str, float], metrics: Collection[str]) -> None:
    """Raises ConfigError for a margin that would have no effect, given the metrics that are reported."""
    for name, margin in margins.items():
        if name not in metrics:
            remedy = f"Add it to metrics, or use one of: {join_names(sorted(metrics))}."
            raise ConfigError(f"margin.{name}", "isn't one of this evaluation's metrics.", remedy)
        if METRICS[name].is_share and margin >= 1:
            raise ConfigError(
                f"margin.{name}", "would allow any drop.", f"For {margin:g} points, use {margin / 100:g}."
            )


def check_results(
    results: Sequence[TaskResult], unused: Unused, margins: Mapping[str, float] = MappingProxyType({})
) -> Check:
    """Returns the outcome of `--fail-if worse`.

    Args:
        margins: Metric -> the largest acceptable drop, in its own units.
    """
    tested = _select_tests(results, margins)
    failures = []
    doubts = []
    for result in tested:
        margin = margins.get(result.metric)
        if margin is not None and result.max_drop is not None and result.max_drop <= margin:
            continue
        if result.verdict == "worse":
            failures.append(f"{result.task}: {result.metric} is worse")
        elif result.verdict == "cannot tell" and (margin is not None or not result.is_not_worse):
            doubts += explain_verdicts([result])
        elif margin is not None and result.max_drop is not None:
            doubts.append(f"{_describe_drop(result)}, which exceeds its margin. More rows would narrow this down")
        elif margin is not None and result.difference and not result.task.endswith(AFTER_RESULTS):
            doubts.append(f"{result.task}: {result.problem or f'too few rows for a margin on {result.metric}'}")
    if failures:
        return Check("fails", failures)
    doubts += _list_gaps(results, unused) if len(results[0].scores) > 1 else ["there is no model to compare with"]
    if doubts:
        return Check("cannot tell", list(dict.fromkeys(doubts)))
    return Check("passes", _qualify_pass(tested))


def _select_tests(results: Sequence[TaskResult], margins: Mapping[str, float]) -> list[TaskResult]:
    """Returns one result for each test, so that a margin on the loss also covers perplexity, and vice versa."""
    with_margin = [result for result in results if result.metric in margins]
    others = {name_test(result): result for result in reversed(results) if result.metric in METRICS}
    for result in with_margin:
        others.pop(name_test(result), None)
    return [*with_margin, *reversed(others.values())]


def _list_gaps(results: Sequence[TaskResult], unused: Unused) -> list[str]:
    """Returns the tasks whose left-out rows could hide a regression."""
    num_compared = {result.task: result.rows + result.trained for result in results if covers_task(result)}
    gaps = []
    for task, models in unused.items():
        old, new = (
            {row for rows in models.get(model, ()) if rows.kind != FAILED_REWARD for row in rows.ids}
            for model in results[0].scores
        )
        if old != new:
            gaps.append(f"{task}: only one model has a score for {format_count(len(old ^ new), 'row')}")
        elif 100 * len(old) > _MAX_LEFT_OUT_PERCENT * (len(old) + num_compared[task]):
            gaps.append(f"{task}: over {_MAX_LEFT_OUT_PERCENT}% of the rows have no score")
    return gaps


def _qualify_pass(results: Sequence[TaskResult]) -> list[str]:
    """Returns each metric's largest possible drop, and anything else that a pass doesn't rule out."""
    drops = sorted(
        (result for result in results if (result.max_drop or 0) > 0), key=lambda result: result.max_drop or 0
    )
    largest = {result.metric: _describe_drop(result) for result in drops}
    ties = {result.task: format_count(result.tied, "row") for result in results if result.tied}
    return [
        *(largest.values() or ["the 95% intervals rule out any drop"]),
        *(f"{task}: {rows} tied, because both answers were cut off" for task, rows in ties.items()),
        *explain_verdicts([result for result in results if result.verdict == "may be guessing"]),
    ]


def _describe_drop(result: TaskResult) -> str:
    drop = format_metric(result.metric, result.max_drop or 0).replace("%", " points")
    return f"{result.task}: {result.metric} could still be worse by up to {drop}"

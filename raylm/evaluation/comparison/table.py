"""Formats the results table and the notes below it."""

from collections.abc import Sequence

from raylm.errors import join_names
from raylm.evaluation.comparison.report import TaskResult, Unused, explain_verdicts
from raylm.evaluation.comparison.statistics import METRICS, Estimate
from raylm.evaluation.results import AFTER_RESULTS, name_dataset
from raylm.utils.formatting import align_columns, format_count

_TESTED_VERDICTS = ("better", "worse", "within noise")


def build_results_table(results: Sequence[TaskResult]) -> list[list[str]]:
    """Returns the cells of a table with a row for each task and metric. The first row has the headings."""
    names = list(results[0].scores)
    is_comparison = all(result.difference for result in results)
    if is_comparison and len(names) == 1:
        names.insert(0, "chance")
    last = ["difference", "95% interval", "verdict"] if is_comparison else ["95% interval", "chance"]
    rows = [["task", "metric", "rows", *names, *last]]
    for result in results:
        scores = [format_metric(result.metric, score.value) for score in result.scores.values()]
        if result.chance and len(scores) < len(names):
            scores.insert(0, format_metric(result.metric, result.chance))
        if result.difference:
            change = result.difference
            p_value = "p < 0.001" if change.p_value < 0.001 else f"p = {change.p_value:.2g}"
            last_cells = [
                format_metric(result.metric, change.value, sign="+"),
                _format_interval(result.metric, change, sign="+"),
                f"{result.verdict} ({p_value})" if result.verdict in _TESTED_VERDICTS else result.verdict,
            ]
        else:
            (score,) = result.scores.values()
            chance = "" if result.chance is None else format_metric(result.metric, result.chance)
            last_cells = [_format_interval(result.metric, score), chance]
        rows.append([result.task, result.metric, f"{result.rows:,}", *scores, *last_cells])
    return rows


def _format_interval(metric: str, estimate: Estimate, *, sign: str = "") -> str:
    return f"{format_metric(metric, estimate.low, sign=sign)} to {format_metric(metric, estimate.high, sign=sign)}"


def format_metric(metric: str, value: float, *, sign: str = "") -> str:
    """Formats a metric's value. Pass `sign="+"` to prefix positive values with a plus sign."""
    if metric in METRICS and METRICS[metric].is_share:
        return f"{value:{sign}.1%}"
    return f"{value:{sign},.0f}" if 1e3 <= abs(value) < 1e9 else f"{value:{sign}.4g}"


def format_results(results: Sequence[TaskResult], unused: Unused) -> str:
    """Formats the table for a terminal, with notes on incomplete and unused rows."""
    return "\n".join([*align_columns(build_results_table(results)), *format_notes(results, unused)])


def format_notes(results: Sequence[TaskResult], unused: Unused) -> list[str]:
    """Returns notes on incomplete rows, unused rows and missing verdicts."""
    lines = []
    for task, notes in {result.task: result.notes for result in results}.items():
        for model, counts in notes.items():
            listed_below = {rows.kind for rows in unused.get(task, {}).get(model, ())}
            if texts := [f"{count} {note}" for note, count in counts.items() if note not in listed_below]:
                lines.append(f"{task}, {model}: {join_names(texts)}")
    for task, models in unused.items():
        lines += [f"{task}, {model}: {rows}" for model, groups in models.items() for rows in groups]
    for task, count in {result.task: result.trained for result in results if result.trained}.items():
        lines.append(f"{task}: left out {format_count(count, 'row')} that one of the models was trained on")
    remarks = (f"{_name_subject(result.task)}: {remark}" for result in results for remark in result.remarks)
    return [*lines, *dict.fromkeys(remarks), *explain_verdicts(results)]


def _name_subject(task: str) -> str:
    """A dataset's tasks share their remarks, except for the one that has other turns."""
    return task if task.endswith(AFTER_RESULTS) else name_dataset(task)

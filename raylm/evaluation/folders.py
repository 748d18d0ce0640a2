"""Compares the results that evaluations have saved, without loading a model."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from raylm.evaluation.comparison.report import TaskResult, summarize_results
from raylm.evaluation.comparison.statistics import METRICS
from raylm.evaluation.overlap.duplicates import (
    DuplicatesByTask,
    collect_trained_ids,
    read_near_duplicates,
    withhold_verdicts,
)
from raylm.evaluation.results import Results, label_folders, read_results
from raylm.storage.paths import AnyPath


@dataclass(frozen=True, slots=True)
class FolderSummary:
    """One or two models' results. `folders` and `models` are keyed by their names, the new model last."""

    folders: Mapping[str, AnyPath]
    models: Mapping[str, Results]
    near_duplicates: DuplicatesByTask
    results: list[TaskResult]


def summarize_folders(
    paths: Sequence[AnyPath], tasks: Sequence[str], metrics: Sequence[str] = (), *, uses_near_duplicates: bool = True
) -> FolderSummary:
    """Returns the scores and verdicts for these tasks, or for all. Raises DataError if they can't be compared."""
    folders = label_folders(paths)
    models = {name: read_results(folder, tasks) for name, folder in folders.items()}
    near_duplicates = read_near_duplicates(folders, models) if uses_near_duplicates else {}
    results = summarize_results(models, metrics, collect_trained_ids(near_duplicates))
    return FolderSummary(folders, models, near_duplicates, withhold_verdicts(near_duplicates, results))


def scores_answers(metric: str) -> bool:
    """Returns whether a metric judges a model's answers or choices, which outrank its loss."""
    return metric not in METRICS or METRICS[metric].value != "nats"

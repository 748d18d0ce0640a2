"""Recomputes evaluation results without near duplicates of training rows, which can inflate a score.

These results are informational, because different questions about one document also look like near duplicates.

A run's near duplicates are stored next to its results, so `--compare` needs neither the run nor its data.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from raylm.config.evaluation import EvaluateConfig
from raylm.data.duplicates.search import DuplicateExample, NearDuplicates
from raylm.evaluation.comparison.report import TaskResult, covers_task, summarize_results
from raylm.evaluation.comparison.statistics import MIN_ROWS
from raylm.evaluation.overlap.training_rows import convert_questions, convert_rows, search_training_rows
from raylm.evaluation.questions.jobs import Job
from raylm.evaluation.results import Results, is_counted, name_dataset
from raylm.models.resolved import Ancestor
from raylm.storage.filesystem import format_path
from raylm.storage.paths import AnyPath, write_file
from raylm.stored.reader import Stored

DUPLICATES_FILE = "near-duplicates.json"
WITHOUT_DUPLICATES = " without near duplicates"
_TOO_FEW = "too few rows remain for a result without near duplicates"
_CORRECTED = (
    "a model was trained on mistakes from this file, or it holds saved mistakes, so its rows favor one model. "
    "Evaluate on other data"
)

DuplicatesByTask = dict[str, dict[str, NearDuplicates]]


@dataclass(frozen=True, slots=True)
class DuplicateReport:
    """The near duplicates in an evaluation, and its results without them.

    Attributes:
        rows: Task -> model or earlier stage -> the rows that nearly repeat one of its training rows.
        results: Results on the remaining rows, for tasks where either model has near duplicates.
        too_few: Task -> number of remaining rows, if too few for a result.
    """

    rows: DuplicatesByTask
    results: list[TaskResult]
    too_few: dict[str, int]

    @property
    def labeled_results(self) -> list[TaskResult]:
        """`results` with names that distinguish them from the results on all rows, whose notes they share."""
        return [replace(result, task=result.task + WITHOUT_DUPLICATES, notes={}, remarks=[]) for result in self.results]

    @property
    def examples(self) -> dict[str, list[DuplicateExample]]:
        """Task -> some of its near duplicates, if it has any."""
        return {
            task: examples
            for task, models in self.rows.items()
            if (examples := [example for duplicates in models.values() for example in duplicates.examples])
        }

    def format_notes(self) -> list[str]:
        """Returns a note for each dataset and run with near duplicates, and for each task with too few rows left."""
        too_few = [f"{task}: {_TOO_FEW} ({count})" for task, count in self.too_few.items()]
        return [*self._describe_searches(), *too_few]

    def format_summary(self) -> list[str]:
        """Returns at most two lines for a terminal: the search that found the most, and the first that couldn't run."""
        searches = self._describe_searches()
        found = [note for note, duplicates in searches.items() if duplicates.ids]
        found.sort(key=lambda note: len(searches[note].ids), reverse=True)
        unchecked = [note for note, duplicates in searches.items() if duplicates.problem]
        lines = [_show_first(notes) for notes in (found, unchecked) if notes]
        if found and self.too_few:
            lines[0] += f"; {_TOO_FEW} ({min(self.too_few.values())})"
        return lines

    def _describe_searches(self) -> dict[str, NearDuplicates]:
        """Returns note -> search, for those that found rows or couldn't run. A dataset's tasks share equal notes."""
        return {
            f"{name_dataset(task)}: {duplicates.describe(f'a training row of {model}')}": duplicates
            for task, models in self.rows.items()
            for model, duplicates in models.items()
            if duplicates.ids or duplicates.problem
        }


_Stored = dict[str, list[tuple[str, NearDuplicates]]]
"""Task -> the location and the result of each of the model's ancestors, its own run first."""
_DUPLICATES = Stored("near duplicates", _Stored)


def store_near_duplicates(
    config: EvaluateConfig, runs: Sequence[Ancestor], jobs: Sequence[Job], folder: AnyPath
) -> None:
    """Searches every stage's training data for each job's rows, unless the results in `folder` were already checked."""
    stored = _read_stored(folder)
    pending = {}
    for job in jobs:
        if job.name not in stored or any(found.problem for _, found in stored[job.name]):
            rows = job.source_rows
            pending[job.name] = convert_rows(rows, job.files, config.role_map) if rows else convert_questions(job.rows)
    if not pending:
        return
    searches = [(format_path(run.location), search_training_rows(run, pending, config.cluster_address)) for run in runs]
    for name in pending:
        stored[name] = [(location, found[name]) for location, found in searches]
    write_file(folder / DUPLICATES_FILE, _DUPLICATES.adapter.dump_json(stored))


def read_near_duplicates(folders: Mapping[str, AnyPath], models: Mapping[str, Results]) -> DuplicatesByTask:
    """Reads the near duplicates stored with each model's results, for use as `DuplicateReport.rows`.

    Both mappings are keyed by model name.
    """
    rows: DuplicatesByTask = {}
    for model, folder in folders.items():
        for task, entry in _read_stored(folder).items():
            if all(task in results for results in models.values()):
                for index, (location, duplicates) in enumerate(entry):
                    label = f"{location}, an earlier stage of {model}" if index else model
                    rows.setdefault(task, {})[label] = duplicates
    return rows


def collect_trained_ids(rows: DuplicatesByTask) -> dict[str, set[int]]:
    """Returns, for each task, the ids of the rows that either model was trained on."""
    return {task: {row for found in models.values() for row in found.exact_ids} for task, models in rows.items()}


def withhold_verdicts(rows: DuplicatesByTask, results: Sequence[TaskResult]) -> list[TaskResult]:
    """Returns the results, with `cannot tell` for the datasets with `NearDuplicates.has_corrections`."""
    corrected = {
        name_dataset(task) for task, models in rows.items() for found in models.values() if found.has_corrections
    }
    return [
        replace(result, verdict="cannot tell", problem=_CORRECTED, max_drop=None, is_not_worse=False)
        if result.difference and name_dataset(result.task) in corrected
        else result
        for result in results
    ]


def summarize_without_duplicates(
    rows: DuplicatesByTask, models: Mapping[str, Results], results: Sequence[TaskResult], metrics: Sequence[str]
) -> DuplicateReport:
    """Returns a report of the near duplicates, with the affected `results` recomputed without them."""
    num_compared = {result.task: result.rows for result in results if covers_task(result)}
    too_few = {}
    reduced_tasks = set()
    remaining: dict[str, Results] = {model: {} for model in models}
    for task, num_rows in num_compared.items():
        scored = [{line["id"] for line in lines[task] if is_counted(line)} for lines in models.values()]
        common = set.intersection(*scored)
        kept = common.difference(*(found.ids + found.exact_ids for found in rows.get(task, {}).values()))
        if len(kept) < min(num_rows, MIN_ROWS):
            too_few[task] = len(kept)
            continue
        if len(kept) < num_rows:
            reduced_tasks.add(task)
        for model, lines in models.items():  # all tasks, because p-values are corrected for their number
            remaining[model] = {**remaining[model], task: [line for line in lines[task] if line["id"] in kept]}
    reduced = withhold_verdicts(rows, summarize_results(remaining, metrics)) if reduced_tasks else []
    return DuplicateReport(rows, [result for result in reduced if result.task in reduced_tasks], too_few)


def _show_first(notes: Sequence[str]) -> str:
    return f"{notes[0]} ({len(notes) - 1} more in the report)" if notes[1:] else notes[0]


def _read_stored(folder: AnyPath) -> _Stored:
    try:
        return _DUPLICATES.read(folder / DUPLICATES_FILE)
    except (FileNotFoundError, ValueError):
        return {}

"""Checks whether evaluation rows appear in a run's training data.

Runs record their row positions (runs/row_log.py), so nothing is tokenized or split again. The text comes from the
run's kept rows (runs/kept_rows.py), or else from the data files, which must be unchanged.
"""

import logging
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from raylm.config.evaluation import PeriodicEvaluationConfig
from raylm.data.dataset import Use, open_dataset
from raylm.data.detection.resolve import SourceFile
from raylm.data.duplicates.search import DuplicateSearch, NearDuplicates, open_texts
from raylm.data.duplicates.texts import ComparedRow, RowText, join_user_messages, name_corrected_row, read_compared_row
from raylm.data.tokenization.source import TokenizerSource
from raylm.data.tokenization.table import make_row_keys
from raylm.errors import DataError, RaylmError, RunDirError, first_line
from raylm.evaluation.questions.harness import read_task
from raylm.evaluation.questions.tasks import Question, SourceRow, load_tasks, read_source_rows
from raylm.models.resolved import Ancestor
from raylm.runs.kept_rows import open_training_rows
from raylm.runs.row_log import Stage, list_row_files, list_stages, stream_trained_rows
from raylm.runs.run_dir import RunDir
from raylm.runs.storage import open_existing_run
from raylm.runs.untrusted import check_locations

logger = logging.getLogger(__name__)

_NAMES = "/names"


@dataclass(frozen=True, slots=True)
class EvaluatedRows:
    """The rows of a task or dataset.

    Attributes:
        has_template: Whether the rows are the questions of a declared task.
        names: For each row of a dataset, one that a training row equals if it corrects a mistake on that row.
    """

    rows: list[ComparedRow]
    has_template: bool = False
    names: Sequence[ComparedRow] = ()


def read_task_rows(config: PeriodicEvaluationConfig) -> dict[str, list[ComparedRow] | RaylmError]:
    """Returns all questions for each of a training run's tasks, ignoring `max_rows`, or the error from reading them.

    Raises:
        RaylmError: The task is unknown.
    """
    rows: dict[str, list[ComparedRow] | RaylmError] = {}
    for name, task in load_tasks(config.tasks, folder=config.task_data).items():
        try:
            _, _, questions = read_task(name, task, config.task_data, None)
        except RaylmError as error:
            rows[name] = error
        else:
            rows[name] = convert_questions(questions).rows
    return rows


def convert_questions(questions: Sequence[Question]) -> EvaluatedRows:
    """Returns the questions of a task as rows that can be searched for."""
    rows = []
    for question in questions:
        prompt = question.prompts[0]
        text = prompt if isinstance(prompt, str) else join_user_messages(prompt)
        answer = question.choices[question.expected]
        rows.append(ComparedRow(question.id, f"question {question.id}", RowText(text, answer)))
    return EvaluatedRows(rows, has_template=True)


def convert_rows(rows: Sequence[SourceRow], files: Sequence[SourceFile], role_map: Mapping[str, str]) -> EvaluatedRows:
    """Converts the rows read from `files` for comparison with training data, skipping malformed rows."""
    converted = []
    names = []
    for row in rows:
        if compared := read_compared_row(row.number, row.raw, files[row.file], role_map):
            converted.append(compared)
            names.append(replace(compared, text=RowText(name_corrected_row(row.raw, compared.text))))
    return EvaluatedRows(converted, names=names)


def search_training_rows(
    ancestor: Ancestor, tasks: Mapping[str, EvaluatedRows], address: str | None
) -> dict[str, NearDuplicates]:
    """Returns each task's near duplicates of the run's training rows, or why they couldn't be checked.

    Args:
        address: The Ray cluster, used only for large datasets.
    """
    if ancestor.is_gone:
        return dict.fromkeys(tasks, NearDuplicates(problem="its run was deleted, moved or overwritten."))
    try:
        with open_existing_run(ancestor.location) as run:
            return _search_run(run, tasks, address)
    except RaylmError as error:
        return dict.fromkeys(tasks, NearDuplicates.from_error(error))
    except Exception as error:  # the scores are already computed, so no failure here may cost their verdict
        logger.warning("The search for near duplicates failed: %r", error)
        return dict.fromkeys(tasks, NearDuplicates(problem=f"{first_line(error)}."))


def _search_run(run: RunDir, tasks: Mapping[str, EvaluatedRows], address: str | None) -> dict[str, NearDuplicates]:
    stages = _list_complete_stages(run)
    config = run.read_settings()
    check_locations(run.store, config.model, config.data.train)
    model = TokenizerSource(config.model.path, config.model.path, config.model.revision)
    trained = open_training_rows(run, config, model, "the run's data.train")
    with open_texts(trained.dataset, address=address, kept=trained.kept) as texts:
        digests = [trained.digests.get(index) or texts.digest_source(index) for index in range(len(config.data.train))]
        _check_unchanged(run, stages, digests, num_files=len(trained.dataset.files))
        logger.info("%s: searching its training rows for near duplicates", run.store)
        # The records of online training name rollouts, so all its prompts count, except the held-out ones.
        if not config.objective.is_online:
            chunks = (records["row"] for records in stream_trained_rows(run))
            texts.restrict(make_row_keys(rows["file"], rows["index"]) for rows in chunks)
            if not texts.pieces:
                raise RunDirError(str(run.store), "has no record of its rows.")
        elif config.data.eval_ratio:
            sources = run.read_evaluation_settings().data.eval
            check_locations(run.store, sources)
            held_out = open_dataset(sources, Use.TASK, "the run's held-out rows").files
            texts.exclude(convert_rows(read_source_rows(held_out, None), held_out, config.data.role_map).rows)
        search = DuplicateSearch(texts, [task.rows for task in tasks.values() if task.has_template])
        names = {name + _NAMES: task.names for name, task in tasks.items()}
        found = search.find({name: task.rows for name, task in tasks.items()} | names)
    corrected = {name for name in tasks if found[name + _NAMES].exact_ids}
    corrected |= {name for name, task in tasks.items() if any(row.text.corrects for row in task.rows)}
    return {name: replace(found[name], has_corrections=name in corrected) for name in tasks}


def _list_complete_stages(run: RunDir) -> list[Stage]:
    """Raises RunDirError unless the run has records of all its steps."""
    stages = list_stages(run)
    if not stages or stages[0].first_step:
        raise RunDirError(str(run.store), "has no record of the rows used in its first steps.")
    return stages


def _check_unchanged(run: RunDir, stages: Sequence[Stage], digests: Sequence[str], *, num_files: int) -> None:
    """Raises DataError unless the data have the content that they had in all steps."""
    for stage in stages:
        for dataset, digest in zip(stage.attempt.datasets, digests, strict=False):
            if not dataset.digest or not digest.startswith(dataset.digest):
                raise DataError(dataset.path, "has changed since the run.")
    if len(list_row_files(run)) != num_files:
        raise DataError("data.train", "had different files during the run.")

"""Writes the evaluation report as report.html, and as report.json for the web UI."""

import logging
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from types import MappingProxyType

from raylm.config.evaluation import EvaluateConfig
from raylm.data.duplicates.search import DuplicateExample
from raylm.errors import DataError
from raylm.evaluation.comparison.report import TaskResult, build_results_table, find_unused, format_metric, format_notes
from raylm.evaluation.overlap.duplicates import WITHOUT_DUPLICATES, DuplicateReport
from raylm.evaluation.results import Results, name_folder
from raylm.models.resolved import ResolvedModel
from raylm.reports.answers import TaskAnswers
from raylm.reports.pages.render import render, write_report
from raylm.reports.run_evaluation import RunEvaluation, ShownVerdict
from raylm.reports.run_report import update_run_report
from raylm.runs.events import read_start_time
from raylm.runs.outputs import stage_output
from raylm.runs.run_dir import HELD_OUT_FILE
from raylm.storage.files import write_atomically
from raylm.storage.paths import AnyPath, parse_path, to_location
from raylm.stored.reader import Stored

logger = logging.getLogger(__name__)

REPORT_DATA_FILE = "report.json"
TEMPLATE = "evaluation/display/report.html.jinja"
_MAX_RUN_ANSWERS = 10


@dataclass(frozen=True, slots=True)
class EvaluationReport:
    """Everything the report shows.

    Attributes:
        models: Their names, the new model last.
        table: See `build_results_table`.
        verdicts: One for each row of the table below the headings.
        answers: Task -> its worst answers, and its accuracy by label or JSON field.
        near_duplicates: Task -> some of its rows that nearly repeat a training row.
    """

    models: list[str]
    table: list[list[str]]
    verdicts: list[str]
    notes: list[str]
    answers: dict[str, TaskAnswers]
    near_duplicates: dict[str, list[DuplicateExample]] = field(default_factory=dict)


_REPORT = Stored("evaluation report", EvaluationReport)


def write_evaluation_report(
    output: AnyPath,
    results: Sequence[TaskResult],
    models: Mapping[str, Results],
    answers: dict[str, TaskAnswers],
    duplicates: DuplicateReport,
) -> AnyPath:
    """Writes report.json and report.html to their own folder in `output`, and returns the HTML file's path."""
    results = [*results, *duplicates.labeled_results]
    report = EvaluationReport(
        models=list(models),
        table=build_results_table(results),
        verdicts=[result.verdict for result in results],
        notes=[*format_notes(results, find_unused(models)), *duplicates.format_notes()],
        answers=answers,
        near_duplicates=duplicates.examples,
    )
    folder = output / name_folder(f"report-{'-vs-'.join(reversed(report.models))}", report)
    with stage_output(folder, may_exist=True) as staged:
        staged.mkdir(exist_ok=True)
        write_atomically(staged / REPORT_DATA_FILE, _REPORT.adapter.dump_json(report))
        page = write_report(staged, f"Evaluation of {report.models[-1]}", render(TEMPLATE, report=report))
    return folder / page.name


def read_evaluation_report(folder: Path) -> EvaluationReport:
    """Reads the evaluation report in a folder. Raises DataError if it's missing, unreadable or invalid."""
    try:
        return _REPORT.read(folder / REPORT_DATA_FILE)
    except (OSError, ValueError):
        raise DataError(str(folder), "has no `raylm evaluate` report.", "Run the evaluation again.") from None


def add_evaluation_to_run(
    explicit: EvaluateConfig,
    model: ResolvedModel,
    results: Sequence[TaskResult],
    answers: Mapping[str, TaskAnswers],
    report: AnyPath,
    files: Sequence[str] = (),
    sources: Mapping[str, str] = MappingProxyType({}),
) -> None:
    """Saves the verdicts and each task's first answers in the run, if they compare it with its base model.

    A bucket or another user's folder only gets the verdicts on the run's own validation set. A stranger's run could
    name any of the user's files, so rows only go to a bucket if the evaluated files are its held-out rows. A
    read-only or damaged run only warns.

    Args:
        sources: Task -> `Job.source`.
    """
    if not (model.run and model.step and _is_before_and_after(explicit, model)):
        return
    run = parse_path(model.run)
    has_users_rows = bool(explicit.data or explicit.tasks or explicit.suite)
    first_answers = {task: replace(shown, rows=shown.rows[:_MAX_RUN_ANSWERS]) for task, shown in answers.items()}
    has_the_rows = not isinstance(run, Path) and list(files) == [to_location(run / HELD_OUT_FILE)]
    link = ""
    if isinstance(run, Path) and isinstance(report, Path):
        link = os.path.relpath(report.resolve().parent, run)
    try:
        is_own_folder = isinstance(run, Path) and run.stat().st_uid == os.geteuid()
        evaluation = RunEvaluation(
            step=model.step,
            verdicts=_list_verdicts(results, sources),
            answers=first_answers if is_own_folder or has_the_rows else {},
            report=link,
        )
        is_overwritten = read_start_time(run) != model.ancestors[0].started
        if (is_own_folder or not has_users_rows) and not is_overwritten:
            update_run_report(run, evaluation)
    except Exception as error:  # the run's report is optional, so not even a bug in it may cost the verdict
        logger.warning("The results couldn't be added to the run's own report: %s", error)


def _list_verdicts(results: Sequence[TaskResult], sources: Mapping[str, str]) -> list[ShownVerdict]:
    tasks_with_loss = {result.task for result in results if result.metric == "loss"}
    verdicts = []
    for result in results:
        if result.verdict and (result.metric != "perplexity" or result.task not in tasks_with_loss):
            change = " → ".join(format_metric(result.metric, score.value) for score in result.scores.values())
            source = sources.get(result.task.removesuffix(WITHOUT_DUPLICATES), "")
            verdicts.append(ShownVerdict(result.task, result.metric, result.rows, change, result.verdict, source))
    return verdicts


def _is_before_and_after(explicit: EvaluateConfig, model: ResolvedModel) -> bool:
    is_copy = model.weights is not None and parse_path(model.weights).name != "export"  # such as a quantized one
    return explicit.against == "auto" and not (is_copy or explicit.adapter)

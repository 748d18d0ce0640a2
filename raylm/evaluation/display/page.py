"""Writes the evaluation report as report.html, and as report.json for the web UI."""

import logging
import os
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from raylm.config.evaluation import EvaluateConfig
from raylm.data.duplicates.search import DuplicateExample
from raylm.errors import DataError
from raylm.evaluation.comparison.report import TaskResult, find_unused
from raylm.evaluation.comparison.table import build_results_table, format_metric, format_notes
from raylm.evaluation.overlap.duplicates import WITHOUT_DUPLICATES, DuplicateReport
from raylm.evaluation.questions.jobs import Job
from raylm.evaluation.results import Results, name_dataset, name_folder
from raylm.models.resolved import ResolvedModel
from raylm.reports.answers import TaskAnswers
from raylm.reports.pages.render import link_reports, render, write_report
from raylm.reports.run_evaluation import DatasetEvaluation, RunEvaluation, ShownVerdict
from raylm.reports.run_report import update_run_report
from raylm.runs.events import read_start_time
from raylm.runs.outputs import stage_output
from raylm.runs.run_dir import HELD_OUT_FILE
from raylm.storage.files import write_atomically
from raylm.storage.paths import AnyPath, parse_path, relate_paths, to_location
from raylm.storage.urls import hide_folders
from raylm.stored.reader import Stored

logger = logging.getLogger(__name__)

REPORT_DATA_FILE = "report.json"
TEMPLATE = "evaluation/display/report.html.jinja"
_MAX_RUN_ANSWERS = 10


@dataclass(frozen=True, slots=True)
class EvaluatedExport:
    """Which model a run directory held: the run's `read_start_time`, and the step."""

    started: float
    step: int | None


@dataclass(frozen=True, slots=True)
class EvaluationReport:
    """Everything the report shows.

    Attributes:
        models: Their names, the new model last.
        table: See `build_results_table`.
        verdicts: One for each row of the table below the headings.
        answers: Task -> its worst answers, and its accuracy by label or JSON field.
        near_duplicates: Task -> some of its rows that nearly repeat a training row.
        files: Dataset or task -> where its rows came from, if that's known.
        time: When it was last written, in seconds since the epoch, if that's known.
        runs: Model -> its run directory, relative to the report. Omitted if either is in a bucket.
        exports: Model -> what its run directory held then. Earlier releases didn't record that.
    """

    models: list[str]
    table: list[list[str]]
    verdicts: list[str]
    notes: list[str]
    answers: dict[str, TaskAnswers]
    near_duplicates: dict[str, list[DuplicateExample]] = field(default_factory=dict)
    files: dict[str, str] = field(default_factory=dict)
    time: float | None = None
    runs: dict[str, str] = field(default_factory=dict)
    exports: dict[str, EvaluatedExport] = field(default_factory=dict)

    @property
    def duplicates_by_dataset(self) -> dict[str, list[DuplicateExample]]:
        """`near_duplicates` without repeats, since a dataset's loss and answers come from the same rows."""
        datasets: dict[str, list[DuplicateExample]] = {}
        for task, examples in self.near_duplicates.items():
            known = datasets.setdefault(name_dataset(task), [])
            known += [example for example in examples if example not in known]
        return datasets


_REPORT = Stored("evaluation report", EvaluationReport)


def write_evaluation_report(
    output: AnyPath,
    results: Sequence[TaskResult],
    models: Mapping[str, Results],
    answers: dict[str, TaskAnswers],
    duplicates: DuplicateReport,
    locations: Mapping[str, str],
    runs: Mapping[str, ResolvedModel],
) -> AnyPath:
    """Writes report.json and report.html to their own folder in `output`, and returns the HTML file's path.

    Args:
        locations: Task -> `Job.location`. A bucket doesn't get their absolute paths.
        runs: The models that a run directory holds, by name.
    """
    results = [*results, *duplicates.labeled_results]
    report = EvaluationReport(
        models=list(models),
        table=build_results_table(results),
        verdicts=[result.verdict for result in results],
        notes=[*format_notes(results, find_unused(models)), *duplicates.format_notes()],
        answers=answers,
        near_duplicates=duplicates.examples,
        files={name_dataset(task): location for task, location in locations.items() if location},
    )
    folder = output / name_folder(f"report-{'-vs-'.join(reversed(report.models))}", report)
    files = report.files if isinstance(output, Path) else hide_folders(report.files)
    links = {name: link for name, model in runs.items() if (link := relate_paths(parse_path(str(model.run)), folder))}
    exports = {
        name: EvaluatedExport(run.started, model.step) for name, model in runs.items() for run in model.ancestors[:1]
    }
    # Only after naming the folder, which a repeat must find again.
    report = replace(report, files=files, time=time.time(), runs=links, exports=exports)
    with stage_output(folder, may_exist=True) as staged:
        staged.mkdir(exist_ok=True)
        write_atomically(staged / REPORT_DATA_FILE, _REPORT.adapter.dump_json(report))
        body = render(TEMPLATE, report=report, run_urls=link_reports(links.values()), changes={})
        page = write_report(staged, f"Evaluation of {report.models[-1]}", body)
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
    jobs: Sequence[Job],
    results: Sequence[TaskResult],
    answers: Mapping[str, TaskAnswers],
    report: AnyPath,
    files: Sequence[str] = (),
    folder: AnyPath | None = None,
) -> None:
    """Saves each dataset's verdicts and first answers in the run, if they compare it with its base model.

    A bucket or another user's folder only gets the verdicts on the run's own validation set. A stranger's run could
    name any of the user's files, so rows and file names only go to a bucket if the evaluated files are its held-out
    rows. A read-only or damaged run only warns.

    Args:
        folder: Has the model's result for each row.
    """
    if not (model.run and model.step and _is_before_and_after(explicit, model)):
        return
    run = parse_path(model.run)
    has_users_rows = bool(explicit.data or explicit.tasks or explicit.suite)
    has_the_rows = not isinstance(run, Path) and list(files) == [to_location(run / HELD_OUT_FILE)]
    link = relate_paths(report.parent, run)
    try:
        is_own_folder = isinstance(run, Path) and run.stat().st_uid == os.geteuid()
        names = dict.fromkeys(name_dataset(job.name) for job in jobs)
        datasets = [_collect_dataset(name, jobs, results, answers, link) for name in names]
        if folder:
            datasets = [replace(dataset, results=relate_paths(folder, run)) for dataset in datasets]
        if not (is_own_folder or has_the_rows):
            datasets = [replace(dataset, file="", answers={}) for dataset in datasets]
        is_overwritten = read_start_time(run) != model.ancestors[0].started
        if (is_own_folder or not has_users_rows) and not is_overwritten:
            update_run_report(run, RunEvaluation(step=model.step, datasets=datasets))
    except Exception as error:  # the run's report is optional, so not even a bug in it may cost the verdict
        logger.warning("The results couldn't be added to the run's own report: %s", error)


def _collect_dataset(
    name: str, jobs: Sequence[Job], results: Sequence[TaskResult], answers: Mapping[str, TaskAnswers], link: str
) -> DatasetEvaluation:
    """Returns a dataset's part of an evaluation. Its tasks stay together, since one can withhold another's `better`."""
    own_jobs = [job for job in jobs if name_dataset(job.name) == name]
    tasks = {job.name for job in own_jobs}
    return DatasetEvaluation(
        name=name,
        source=" ".join(sorted({job.source for job in own_jobs})),
        file=own_jobs[0].location,
        time=time.time(),
        verdicts=_list_verdicts([each for each in results if each.task.removesuffix(WITHOUT_DUPLICATES) in tasks]),
        answers={task: _select_worst(shown) for task, shown in answers.items() if task in tasks},
        report=link,
        version=own_jobs[0].version,
    )


def _select_worst(answers: TaskAnswers) -> TaskAnswers:
    """Keeps the first answers, but no right ones after a mistake."""
    num_doubtful = (answers.num_wrong or 0) + answers.num_unknown
    return replace(answers, rows=answers.rows[: num_doubtful or None][:_MAX_RUN_ANSWERS])


def _list_verdicts(results: Sequence[TaskResult]) -> list[ShownVerdict]:
    tasks_with_loss = {result.task for result in results if result.metric == "loss"}
    verdicts = []
    for result in results:
        if result.verdict and (result.metric != "perplexity" or result.task not in tasks_with_loss):
            change = " → ".join(format_metric(result.metric, score.value) for score in result.scores.values())
            verdicts.append(ShownVerdict(result.task, result.metric, result.rows, change, result.verdict))
    return sorted(verdicts, key=lambda shown: shown.urgency, reverse=True)


def _is_before_and_after(explicit: EvaluateConfig, model: ResolvedModel) -> bool:
    return explicit.against == "auto" and not (model.is_copy or explicit.adapter)

"""`raylm evaluate`: scores one or two models on tasks and datasets, and compares them.

Each model's results and each report get a folder that's named after its content, so nothing is ever replaced.
"""

import logging
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from types import MappingProxyType
from typing import TYPE_CHECKING

from raylm.cluster.connection import connect_when_needed
from raylm.config.evaluation import ComparisonConfig, EvaluateConfig
from raylm.data.dataset import Use, open_dataset
from raylm.errors import ConfigError, EngineStartError
from raylm.evaluation.comparison.gate import Check, check_margins, check_results
from raylm.evaluation.comparison.report import TaskResult, Unused, find_unused
from raylm.evaluation.comparison.statistics import METRICS, check_metrics
from raylm.evaluation.comparison.table import format_results
from raylm.evaluation.comparison.verdicts import Verdict
from raylm.evaluation.corrections import MistakesFile, check_mistakes, write_mistakes
from raylm.evaluation.display.mistakes import collect_answers, format_answers
from raylm.evaluation.display.page import add_evaluation_to_run, write_evaluation_report
from raylm.evaluation.display.tracking import track_evaluation
from raylm.evaluation.folders import summarize_folders
from raylm.evaluation.measuring.cache import open_cache
from raylm.evaluation.measuring.call_parsers import check_call_parsers
from raylm.evaluation.measuring.candidates import (
    Candidate,
    can_compute_loss,
    inspect_model,
    limit_answers,
    locate_models,
    move_to_transformers,
    plan_candidates,
    share_prompts,
)
from raylm.evaluation.measuring.generative import check_patterns
from raylm.evaluation.measuring.judge import Judge
from raylm.evaluation.measuring.measure import measure_models
from raylm.evaluation.overlap.duplicates import (
    DuplicateReport,
    collect_trained_ids,
    store_near_duplicates,
    summarize_without_duplicates,
)
from raylm.evaluation.questions.jobs import Job, add_digests, check_jobs, read_dataset_jobs, read_task_jobs
from raylm.evaluation.questions.tasks import load_tasks
from raylm.evaluation.results import Results, name_folder, read_results, write_results
from raylm.evaluation.settings import add_exported_system, add_run_defaults, choose_output, mark_choosing_rows
from raylm.inference.backends.client import strip_url_secrets
from raylm.inference.launch import count_local_cpus
from raylm.models.resolved import ResolvedModel
from raylm.reports.answers import TaskAnswers
from raylm.runs.outputs import stage_output
from raylm.runs.resolve import resolve_models
from raylm.storage.filesystem import as_data_error, format_path
from raylm.storage.paths import AnyPath, parse_path, to_location
from raylm.utils.display import ReadableResult, shorten_paths
from raylm.utils.formatting import escape_controls

if TYPE_CHECKING:
    import pandas as pd

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class EvaluationResult(ReadableResult):
    """Result of `raylm evaluate`.

    Attributes:
        results: One for each task and metric.
        folders: Model -> folder with a file for each task.
        report: Path or URI of the HTML report.
        answers: Task -> its 100 worst answers, its number of mistakes, and a `breakdown` by label, field or argument.
        unused: Task -> model -> rows without a result.
        check: Whether the new model is not worse, as for `--fail-if worse`.
        near_duplicates: The rows that nearly repeat a training row of a run, and the results without them.
        mistakes: The `path` and `num_rows` of the file that the `mistakes` setting asks for.

    Example:
        result = raylm.evaluate({"model": "runs/mine", "data": "heldout.jsonl"})
        print(result.rows_dataframe.nlargest(5, "nats"))
    """

    results: list[TaskResult]
    folders: dict[str, str]
    report: str
    answers: dict[str, TaskAnswers]
    unused: Unused
    check: Check
    near_duplicates: DuplicateReport
    mistakes: MistakesFile | None = None

    @property
    def verdict(self) -> Verdict:
        """The verdict across all results: `worse` if any is, beyond its margin; else `cannot tell` if anything could
        be; else the first that any has of `may be guessing`, `better`, `worse`, `cannot tell` and `within noise`."""
        if self.check.outcome != "passes":
            return "worse" if self.check.outcome == "fails" else "cannot tell"
        verdicts = {result.verdict for result in self.results}
        order: tuple[Verdict, ...] = ("may be guessing", "better", "worse", "cannot tell", "within noise")
        verdict: Verdict = next((each for each in order if each in verdicts), "cannot tell")
        return "cannot tell" if verdict == "better" and any(result.tied for result in self.results) else verdict

    @property
    def rows_dataframe(self) -> "pd.DataFrame":
        """Per-example results for every model and task, read from `folders`. The columns are `model`, `task`, `id` and
        result fields such as `correct`, `nats`, `reward` or `error`."""
        import pandas as pd

        tasks = list(dict.fromkeys(result.task for result in self.results))
        rows = []
        for model, folder in self.folders.items():
            for task, lines in read_results(parse_path(folder), tasks).items():
                rows += [{"model": model, "task": task, **line} for line in lines]
        return pd.DataFrame(rows)

    def __str__(self) -> str:
        table = format_results([*self.results, *self.near_duplicates.labeled_results], self.unused)
        notes = [shorten_paths(note) for note in self.near_duplicates.format_summary()]
        paths = [f"results: {' '.join(self.folders.values())}", f"report: {self.report}"]
        if self.mistakes:
            paths.append(str(self.mistakes))
        return escape_controls("\n".join([table, *notes, *format_answers(self.answers), *map(shorten_paths, paths)]))


def run_evaluation(explicit: EvaluateConfig) -> EvaluationResult:
    """Scores the models and compares them. Raises RaylmError, before loading a model where possible."""
    # Resolve the models, and take what the user left out from the new model's run.
    plans = locate_models(explicit)
    if explicit.judge and len(plans) < 2:
        raise ConfigError("judge", "needs a model to compare with.", "Add --against MODEL.")
    names = [str(plan.model or strip_url_secrets(plan.config.model)) for plan in reversed(plans)]
    logger.info("preparing to evaluate %s", " against ".join(names))
    config = add_run_defaults(resolve_models(explicit), plans[-1])
    output = choose_output(config, explicit, plans[-1].model)

    # Read all rows. A dataset's prompts depend on the new model's chat template and system prompt.
    jobs = read_task_jobs(config)
    has_loss = can_compute_loss(config, plans)
    is_scored = (config.scores_rows and has_loss) or not all(job.is_generative for job in jobs)
    candidates = [inspect_model(config, plan, is_scored=is_scored) for plan in plans]
    tokenizer_folders = [candidate.tokenizer_folder for candidate in candidates]
    config = add_exported_system(config, tokenizer_folders[-1])
    new_config = plans[-1].config
    record = plans[-1].record
    keeps_text_bare = record.has_rewards and not record.wants_chat  # backends still add the system prompt to chats
    system = explicit.system if keeps_text_bare else config.system
    pinned = config.replace({"revision": new_config.revision, "system": system})
    weights = None if config.is_server else new_config.model
    jobs += read_dataset_jobs(pinned, tokenizer_folders[-1], weights, has_loss=has_loss)
    check_jobs(config, jobs)
    if config.mistakes:
        check_mistakes(config.mistakes, jobs)
    jobs = [add_digests(config, job, tokenizer_folders) for job in jobs]

    # Choose the answers' length and the backend, and check every model before any of them loads.
    candidates = share_prompts(config, explicit, candidates, jobs)
    jobs = check_call_parsers(config, candidates, jobs)
    jobs = [limit_answers(config, job, candidates) for job in jobs]
    candidates = plan_candidates(config, explicit, candidates, jobs)
    judge = Judge(config, jobs) if config.judge else None
    with as_data_error(config.output, "written"):
        output.mkdir(parents=True, exist_ok=True)

    # Compute what isn't cached, one model at a time.
    num_cpus = max(count_local_cpus(config), count_local_cpus(config.judge or config))
    with open_cache(explicit) as cache, connect_when_needed(config.cluster_address, num_cpus=num_cpus):
        try:
            results = measure_models(config, candidates, jobs, cache)
        except EngineStartError as error:
            candidates = move_to_transformers(candidates, error)
            results = measure_models(config, candidates, jobs, cache)
        if judge:
            judge.add_wins(results[0], results[1], cache)
        results[-1] = mark_choosing_rows(config, plans[-1].model, results[-1])
        scored = zip(candidates, results, strict=True)
        folders = [_save_results(config, output, model, jobs, rows) for model, rows in scored]

    check_patterns(jobs, results, format_path(str(folders[-1])))
    tasks = {job.name: job.location for job in jobs}
    settings = ComparisonConfig(metrics=config.metrics, margin=config.margin)
    sources = [plan.model for plan in plans]
    uses_duplicates = config.find_near_duplicates
    comparison = compare_folders(folders, settings, tasks, sources=sources, uses_near_duplicates=uses_duplicates)
    if new_model := plans[-1].model:
        shown = [*comparison.results, *comparison.near_duplicates.labeled_results]
        files = [source.path for source in config.data]
        report = parse_path(comparison.report)
        add_evaluation_to_run(explicit, new_model, jobs, shown, comparison.answers, report, files, folders[-1])
        if not explicit.adapter:
            track_evaluation(new_model, shown, comparison.verdict)
    return replace(comparison, mistakes=write_mistakes(config, jobs, results[-1])) if config.mistakes else comparison


def check_evaluation(config: EvaluateConfig) -> None:
    """Raises RaylmError for an unknown task, or a missing file or model. Reads no rows."""
    load_tasks(config.tasks, config.suite, config.task_data)
    for source in config.data:
        open_dataset([source], Use.TASK, "the data setting")
    locate_models(config)


def compare_folders(
    paths: Sequence[AnyPath],
    config: ComparisonConfig,
    tasks: Mapping[str, str] = MappingProxyType({}),
    *,
    sources: Sequence[ResolvedModel | None] = (),
    uses_near_duplicates: bool = True,
) -> EvaluationResult:
    """Compares results without loading a model, and writes the report next to the last folder.

    Args:
        paths: Each model's results folder, the new model last.
        tasks: Each task to compare -> its `Job.location`. By default, all tasks in the folders are compared.
        sources: Each folder's model, if it's known, so that the report can link to its run.
        uses_near_duplicates: Whether to use the near duplicates stored in the folders.

    Raises:
        RaylmError: The results can't be read or compared, or they lack one of the metrics.
    """
    metrics = config.metrics
    summary = summarize_folders(paths, list(tasks), metrics, uses_near_duplicates=uses_near_duplicates)
    models = summary.models
    results = summary.results
    reported = {result.metric for result in results} & METRICS.keys()
    check_metrics(metrics, reported)
    check_margins(config.margin, reported)
    duplicates = summarize_without_duplicates(summary.near_duplicates, models, results, metrics)
    answers = collect_answers(models, results, collect_trained_ids(summary.near_duplicates))
    known_runs = {name: model for name, model in zip(models, sources, strict=False) if model and model.run}
    report = write_evaluation_report(paths[-1].parent, results, models, answers, duplicates, tasks, known_runs)
    locations = {name: to_location(folder) for name, folder in summary.folders.items()}
    unused = find_unused(models)
    check = check_results(results, unused, config.margin)
    return EvaluationResult(results, locations, to_location(report), answers, unused, check, duplicates)


def _save_results(
    config: EvaluateConfig, output: AnyPath, candidate: Candidate, jobs: Sequence[Job], results: Results
) -> AnyPath:
    """Writes a model's results and the rows that nearly repeat its training rows. Returns their folder."""
    ancestors = candidate.plan.model.ancestors if candidate.plan.model else ()
    folder = output / name_folder(candidate.name, results, [run.started for run in ancestors])
    with stage_output(folder, may_exist=True) as staged:
        write_results(staged, results)
    if config.find_near_duplicates and ancestors:
        store_near_duplicates(config, ancestors, jobs, folder)
    return folder

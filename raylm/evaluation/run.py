"""`raylm evaluate`: scores one or two models on tasks and datasets, and compares them.

Each model has a folder with a JSON Lines file for each task. Every batch is logged when it is scored
(inference/result_log.py), so the same command resumes after a crash, and reuses results that are still valid.
"""

import hashlib
import itertools
import logging
import re
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from raylm.cluster.connection import connect_to_ray, count_usable_gpus, is_local, uses_local_ray
from raylm.cluster.placement import list_nodes, plan_replica_gpus, sum_resource
from raylm.config.base import BaseConfig
from raylm.config.evaluation import EvaluateConfig, TaskConfig
from raylm.config.placement import ACTOR_PLACEMENT_KEYS
from raylm.data.sources.resolve import list_files
from raylm.engines.vllm_engine import check_cpu_kernels, load_rope_overrides
from raylm.errors import ConfigError, DataError, ModelError, RaylmError, RunDirError
from raylm.evaluation.api_client import is_server_url, strip_url_secrets
from raylm.evaluation.duplicates import (
    DuplicateReport,
    collect_trained_ids,
    read_near_duplicates,
    store_near_duplicates,
    summarize_without_duplicates,
)
from raylm.evaluation.generative import (
    REWARD_ERRORS,
    check_server_supports_task,
    run_generative_task,
)
from raylm.evaluation.jobs import Job, check_jobs, digest_rows, read_dataset_jobs, read_task_jobs
from raylm.evaluation.local_scorer import LocalScorer, make_model_config
from raylm.evaluation.page import write_evaluation_report
from raylm.evaluation.report import (
    TaskResult,
    Unused,
    check_results,
    collect_answers,
    find_unused,
    format_answers,
    format_results,
    read_results,
    summarize_results,
)
from raylm.evaluation.served_model import add_model_name, check_server_settings
from raylm.evaluation.server_scorer import ServedModel, ServerScorer, locate_served_model
from raylm.evaluation.settings import (
    add_default_data,
    add_run_columns,
    locate_model_files,
    prefer_own_template,
    share_system_prompt,
    share_template_variables,
)
from raylm.evaluation.tasks import load_tasks
from raylm.evaluation.training_rows import convert_questions, convert_rows
from raylm.evaluation.verdicts import Check, Verdict
from raylm.inference.fingerprint import fingerprint_inference
from raylm.inference.progress import ProgressLogger
from raylm.inference.result_log import Line, ResultLog
from raylm.models.files.folder import (
    has_score_head,
    is_embedding_model,
    read_config_json,
    resolve_model_folder,
)
from raylm.models.resolved import ResolvedModel
from raylm.runs.fingerprint import digest_rewards, fingerprint_template
from raylm.runs.resolve import resolve_model, resolve_models
from raylm.storage.absolute_paths import make_yaml_absolute
from raylm.storage.filesystem import format_path, get_scheme
from raylm.utils.cores import count_cores, read_requested_threads
from raylm.utils.display import ReadableResult, shorten_paths
from raylm.utils.formatting import format_count, join_names

if TYPE_CHECKING:
    import pandas as pd

logger = logging.getLogger(__name__)

BATCH_ROWS = 64
"""Rows that are scored and written at once."""
_GENERIC_NAMES = ("runs", "export", "best", "")
_ScoreBatches = Callable[[Iterable[tuple[TaskConfig | None, Sequence[Any]]]], Iterator[list[Line]]]
"""Yields the results of batches in their order. A batch has the arguments of `LoglikelihoodScorer.score`."""


@dataclass(frozen=True, slots=True)
class EvaluationResult(ReadableResult):
    """Result of `raylm evaluate`.

    Attributes:
        results: One for each task and metric.
        folders: Model -> folder with a file for each task.
        report: Path of the HTML report.
        completions: Task -> completions or choices of the models side by side, the largest changes first.
        unused: Task -> model -> rows without a result.
        check: Whether the new model is not worse, as for `--fail-if worse`.
        near_duplicates: The rows that nearly repeat a training row of a run, and the results without them.

    Example:
        result = raylm.evaluate({"model": "runs/mine", "data": "heldout.jsonl"})
        print(result.rows_dataframe.nlargest(5, "nats"))
    """

    results: list[TaskResult]
    folders: dict[str, str]
    report: str
    completions: dict[str, list[dict[str, str]]]
    unused: Unused
    check: Check
    near_duplicates: DuplicateReport

    @property
    def verdict(self) -> Verdict:
        """The verdict across all results: `worse` if any is, else `cannot tell` if anything wasn't compared, else
        `better` if any is, else `within noise`."""
        if self.check.outcome != "passes":
            return "worse" if self.check.outcome == "fails" else "cannot tell"
        return "better" if any(result.verdict == "better" for result in self.results) else "within noise"

    @property
    def rows_dataframe(self) -> "pd.DataFrame":
        """Per-example results for every model and task, read from `folders`. The columns are `model`, `task`, `id` and
        result fields such as `correct`, `nats`, `reward` or `error`."""
        import pandas as pd

        tasks = list(dict.fromkeys(result.task for result in self.results))
        rows = []
        for model, folder in self.folders.items():
            for task, lines in read_results(Path(folder), tasks).items():
                rows += [{"model": model, "task": task, **line} for line in lines]
        return pd.DataFrame(rows)

    def __str__(self) -> str:
        table = format_results([*self.results, *self.near_duplicates.labeled_results], self.unused)
        notes = self.near_duplicates.format_notes(with_examples=True)
        notes = [shorten_paths(note) for note in notes]
        return "\n".join([table, *notes, *format_answers(self.completions), f"report: {shorten_paths(self.report)}"])


@dataclass(frozen=True, slots=True)
class _PendingJob:
    """A task or dataset for which a model has no complete results yet.

    Attributes:
        config: The settings for this model.
        digests: See `digest_rows`.
    """

    model: str
    config: EvaluateConfig
    job: Job
    digests: Mapping[int, str]
    result_log: ResultLog

    def add_digests(self, lines: Sequence[Line]) -> list[Line]:
        """Returns results with the digests of their rows."""
        return [{**line, "row_digest": self.digests[line["id"]]} for line in lines]


def check_evaluation(config: EvaluateConfig) -> None:
    """Raises RaylmError for an unknown task, or an invalid file or local model. Reads no rows."""
    load_tasks(config.tasks, config.suite, config.task_data)
    for source in config.data:
        list_files([source], "the data setting")
    for model in filter(None, (config.against, config.model)):
        if not is_server_url(model):
            _check_local_model(config, resolve_model(model).require_weights(), [])


def run_evaluation(config: EvaluateConfig) -> EvaluationResult:
    """Scores the models, reusing complete results. Raises RaylmError, before loading a model where possible."""
    local = {name: resolve_model(name) for name in (config.against, config.model) if name and not is_server_url(name)}
    logger.info("preparing to evaluate %s", local.get(config.model) or strip_url_secrets(config.model))
    has_explicit_template = "template" in config.model_fields_set
    explicit_variables = config.chat_template_kwargs
    config = add_default_data(add_run_columns(resolve_models(config)))
    jobs = read_task_jobs(config)
    models = [add_model_name(config, model) for model in (config.against, config.model) if model]
    served = {}
    if config.scores_rows or not all(job.is_generative for job in jobs):
        served = {model: locate_served_model(config, model) for model in models if is_server_url(model)}
    model_files = [locate_model_files(model, served) for model in models]
    config = share_system_prompt(config, model_files)
    configs = dict.fromkeys(models, config)
    if config.against and not has_explicit_template:
        configs[models[0]] = prefer_own_template(config, model_files[0])
    if config.against:
        configs[models[0]] = share_template_variables(configs[models[0]], model_files[-1], explicit_variables)
    jobs += read_dataset_jobs(config, model_files[-1])
    check_jobs(config, jobs)
    check_server_settings(config, [job.task for job in jobs if job.task and job.is_generative])
    names = {_derive_folder_name(model): model for model in models}
    if config.against and len(names) == 1:
        raise ConfigError(
            "against",
            f"{' and '.join(map(strip_url_secrets, models))} would write to the same folder, {next(iter(names))}.",
            "Evaluate them with different output settings, then compare the folders with --compare.",
        )
    for model in models:
        if is_server_url(model):
            _check_server(config, model, jobs)
        else:
            _check_local_model(config, local[model].require_weights(), jobs)
    tokenizer_folders = [folder for folder in model_files if folder]
    digests = {
        job.name: digest_rows(job, tokenizer_folders, trust_remote_code=config.trust_remote_code) for job in jobs
    }
    server_scorers = {url: _open_server_scorer(configs[url], model, jobs) for url, model in served.items()}
    folders = {name: Path(config.output).expanduser() / name for name in names}
    with ExitStack() as stack:
        pending_jobs: list[_PendingJob] = []
        for name, path in names.items():
            model = path if is_server_url(path) else resolve_model_folder(local[path].require_weights())
            try:
                folders[name].mkdir(parents=True, exist_ok=True)
            except OSError as error:
                raise ConfigError("output", f"cannot create {folders[name]}: {error.strerror}.") from None
            for job in jobs:
                result_log = stack.enter_context(_open_result_log(configs[path], model, folders[name], job))
                if not result_log.is_finished:
                    pending_jobs.append(_PendingJob(model, configs[path], job, digests[job.name], result_log))
        for pending in pending_jobs:
            if pending.job.is_generative:  # these come first, while no other model uses the GPU
                _run_generative_job(pending)
        _score_all([pending for pending in pending_jobs if not pending.job.is_generative], server_scorers)
        for name, path in names.items():
            if config.find_near_duplicates and path in local and local[path].ancestors:
                _search_ancestors(config, local[path], folders[name], jobs)
    tasks = [job.name for job in jobs]
    return compare_folders(folders, config.metrics, tasks, uses_near_duplicates=config.find_near_duplicates)


def compare_folders(
    folders: Mapping[str, Path],
    metrics: Sequence[str] = (),
    tasks: Sequence[str] = (),
    *,
    uses_near_duplicates: bool = True,
) -> EvaluationResult:
    """Compares results without loading a model, and writes the HTML report into the last folder.

    Args:
        folders: Model -> its folder, the new model last.
        uses_near_duplicates: Whether to use the near duplicates stored in the folders.

    Raises:
        DataError: The results can't be read or compared.
    """
    models = {name: read_results(folder, tasks) for name, folder in folders.items()}
    near_duplicates = read_near_duplicates(folders, models) if uses_near_duplicates else {}
    results = summarize_results(models, metrics, collect_trained_ids(near_duplicates))
    duplicates = summarize_without_duplicates(near_duplicates, models, results, metrics)
    report = write_evaluation_report(list(folders.values())[-1], results, models, duplicates)
    paths = {name: str(folder) for name, folder in folders.items()}
    unused = find_unused(models)
    check = check_results(results, unused)
    return EvaluationResult(results, paths, str(report), collect_answers(models), unused, check, duplicates)


def _derive_folder_name(model: str) -> str:
    """Returns the name of a model's folder: `runs/tiny/export` becomes tiny, `org/model` becomes model."""
    if is_server_url(model):
        model = model.partition("#")[2]
    elif get_scheme(model):
        model = format_path(model)
    parts = [part for part in re.split(r"[/\\]", model.removesuffix(".gguf")) if part not in _GENERIC_NAMES]
    return re.sub(r"[^\w.-]+", "_", parts[-1] if parts else "model")


def _search_ancestors(config: EvaluateConfig, model: ResolvedModel, folder: Path, jobs: Sequence[Job]) -> None:
    """Stores the rows that nearly repeat one of a model's training rows in the folder of its results."""
    tasks = {}
    for job in jobs:
        if job.source_rows:
            tasks[job.name] = convert_rows(job.source_rows, job.files, config.role_map)
        else:
            tasks[job.name] = convert_questions(job.rows)
    store_near_duplicates(model.ancestors, folder, tasks, config.cluster_address)


def _check_server(config: EvaluateConfig, url: str, jobs: Sequence[Job]) -> None:
    """Raises ServingError if the trial request of a generative task fails."""
    for job in jobs:
        if job.task and job.is_generative:
            check_server_supports_task(config, url, job.task, job.rows)


def _open_server_scorer(config: EvaluateConfig, model: ServedModel, jobs: Sequence[Job]) -> ServerScorer:
    files = [file for job in jobs if job.task is None for file in job.files]
    needs_chat = any(job.task and job.task.chat for job in jobs if not job.is_generative)
    return ServerScorer(config, files, model, needs_chat=needs_chat)


def _check_local_model(config: EvaluateConfig, model: str, jobs: Sequence[Job]) -> None:
    """Raises ModelError if a folder or Hub model can't be loaded or doesn't suit the jobs. Reads no weights."""
    folder = resolve_model_folder(model)
    scores = has_score_head(read_config_json(folder).get("architectures"))
    if scores and (config.tasks or config.suite or not all(job.has_pairs for job in jobs)):
        remedy = "Set data to preference pairs and remove tasks, rewards and metrics, or use raylm score."
        raise ModelError(model, "is a reward model, which has no output layer.", remedy)
    if is_embedding_model(folder):
        raise ModelError(model, "is an embedding model, which predicts no tokens.", "Use a language model.")
    if any(job.is_generative for job in jobs):
        load_rope_overrides(folder, config.rope, {"trust_remote_code": config.trust_remote_code})  # for its errors
        if _runs_on_this_cpu(config):
            check_cpu_kernels(model, folder)
    if not all(job.is_generative for job in jobs):
        from raylm.objectives.load import check_model_use
        from raylm.objectives.roles import make_command_model_use

        check_model_use(make_command_model_use(make_model_config(config, folder), config.max_seq_len, scores=scores))


def _runs_on_this_cpu(config: EvaluateConfig) -> bool:
    """Returns whether local models run on this machine, without a GPU."""
    if not (is_local(config.cluster_address) or uses_local_ray()):
        return False
    return not (count_usable_gpus() if config.use_gpu == "auto" else config.use_gpu)


def _open_result_log(config: EvaluateConfig, model: str, folder: Path, job: Job) -> ResultLog:
    """Opens the results of a task. Raises RunDirError if they belong to another version of the model or the task."""
    fingerprint = fingerprint_inference(BaseConfig(), [strip_url_secrets(model)], job.files)
    relevant_settings = {
        "max_rows",
        "template",
        "role_map",
        "max_seq_len",
        "rope",
        "precision",
        "sample_completions",
    }
    if job.task is None:
        relevant_settings |= {"loss_on", "allow_special_tokens"}
    if job.task is None or job.task.chat:
        relevant_settings |= {"system", "chat_template_kwargs"}
    if is_server_url(model) and not job.is_generative:
        relevant_settings.add("tokenizer")
    fingerprint["settings"] |= config.model_dump(mode="json", include=relevant_settings)
    if template := fingerprint_template(config.template):
        fingerprint["settings"]["file of template"] = template
    del fingerprint["unknown"]
    # All rows have been read, so they can stand for files whose version may be unknown.
    if not job.files or any(get_scheme(file.path) for file in job.files):
        del fingerprint["versions"]
        digest = hashlib.sha256(repr(job.rows).encode()).hexdigest()
        fingerprint["input"]["questions"] = digest
    if job.task:
        ignored: dict[str, Any] = {"data": True, "rewards": {"__all__": ACTOR_PLACEMENT_KEYS}}
        fingerprint["settings"] |= job.task.model_dump(mode="json", exclude=ignored, exclude_defaults=True)
        if job.task.rewards:
            fingerprint["input"]["a reward function or reward model"] = digest_rewards(job.task.rewards, "all")
    output = str(folder / f"{job.name}.jsonl")
    try:
        result_log = ResultLog(output, fingerprint)
    except RunDirError:
        if not config.overwrite:
            raise
        return ResultLog(output, fingerprint, overwrite=True)
    may_be_another_model = is_server_url(model) and (result_log.is_finished or not config.resume)
    if result_log.totals.failed.keys().isdisjoint(REWARD_ERRORS) and not may_be_another_model:
        return result_log
    result_log.close()
    return ResultLog(output, fingerprint, overwrite=True)  # completions have their own log, which decides about reuse


def _run_generative_job(pending: _PendingJob) -> None:
    job = pending.job
    assert job.task is not None
    folder = pending.result_log.work_dir.parent / "completions"
    lines = run_generative_task(pending.config, pending.model, folder, job.name, job.task, job.rows)
    pending.result_log.add_lines(0, pending.add_digests(lines), len(lines))
    pending.result_log.finish([0])


def _score_all(pending_jobs: Sequence[_PendingJob], server_scorers: Mapping[str, ServerScorer]) -> None:
    """Scores the missing rows of each model. server_scorers: URL -> its scorer."""
    local_jobs = []
    for pending in pending_jobs:
        if scorer := server_scorers.get(pending.model):
            _score_job(pending, partial(itertools.starmap, scorer.score))
        else:
            local_jobs.append(pending)
    for config, group in itertools.groupby(local_jobs, key=lambda pending: pending.config):
        _score_locally(config, list(group))


def _score_locally(config: EvaluateConfig, pending_jobs: Sequence[_PendingJob]) -> None:
    """Scores the missing rows of each local model. One model is loaded at a time.

    Without a GPU, a single copy on this machine runs in this process, which saves the time to start a worker. On a GPU,
    only the end of a worker releases all memory.
    """
    files = [file for source in config.data for file in list_files([source])]
    placement = config.placement
    if config.num_replicas == 1 and not placement.selects_nodes and _runs_on_this_cpu(config):
        scorer = LocalScorer(config, files)
        _score_models(pending_jobs, scorer.load, partial(itertools.starmap, scorer.score))
        return
    config = config.model_copy(update={"template": make_yaml_absolute(config.template)})
    with connect_to_ray(config.cluster_address, num_cpus=max(count_cores(), config.num_replicas)) as ray:
        use_gpu = plan_replica_gpus(
            placement, list_nodes(), noun="replica", count=config.num_replicas, cpus=1, gpus=1, use_gpu=config.use_gpu
        )
        nodes = placement.select(list_nodes())
        threads = 1
        if nodes and not use_gpu:
            threads = max(1, int(sum_resource(nodes, "CPU")) // len(nodes) // config.num_replicas)
        # Reserving a CPU for each thread would wait forever beside a server.
        environment = {"env_vars": {"OMP_NUM_THREADS": str(read_requested_threads() or threads)}}
        options = {"num_cpus": 1, "num_gpus": int(use_gpu), "runtime_env": environment, **placement.to_options()}
        if ray.available_resources().get("CPU", 0) < config.num_replicas:
            logger.info("waiting for %s", format_count(config.num_replicas, "free CPU"))
        replica = ray.remote(**options)(LocalScorer)
        scorers = [replica.remote(config, files, needs_gpu=use_gpu) for _ in range(config.num_replicas)]
        pool = ray.util.ActorPool(scorers)
        try:
            _score_models(
                pending_jobs,
                lambda *arguments: ray.get([scorer.load.remote(*arguments) for scorer in scorers]),
                lambda batches: pool.map(lambda scorer, batch: scorer.score.remote(*batch), batches),
            )
        except ray.exceptions.RayTaskError as error:
            if isinstance(error.cause, RaylmError):
                raise error.cause from None
            raise
        finally:
            for actor in scorers:  # frees the GPUs for a model with other settings
                ray.kill(actor)


def _score_models(
    pending_jobs: Sequence[_PendingJob], load: Callable[[str, bool], list[None] | None], score: _ScoreBatches
) -> None:
    """Loads each model, and scores its jobs. load: like `LocalScorer.load`."""
    needs_chat = any(pending.job.task and pending.job.task.chat for pending in pending_jobs)
    for model, model_jobs in itertools.groupby(pending_jobs, key=lambda pending: pending.model):
        logger.info("loading %s", format_path(model))
        load(model, needs_chat)
        for pending in model_jobs:
            _score_job(pending, score)


def _score_job(pending: _PendingJob, score: _ScoreBatches) -> None:
    """Scores the missing rows of a job, and writes its results."""
    job = pending.job
    result_log = pending.result_log
    start_time = time.monotonic()
    num_rows = len(job.rows)
    logger.info("scoring %s of %s", format_count(num_rows, "row"), job.name)
    totals = result_log.totals
    starts = result_log.list_missing_batches(num_rows, BATCH_ROWS)
    progress = ProgressLogger(num_rows, rows=totals.rows, tokens=totals.tokens)
    results = score([(job.task, job.rows[start : start + BATCH_ROWS]) for start in starts])
    for start, lines in zip(starts, results, strict=True):
        result_log.add_lines(start, pending.add_digests(lines), num_rows)
        progress.update(totals.rows, totals.tokens, sum(totals.failed.values()), time.monotonic() - start_time)
    if sum(totals.failed.values()) == num_rows:  # before the results replace earlier ones
        reason = lines[-1]["error"] if starts else f"{join_names(list(totals.failed))}."
        raise DataError(f"task {job.name}", f"no row could be scored: {reason}")
    result_log.finish([0])

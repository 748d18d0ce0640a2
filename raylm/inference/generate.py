"""Offline batch inference: Ray Data reads the files, its actors generate, and the driver writes the output.

Memory does not grow with the number of rows, because files are read only as fast as the engines generate. Completions
are matched to rows by file and row number, never by their order. Where Ray Data would have no work to spread, the
driver reads the rows itself, and saves each one as soon as it's finished.
"""

import itertools
import json
import logging
import math
import tempfile
from collections.abc import Generator, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass, field, replace
from multiprocessing.pool import ThreadPool
from queue import SimpleQueue
from typing import TYPE_CHECKING, Any

from raylm.cluster.connection import connect_to_ray
from raylm.config.generate import GenerateConfig
from raylm.data.dataset import Use, open_dataset
from raylm.data.detection.resolve import SourceFile, check_files_exist
from raylm.data.files.readers import RawRow
from raylm.data.prompts import NO_REWARDS, check_prompt_columns
from raylm.data.tokenization.source import TokenizerSource
from raylm.engines.vllm_engine import (
    load_rope_overrides,
)
from raylm.errors import ConfigError, DataError
from raylm.inference.answers import AnswerReader
from raylm.inference.backends.client import get_concurrency, identify_served_model, strip_url_secrets
from raylm.inference.batches import (
    MAX_LOCAL_ROWS,
    RowBatch,
    count_first_rows,
    encode_batches,
    read_batches_here,
    read_unfinished_batches,
    run_stage,
    split_into_batches,
)
from raylm.inference.dataframes import DataFrameReader, defer_dataframe
from raylm.inference.fingerprint import fingerprint_inference
from raylm.inference.generate_stage import PROMPTS, BatchGenerator, GeneratedBatch, GenerateStage, select_results
from raylm.inference.launch import count_local_cpus, log_loading, make_actor_options, open_engine
from raylm.inference.lengths import choose_max_tokens
from raylm.inference.output import check_output, check_output_size, locate_output, read_output_dataset, read_output_rows
from raylm.inference.plan import (
    MAX_SMALL_REQUESTS,
    EnginePlan,
    GenerationLoad,
    check_settings_apply,
    complete_plans,
    locate_engine,
)
from raylm.inference.progress import show_rows
from raylm.inference.reading import INHERITED_SETTINGS, check_text_files, read_like_run
from raylm.inference.result_log import ResultLog
from raylm.inference.tables import Frames, TableSource
from raylm.models.rope import check_lengths
from raylm.storage.filesystem import format_path, make_comparable
from raylm.utils.display import ReadableResult
from raylm.utils.formatting import format_count

if TYPE_CHECKING:
    import pandas as pd
    import ray.data
    from ray.data import ActorPoolStrategy, Dataset

logger = logging.getLogger(__name__)

_MAX_CALLS = 256
_DEFAULT_MAX_NUM_SEQS = {"cpu": 256, "gpu": 1024}
"""vLLM's default `max_num_seqs` on a large device. More requests would only wait in the engine."""
_CUT_OFF_ADVICE = {
    "max_tokens": "Run the command again with a higher max_tokens and resume=true.",
    "max_model_len": "The context was full: shorten the prompts, or raise max_model_len if the model allows it.",
}


@dataclass(frozen=True, slots=True)
class GenerateResult(ReadableResult):
    """Result of `raylm generate`.

    Attributes:
        output: Path to the completions (docs/generate.md), or None if only `prompts` were given.
        prompts: Number of rows, including earlier attempts.
        completion_tokens: Generated tokens of all rows.
        prompt_tokens: Prompt tokens of all rows.
        failed: Error kind -> number of rows. The output gives each row's reason.
        resumed: Number of rows finished by earlier attempts.
        tokens_per_second: This attempt's throughput since its first request, or None if it generated nothing.
        completions: The replies to `prompts` in order, `n` per prompt. Empty with `data`.
        cut_off: The setting to raise (`max_tokens` or `max_model_len`) -> number of rows with a cut-off answer.

    Example:
        result = raylm.generate("generate.yaml")
        result.to_dataset().write_parquet("/shared/completions")
    """

    output: str | None
    prompts: int
    completion_tokens: int
    prompt_tokens: int = 0
    failed: dict[str, int] = field(default_factory=dict)
    resumed: int = 0
    tokens_per_second: float | None = None
    completions: list[str] = field(default_factory=list)
    cut_off: dict[str, int] = field(default_factory=dict)
    _read_dataframe: DataFrameReader | None = field(default=None, repr=False, compare=False)

    def __str__(self) -> str:
        replies = "\n\n".join(self.completions)
        if self.output is None:
            return replies
        rate = f" ({self.tokens_per_second:.0f} tokens/s)" if self.tokens_per_second else ""
        count = self.prompts - sum(self.failed.values())
        summary = f"{replies}\n\n{count} completions, {self.completion_tokens} tokens{rate}: {self.output}".lstrip()
        return "\n".join([summary, *_describe_cut_off(self)])

    @property
    def dataframe(self) -> "pd.DataFrame":
        """The input's own columns and rows, followed by the results (docs/generate.md#tables)."""
        if self.output is None or self._read_dataframe is None:
            raise ConfigError("output", "wasn't set, so there's no file to read.", "Use `completions`.")
        return self._read_dataframe()

    def to_dataset(self) -> "ray.data.Dataset":
        """Returns `output` as a lazy Dataset, in input order. Connects to Ray if necessary."""
        if self.output is None:
            raise ConfigError("output", "wasn't set, so there's no file to read.", "Use `completions`.")
        return read_output_dataset(self.output)


@dataclass(frozen=True, slots=True)
class CheckedGeneration:
    """A validated generation job.

    Attributes:
        config: The user's settings, updated with the plan's.
    """

    config: GenerateConfig
    plan: EnginePlan
    files: Sequence[SourceFile]
    uses_ray_data: bool


def check_generation(config: GenerateConfig) -> CheckedGeneration:
    """Plans a job, and runs the checks that need no weights.

    Raises:
        RaylmError: The settings, the model or the files can't be used.
    """
    check_output(config.output)
    check_settings_apply(config)
    check_files_exist(config.data)
    located = locate_engine(config)
    name = located.config.model
    model = TokenizerSource(name, name, located.config.revision) if located.model else None
    config = read_like_run(config, located.record, as_prompts=True)
    dataset = open_dataset(config.data, Use.GENERATION, "the data setting", model=model)
    files = dataset.files
    _check_output_is_no_input(config, files)
    check_text_files(dataset.with_settings(max_rows=config.max_rows))
    check_output_size(config.output, files, config.max_rows)
    dataset.log_layouts()
    check_prompt_columns(files, config.role_map, NO_REWARDS)
    located = located.use_prompt(config)
    max_tokens = choose_max_tokens(config.max_tokens, [located], is_dataset=bool(config.data))
    num_rows = 0 if config.is_server else _count_rows(config, files)
    (plan,) = complete_plans([located], _describe_load(config, num_rows, max_tokens))
    config = config.replace(dict(plan.config))
    if config.is_server:  # each answer is saved as it arrives, since it may have cost money
        config = config.replace({"batch_size": 1})
    else:
        arguments = config.engine_arguments
        rope_overrides = load_rope_overrides(config.model, config.rope, arguments)
        check_lengths(config.model, config.max_model_len, arguments, rope_overrides, max_tokens=config.max_tokens or 0)
    config = config.replace({"max_tokens": max_tokens})
    max_driver_rows = MAX_SMALL_REQUESTS if plan.uses_ray else MAX_LOCAL_ROWS
    return CheckedGeneration(config, plan, files, uses_ray_data=num_rows > max_driver_rows)


def run_generation(config: GenerateConfig, frames: Frames | None = None) -> GenerateResult:
    """Generates completions for every input row. Raises RaylmError, before loading an engine where possible."""
    logger.info("preparing to generate with %s", format_path(strip_url_secrets(config.model)))
    job = check_generation(config)
    files = job.files
    file_numbers = list(range(len(files)))
    if config.prompts:
        file_numbers.insert(0, PROMPTS)
    fingerprint = _fingerprint(config, job)
    source = TableSource(
        select_results=select_results,
        files=files,
        versions=fingerprint["versions"],
        prompts=config.prompts,
        frames=frames or {},
    )
    with ResultLog(
        config.output, fingerprint, overwrite=config.overwrite, resume=config.resume, reuse=AnswerReader(job.config)
    ) as result_log:
        totals = result_log.totals
        rate = None
        resumed = totals.rows
        if not result_log.is_finished:
            if result_log.list_unfinished_files(file_numbers):
                if resumed:
                    logger.info("%s: continuing after %d rows", format_path(config.output), resumed)
                rate = _generate(job, result_log)
            result_log.finish(file_numbers, source)
    completions = [] if config.data else _read_completions(config.output)
    return GenerateResult(
        output=config.output,
        prompts=totals.rows,
        completion_tokens=totals.tokens,
        prompt_tokens=totals.prompt_tokens,
        failed=totals.failed,
        resumed=resumed,
        tokens_per_second=rate,
        completions=completions,
        cut_off=totals.cut_off,
        _read_dataframe=defer_dataframe(source, config.output),
    )


def reply_to_prompts(config: GenerateConfig) -> GenerateResult:
    """Like `run_generation`, but leaves no file, so by default a failed prompt raises DataError."""
    with tempfile.TemporaryDirectory(prefix="raylm-replies-") as folder:
        on_error = config.on_error if "on_error" in config.model_fields_set else "stop"
        result = run_generation(config.replace({"output": f"{folder}/replies.jsonl", "on_error": on_error}))
    for note in _describe_cut_off(result):  # the result prints only the replies, so that they can be piped
        logger.warning("%s", note)
    return replace(result, output=None)


def _describe_cut_off(result: GenerateResult) -> list[str]:
    return [
        f"Cut off: {count:,} of {format_count(result.prompts, 'row')}. {_CUT_OFF_ADVICE[setting]}"
        for setting, count in result.cut_off.items()
    ]


def _read_completions(output: str) -> list[str]:
    rows = read_output_rows(locate_output(output))
    return [choice["completion"] or "" for row in rows for choice in row.get("completions", [row])]


def _check_output_is_no_input(config: GenerateConfig, files: Sequence[SourceFile]) -> None:
    output = make_comparable(config.output)
    if output in [make_comparable(file.path) for file in files]:
        raise ConfigError("output", f"{config.output} is an input file.", "Choose another path.")
    for source in config.data:
        if make_comparable(source.path) in output.parents:
            raise ConfigError("output", f"{config.output} is inside the input {source.path}.", "Choose another path.")


def _count_rows(config: GenerateConfig, files: Sequence[SourceFile]) -> int:
    """Reads only as many rows as it takes to tell a small job from a large one."""
    return len(config.prompts[: config.max_rows]) + count_first_rows(files, _limit_file_rows(config))


def _describe_load(config: GenerateConfig, num_rows: int, max_tokens: int) -> GenerationLoad:
    num_requests = config.n * max(1, num_rows)
    vllm_settings = config.model_dump(include={"logprobs", "structured_outputs"}, exclude_defaults=True)
    return GenerationLoad(num_requests, num_requests * max_tokens, next(iter(vllm_settings), ""))


def _fingerprint(config: GenerateConfig, job: CheckedGeneration) -> dict[str, Any]:
    """Covers the model as the user named it, since the job may resume on hardware that fits another form of it."""
    inherited = job.config.model_dump(include={"max_tokens", "template", *INHERITED_SETTINGS})
    config = config.replace(inherited)
    if config.is_server:
        fingerprint = fingerprint_inference(config, [], job.files, config.prompts)
        fingerprint["settings"]["model"] = identify_served_model(config)
        return fingerprint
    files = locate_engine(config).config.model_dump(include={"model", "adapter", "revision"})
    models = list(filter(None, (files["model"], files["adapter"])))
    return fingerprint_inference(config.replace(files), models, job.files, config.prompts)


def _generate(job: CheckedGeneration, result_log: ResultLog) -> float | None:
    """Generates completions for the missing rows, and returns the tokens per second.

    Raises errors that stop the engines, and DataError for a failed row if on_error=stop.
    """
    config = job.config
    generate_batches = _generate_on_ray_data if job.uses_ray_data else _generate_from_driver
    with (
        show_rows("generating", num_resumed=result_log.totals.rows) as progress,
        closing(generate_batches(job, result_log)) as batches,
    ):
        progress.start_counting(job.files, config.max_rows, num_prompts=len(config.prompts))
        for batch in batches:
            if batch["fault"] and config.on_error == "stop":
                location, problem = batch["fault"]
                raise DataError(
                    location,
                    problem,
                    "Set on_error=keep and resume=true to continue. Editing the input means starting over.",
                )
            if result_log.add(batch) and batch["rows"]:
                num_failed = sum(batch["failed"].values())
                progress.advance(len(batch["rows"]), batch["tokens"], num_failed=num_failed, batch_s=batch["seconds"])
    return progress.tokens_per_second


def _generate_from_driver(job: CheckedGeneration, result_log: ResultLog) -> Generator[GeneratedBatch, None, None]:
    config = job.config
    limit = _limit_file_rows(config)
    file_batches = read_batches_here(job.files, result_log, batch_size=config.batch_size, max_rows=limit)
    batches = itertools.chain(_batch_prompts(config, result_log), file_batches)
    with open_engine(job.plan) as engine:
        generator = BatchGenerator(engine, config, job.files)
        if config.is_server:
            yield from _overlap_batches(generator, batches, get_concurrency(config))
        elif config.backend == "vllm":
            yield from _overlap_batches(generator, batches, _count_vllm_calls(job, result_log))
        else:
            yield from itertools.chain.from_iterable(map(generator.generate_by_row, batches))


def _overlap_batches(generator: BatchGenerator, batches: Iterator[RowBatch], limit: int) -> Iterator[GeneratedBatch]:
    """Yields finished rows. Keeps `limit` batches under way, and starts the next as soon as one ends."""
    finished: SimpleQueue[GeneratedBatch | BaseException | None] = SimpleQueue()  # None ends a batch

    def generate(batch: RowBatch) -> None:
        for row in generator.generate_by_row(batch):
            finished.put(row)

    num_running = 0
    with ThreadPool(limit) as pool:  # after Ctrl-C, Python would wait for a ThreadPoolExecutor's running requests
        while True:
            for batch in itertools.islice(batches, limit - num_running):
                pool.apply_async(generate, [batch], callback=finished.put, error_callback=finished.put)
                num_running += 1
            if not num_running:
                return
            result = finished.get()
            if result is None:
                num_running -= 1
            elif isinstance(result, BaseException):
                raise result
            else:
                yield result


def _generate_on_ray_data(job: CheckedGeneration, result_log: ResultLog) -> Generator[GeneratedBatch, None, None]:
    config = job.config
    with connect_to_ray(config.cluster_address, num_cpus=count_local_cpus(config)):
        log_loading(job.plan)
        options = make_actor_options(config)
        yield from run_stage(
            _build_input_dataset(config, job.files, result_log),
            GenerateStage,
            (config, job.files),
            pool=_make_actor_pool(job, result_log),
            actor_options=options,
            model=config.model,
            remedy="Use more memory or a smaller engine.max_num_seqs, and run the same command again to resume.",
        )


def _count_vllm_calls(job: CheckedGeneration, result_log: ResultLog) -> int:
    """Returns how many batches keep a vLLM engine busy between two of them."""
    config = job.config
    # Each gap between finished rows is a batch of its own, often with a single cut-off row.
    num_gaps = sum(len(result_log.list_finished_ranges(file)) for file in range(PROMPTS, len(job.files)))
    max_num_seqs = int(config.engine.get("max_num_seqs") or _DEFAULT_MAX_NUM_SEQS["gpu" if config.use_gpu else "cpu"])
    return min(_MAX_CALLS, 1 + num_gaps + math.ceil(1.5 * max_num_seqs / config.batch_size))


def _make_actor_pool(job: CheckedGeneration, result_log: ResultLog) -> "ActorPoolStrategy":
    import ray.data

    config = job.config
    if config.backend != "vllm":
        return ray.data.ActorPoolStrategy(size=config.num_replicas)
    calls = _count_vllm_calls(job, result_log)
    return ray.data.ActorPoolStrategy(
        size=config.num_replicas,
        max_tasks_in_flight_per_actor=calls,
        max_concurrent_calls_per_actor=calls,
        enable_true_multi_threading=True,
    )


def _build_input_dataset(config: GenerateConfig, files: Sequence[SourceFile], result_log: ResultLog) -> "Dataset":
    """Returns a dataset of the unfinished rows, with one batch in each of its rows."""
    import ray.data

    parts = []
    if config.prompts:
        parts.append(ray.data.from_arrow([encode_batches([batch]) for batch in _batch_prompts(config, result_log)]))
    limit = _limit_file_rows(config)
    if result_log.list_unfinished_files(range(len(files))):
        parts.append(read_unfinished_batches(files, result_log, batch_size=config.batch_size, max_rows=limit))
    if len(parts) == 1:
        return parts[0]
    return parts[0].union(*parts[1:])


def _batch_prompts(config: GenerateConfig, result_log: ResultLog) -> Iterator[RowBatch]:
    rows = (RawRow(index, 0, json.dumps({"text": text})) for index, text in enumerate(config.prompts))
    done = result_log.list_finished_ranges(PROMPTS)
    return split_into_batches(rows, PROMPTS, done, config.batch_size, config.max_rows)


def _limit_file_rows(config: GenerateConfig) -> int | None:
    """Returns what `max_rows` leaves for the files, after the prompts."""
    return None if config.max_rows is None else max(0, config.max_rows - len(config.prompts))

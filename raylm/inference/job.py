"""The job behind `generate` and `score`: reads rows, has a model compute their results, and writes the output.

Memory doesn't grow with the number of rows, because files are read only as fast as the model works. Results are
matched to rows by file and position, never by their order, and are saved as they arrive (result_log.py). The model runs
in Ray Data actors (stage.py), or is called from this process where Ray Data would have no work to spread.
"""

import itertools
import logging
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import AbstractContextManager, closing
from dataclasses import dataclass
from multiprocessing.pool import ThreadPool
from queue import SimpleQueue
from typing import Any, Literal

from raylm.cluster.connection import connect_to_ray
from raylm.config.generate import GenerateConfig
from raylm.config.score import ScoreConfig
from raylm.data.dataset import FileDataset, Use, open_dataset
from raylm.data.detection.resolve import check_files_exist
from raylm.data.tokenization.source import TokenizerSource
from raylm.errors import ConfigError, EngineStartError, ModelError, RaylmError
from raylm.inference.answers import AnswerReader, Line, ResultBatch
from raylm.inference.batches import BatchReader, JobInput, RowBatch
from raylm.inference.dataframes import DataFrameReader, defer_dataframe
from raylm.inference.launch import count_local_cpus, make_actor_options
from raylm.inference.output import check_output, check_output_size
from raylm.inference.progress import show_rows
from raylm.inference.reading import check_text_files
from raylm.inference.result_log import ResultLog
from raylm.inference.result_state import Totals
from raylm.inference.stage import StagePlan, run_stage
from raylm.inference.tables import Frames, TableSource
from raylm.storage.filesystem import format_path, make_comparable

logger = logging.getLogger(__name__)

Compute = Callable[[RowBatch], Iterable[ResultBatch]]
"""Yields a batch's results, whole or in parts."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Job:
    """What a command supplies.

    Attributes:
        action: What the progress line calls it.
        counted_tokens: The tokens that make up its speed.
        select_results: Returns the fields of an output line that don't come from its input row.
        open_model: Loads the model for calls from this process.
        plan_stage: Returns the Ray Data actors to start, given whether they have GPUs.
        min_ray_data_rows: From this size on, Ray Data takes the job, as it takes any large one. None means never.
        count_calls: Returns how many batches to compute at once, given the number of finished ranges. Default: one.
        resume: See `ResultLog`.
        reuse: See `ResultLog`.
    """

    action: str
    counted_tokens: Literal["tokens", "prompt_tokens"]
    config: GenerateConfig | ScoreConfig
    input: JobInput
    fingerprint: dict[str, Any]
    select_results: Callable[[Line], Line]
    open_model: Callable[[], AbstractContextManager[Compute]]
    plan_stage: Callable[[bool], StagePlan]
    min_ray_data_rows: float | None
    count_calls: Callable[[int], int] | None = None
    resume: bool = False
    reuse: AnswerReader | None = None


@dataclass(frozen=True, slots=True)
class FinishedJob:
    """`totals` include the `resumed` rows of earlier attempts, while the speed is this attempt's."""

    totals: Totals
    resumed: int
    tokens_per_second: float | None
    read_dataframe: DataFrameReader


def check_paths(config: GenerateConfig | ScoreConfig) -> None:
    """Raises RaylmError if the output can't be written or an input is missing. It's quick, and needs no model."""
    check_output(config.output)
    check_files_exist(config.data)


def open_input(config: GenerateConfig | ScoreConfig, use: Use, model: TokenizerSource | None = None) -> FileDataset:
    """Returns a job's files. Raises RaylmError if they can't be read, or don't go with the output."""
    dataset = open_dataset(config.data, use, "the data setting", model=model)
    output = make_comparable(config.output)
    if output in [make_comparable(file.path) for file in dataset.files]:
        raise ConfigError("output", f"{config.output} is an input file.", "Choose another path.")
    for source in config.data:
        if make_comparable(source.path) in output.parents:
            raise ConfigError("output", f"{config.output} is inside the input {source.path}.", "Choose another path.")
    check_text_files(dataset.with_settings(max_rows=config.max_rows))
    check_output_size(config.output, dataset.files, config.max_rows)
    return dataset


def run_job(job: Job, frames: Frames | None = None) -> FinishedJob:
    """Computes the rows that have no result yet, and writes the output.

    Raises:
        RaylmError: The model or the storage has failed, or an input file has changed. The saved results stay.
    """
    config = job.config
    source = TableSource(
        select_results=job.select_results,
        files=job.input.files,
        versions=job.fingerprint["versions"],
        prompts=job.input.prompts,
        frames=frames or {},
    )
    speed = None
    with ResultLog(
        config.output, job.fingerprint, overwrite=config.overwrite, resume=job.resume, reuse=job.reuse
    ) as result_log:
        resumed = result_log.totals.rows
        if not result_log.is_finished:
            if result_log.list_unfinished_files(job.input.numbers):
                if resumed:
                    logger.info("%s: continuing after %d rows", format_path(config.output), resumed)
                try:
                    speed = _compute_missing_rows(job, result_log)
                except EngineStartError as error:
                    if result_log.totals.rows > resumed:  # another replica has answered, so the backend must stay
                        raise ModelError(error.where, error.problem, "Run the same command again to resume.") from None
                    raise
            result_log.finish(job.input.numbers, source)
    return FinishedJob(result_log.totals, resumed, speed, defer_dataframe(source, config.output))


def _compute_missing_rows(job: Job, result_log: ResultLog) -> float | None:
    """Returns the tokens per second."""
    done = {number: result_log.list_finished_ranges(number) for number in job.input.numbers}
    reader = BatchReader(job.input, job.fingerprint["versions"], done, job.config.batch_size)
    # With `max_rows`, a file's share depends on the files before it.
    numbers = job.input.numbers if job.input.max_rows else result_log.list_unfinished_files(job.input.numbers)
    num_calls = job.count_calls(sum(map(len, done.values()))) if job.count_calls else None
    uses_ray_data = job.min_ray_data_rows is not None and job.input.is_large(job.min_ray_data_rows)
    compute = _compute_on_ray_data if uses_ray_data else _compute_from_driver
    with (
        show_rows(job.action, num_resumed=result_log.totals.rows) as progress,
        closing(compute(job, reader, numbers, num_calls)) as batches,
    ):
        progress.start_counting(job.input.files, job.input.max_rows, num_prompts=len(job.input.prompts))
        for batch in batches:
            if result_log.add(batch) and batch["rows"]:
                num_failed = sum(batch["failed"].values())
                num_tokens = batch[job.counted_tokens]
                progress.advance(len(batch["rows"]), num_tokens, num_failed=num_failed, batch_s=batch["seconds"])
    return progress.tokens_per_second


def _compute_on_ray_data(
    job: Job, reader: BatchReader, numbers: list[int], num_calls: int | None
) -> Generator[ResultBatch, None, None]:
    config = job.config
    with connect_to_ray(config.cluster_address, num_cpus=count_local_cpus(config)):
        options = make_actor_options(config)
        plan = job.plan_stage(options["num_gpus"] > 0)
        yield from run_stage(plan, reader, numbers, options, num_replicas=config.num_replicas, num_calls=num_calls)


def _compute_from_driver(
    job: Job, reader: BatchReader, numbers: list[int], num_calls: int | None
) -> Generator[ResultBatch, None, None]:
    batches = reader.read(numbers)
    with job.open_model() as compute:
        if num_calls:
            yield from _overlap_batches(compute, batches, num_calls)
        else:
            yield from itertools.chain.from_iterable(map(compute, batches))


def _overlap_batches(compute: Compute, batches: Iterator[RowBatch], limit: int) -> Iterator[ResultBatch]:
    """Yields results as they finish. Keeps `limit` batches under way, and starts the next as soon as one ends."""
    finished: SimpleQueue[ResultBatch | BaseException | None] = SimpleQueue()  # None ends a batch

    def run(batch: RowBatch) -> None:
        for part in compute(batch):
            finished.put(part)

    num_running = 0
    read_error = None
    with ThreadPool(limit) as pool:  # after Ctrl-C, Python would wait for a ThreadPoolExecutor's running requests
        while True:
            try:
                for batch in itertools.islice(batches, limit - num_running):
                    pool.apply_async(run, [batch], callback=finished.put, error_callback=finished.put)
                    num_running += 1
            except RaylmError as error:  # the batches under way are still saved, since they may have cost money
                read_error = error
            if not num_running:
                break
            result = finished.get()
            if result is None:
                num_running -= 1
            elif isinstance(result, BaseException):
                raise result
            else:
                yield result
    if read_error:
        raise read_error

"""The Ray Data pipeline of `generate` and `score`: reads unfinished rows in batches, as fast as the actors need them.

A batch is one JSON text in an Arrow column, so Ray Data neither splits nor merges batches.
"""

import itertools
import json
import logging
import math
import warnings
from collections.abc import Generator, Iterable, Iterator, Mapping, Sequence
from dataclasses import astuple
from typing import TYPE_CHECKING, Any, TypedDict

import pyarrow as pa

from raylm import errors
from raylm.data.detection.resolve import SourceFile
from raylm.data.files.readers import RawRow, read_rows
from raylm.inference.result_log import ResultLog
from raylm.storage.filesystem import format_path

if TYPE_CHECKING:
    from ray.data import ActorPoolStrategy, Dataset

logger = logging.getLogger(__name__)

MAX_LOCAL_ROWS = 10_000
"""A larger job is worth Ray's start even on one machine, since Ray Data reads ahead and replaces a dead engine."""
READ_CPUS = 0.25
"""CPUs per read task. Engines reserve this much less to leave room for it."""
_BATCH_BYTES = 8 * 2**20
_READERS = 4
_MAX_READ_TASKS = 256
_MAX_RESTARTS = 3
_WAITING_BYTES = 512 * 2**20
"""Maximum size of the batches between reading and generating. Reading waits if there are more."""


class RowBatch(TypedDict):
    """Consecutive rows of an input file, from position `start`."""

    file: int
    start: int
    rows: list[tuple[Any, ...]]
    """The fields of each RawRow."""
    num_rows: int
    """The file's number of rows in its last batch, and -1 in the others."""


def count_first_rows(files: Sequence[SourceFile], max_rows: int | None) -> int:
    """Returns the number of rows that a job reads. Counting stops above MAX_LOCAL_ROWS."""
    rows = itertools.chain.from_iterable(read_rows(file.path, file.options) for file in files)
    limit = MAX_LOCAL_ROWS + 1 if max_rows is None else min(max_rows, MAX_LOCAL_ROWS + 1)
    return sum(1 for _ in itertools.islice(rows, limit))


def encode_batches(batches: Iterable[Mapping[str, object]]) -> pa.Table:
    """Converts batches to an Arrow table."""
    return pa.table({"batch": pa.array([json.dumps(batch) for batch in batches], pa.large_string())})


def decode_batches(table: pa.Table) -> list[Any]:
    """Returns the batches in a table from `encode_batches`."""
    return [json.loads(text) for text in table["batch"].to_pylist()]


def make_stopped_batch(error: errors.RaylmError) -> dict[str, list[str]]:
    """Returns a batch that carries an actor's error to the driver, since Ray Data would wrap or flatten it."""
    return {"stopped": [type(error).__name__, error.where, error.problem, error.remedy]}


def raise_if_stopped(batch: Mapping[str, Any]) -> None:
    """Raises the error in a batch from `make_stopped_batch`."""
    if "stopped" in batch:
        name, *parts = batch["stopped"]
        raise getattr(errors, name)(*parts)


def run_stage(
    batches: "Dataset",
    stage: type,
    arguments: Sequence[object],
    *,
    pool: "ActorPoolStrategy",
    actor_options: Mapping[str, Any],
    model: str,
    remedy: str,
) -> Generator[Any, None, None]:
    """Runs batches through a model's Ray Data actors, and yields each result as soon as it's ready.

    Args:
        stage: The actors' class, which is created with `arguments`.
        actor_options: From `make_actor_options`.
        model: The model's name, for errors.
        remedy: What to do if its actors keep dying, usually for lack of memory.

    Raises:
        RaylmError: The stage has sent this error, or its actors keep dying.
    """
    import ray

    options = {**actor_options, "num_cpus": actor_options["num_cpus"] - READ_CPUS}
    with warnings.catch_warnings():
        # Ray 2.61 warns that `max_restarts` will move. Remove this filter once there's a new place for it. Without
        # a limit, a row that kills its engine would do so forever.
        warnings.simplefilter("ignore", ray.util.annotations.RayDeprecationWarning)
        dataset = batches.map_batches(
            stage,
            fn_constructor_args=arguments,
            batch_size=1,
            batch_format="pyarrow",
            compute=pool,
            max_restarts=_MAX_RESTARTS,
            **options,
        )
    execution = dataset.context.execution_options
    execution.resource_limits = execution.resource_limits.copy(object_store_memory=_WAITING_BYTES)
    dataset.context.enable_progress_bars = False
    dataset.context.target_max_block_size = 1  # makes each batch a block and a task
    stream = iter(dataset.iter_batches(batch_size=None, batch_format="pyarrow", prefetch_batches=1))
    try:
        for table in stream:
            for batch in decode_batches(table):
                raise_if_stopped(batch)
                yield batch
    except ray.exceptions.ActorDiedError as error:
        if error.actor_init_failed:
            raise
        raise errors.ModelError(model, f"its engine died {1 + _MAX_RESTARTS} times.", remedy) from None
    finally:
        if hasattr(stream, "close"):
            stream.close()


def split_into_batches(
    rows: Iterable[RawRow], file: int, done: Sequence[tuple[int, int]], batch_size: int, max_rows: int | None = None
) -> Iterator[RowBatch]:
    """Yields batches of consecutive unfinished rows, then an empty batch with the file's `num_rows`.

    If a file cannot be read to its end, the last batch is missing, and the next attempt reads the file again.

    Args:
        done: Rows that have results, as sorted ranges [start, stop).
        max_rows: Maximum number of rows to read.
    """
    ranges = iter([*done, (float("inf"), float("inf"))])
    done_start, done_stop = next(ranges)
    waiting: list[RawRow] = []
    position = 0
    num_bytes = 0
    is_complete = True
    for row in itertools.islice(rows, max_rows):
        if row.unread:
            is_complete = False
            break
        if position >= done_stop:
            done_start, done_stop = next(ranges)
        if position < done_start:
            waiting.append(row)
            num_bytes += len(row.text or "")
        position += 1
        if waiting and (len(waiting) == batch_size or num_bytes > _BATCH_BYTES or position == done_start):
            yield _make_batch(file, position, waiting)
            waiting = []
            num_bytes = 0
    if waiting:
        yield _make_batch(file, position, waiting)
    if is_complete:
        yield {**_make_batch(file, position, []), "num_rows": position}


def _make_batch(file: int, stop: int, rows: Sequence[RawRow]) -> RowBatch:
    return {"file": file, "start": stop - len(rows), "rows": [astuple(row) for row in rows], "num_rows": -1}


def read_unfinished_batches(
    files: Sequence[SourceFile], result_log: ResultLog, *, batch_size: int, max_rows: int | None
) -> "Dataset":
    """Returns the unfinished rows as a Ray Dataset of batches (see `split_into_batches`).

    The `max_rows` limit applies to all files combined.
    """
    import ray.data

    unfinished_files = result_log.list_unfinished_files(range(len(files)))
    groups = [list(range(len(files)))] if max_rows is not None else _group_files(unfinished_files)
    return ray.data.from_items([{"numbers": group} for group in groups], override_num_blocks=len(groups)).map_batches(
        read_file_batches,
        fn_kwargs={
            "files": list(files),
            "done": {number: result_log.list_finished_ranges(number) for group in groups for number in group},
            "batch_size": batch_size,
            "max_rows": max_rows,
        },
        batch_size=1,
        batch_format="pyarrow",
        num_cpus=READ_CPUS,
        compute=ray.data.TaskPoolStrategy(size=min(_READERS, len(groups))),
    )


def _group_files(numbers: Sequence[int]) -> list[list[int]]:
    """Groups consecutive files, so that thousands of files do not become thousands of tasks."""
    size = math.ceil(len(numbers) / _MAX_READ_TASKS)
    return [list(numbers[start : start + size]) for start in range(0, len(numbers), size)]


def read_file_batches(
    numbers: pa.Table,
    files: Sequence[SourceFile],
    done: Mapping[int, Sequence[tuple[int, int]]],
    batch_size: int,
    max_rows: int | None,
) -> Iterator[pa.Table]:
    """Runs `read_batches` as a Ray Data task, for a column with lists of file numbers."""
    flat_numbers = itertools.chain.from_iterable(numbers["numbers"].to_pylist())
    for batch in read_batches(flat_numbers, files, done, batch_size, max_rows):
        yield encode_batches([batch])


def read_batches_here(
    files: Sequence[SourceFile], result_log: ResultLog, *, batch_size: int, max_rows: int | None
) -> Iterator[RowBatch]:
    """Like `read_unfinished_batches`, in this process."""
    done = {number: result_log.list_finished_ranges(number) for number in range(len(files))}
    return read_batches(done, files, done, batch_size, max_rows)


def read_batches(
    numbers: Iterable[int],
    files: Sequence[SourceFile],
    done: Mapping[int, Sequence[tuple[int, int]]],
    batch_size: int,
    max_rows: int | None,
) -> Iterator[RowBatch]:
    """Yields the unfinished batches of the files with these numbers, up to `max_rows` rows in all files together."""
    remaining_rows = max_rows
    for number in numbers:
        num_rows = -1
        for batch in split_into_batches(
            _read_file(files[number]), number, done.get(number, ()), batch_size, remaining_rows
        ):
            num_rows = batch["num_rows"]
            yield batch
        if remaining_rows is not None:
            if num_rows < 0:
                return  # how many rows of the next files are needed depends on this one
            remaining_rows -= num_rows


def _read_file(file: SourceFile) -> Iterator[RawRow]:
    for row in read_rows(file.path, file.options):
        if row.unread:
            logger.warning(
                "%s: %s Run the command again to read its remaining rows.", format_path(file.path), row.problem
            )
        yield row

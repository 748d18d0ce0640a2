"""A job's Ray Data pipeline: tasks read batches of rows as fast as the model's actors need them.

A batch is one JSON text in an Arrow column, so Ray Data neither splits nor merges batches. An error that the user can
fix travels as a batch too, because Ray Data would wrap or flatten it.
"""

import math
import warnings
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import pyarrow as pa

from raylm import errors
from raylm.data.row_json import dump_json
from raylm.inference.answers import ResultBatch, load_line
from raylm.inference.batches import BatchReader, RowBatch

if TYPE_CHECKING:
    from ray.data import Dataset

_READ_CPUS = 0.25
"""CPUs per read task. Engines reserve this much less to leave room for it."""
_READERS = 4
_MAX_READ_TASKS = 256
_MAX_RESTARTS = 3
_WAITING_BYTES = 512 * 2**20
"""Maximum size of the batches between reading and computing. Reading waits if there are more."""


class Stage:
    """A model's actor, which computes one batch per call. `load` returns the function that does it."""

    def __init__(self, load: Callable[[], Callable[[RowBatch], ResultBatch]]) -> None:
        self._error: errors.RaylmError | None = None
        try:
            self._compute = load()
        except errors.RaylmError as error:
            self._error = error

    def __call__(self, table: pa.Table) -> pa.Table:
        if self._error is None:
            try:
                return encode_batches(map(self._compute, decode_batches(table)))
            except errors.RaylmError as error:
                self._error = error
        return _encode_error(self._error)


@dataclass(frozen=True, slots=True)
class StagePlan:
    """How to create a model's actors.

    Attributes:
        model: Its name, for errors.
        remedy: What to do if its actors keep dying, usually for lack of memory.
    """

    stage: type[Stage]
    arguments: Sequence[object]
    model: str
    remedy: str


def run_stage(
    plan: StagePlan,
    reader: BatchReader,
    numbers: Sequence[int],
    actor_options: Mapping[str, Any],
    *,
    num_replicas: int,
    num_calls: int | None,
) -> Generator[ResultBatch, None, None]:
    """Runs the files with these numbers through a model's actors, and yields each result as soon as it's ready.

    Args:
        actor_options: From `make_actor_options`.
        num_calls: How many threads of an actor compute a batch each, if it has several.

    Raises:
        RaylmError: A reader or an actor has raised it, or the actors keep dying.
    """
    import ray.data

    pool = ray.data.ActorPoolStrategy(size=num_replicas)
    if num_calls:
        pool = ray.data.ActorPoolStrategy(
            size=num_replicas,
            max_tasks_in_flight_per_actor=num_calls,
            max_concurrent_calls_per_actor=num_calls,
            enable_true_multi_threading=True,
        )
    options = {**actor_options, "num_cpus": actor_options["num_cpus"] - _READ_CPUS}
    batches = _build_dataset(reader, numbers)
    with warnings.catch_warnings():
        # Ray 2.61 warns that `max_restarts` will move. Remove this filter once there's a new place for it. Without
        # a limit, a row that kills its engine would do so forever.
        warnings.simplefilter("ignore", ray.util.annotations.RayDeprecationWarning)
        dataset = batches.map_batches(
            plan.stage,
            fn_constructor_args=plan.arguments,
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
            yield from decode_batches(table)
    except ray.exceptions.ActorDiedError as error:
        if error.actor_init_failed:
            raise
        raise errors.ModelError(plan.model, f"its engine died {1 + _MAX_RESTARTS} times.", plan.remedy) from None
    finally:
        if hasattr(stream, "close"):
            stream.close()


def encode_batches(batches: Iterable[Mapping[str, object]]) -> pa.Table:
    """Converts batches to an Arrow table."""
    return pa.table({"batch": pa.array([dump_json(batch, ensure_ascii=True) for batch in batches], pa.large_string())})


def decode_batches(table: pa.Table) -> Iterator[Any]:
    """Yields the batches in a table from `encode_batches`, or raises the RaylmError that it carries."""
    for batch in map(load_line, table["batch"].to_pylist()):
        if "stopped" in batch:
            name, *parts = batch["stopped"]
            raise getattr(errors, name)(*parts)
        yield batch


def _encode_error(error: errors.RaylmError) -> pa.Table:
    return encode_batches([{"stopped": [type(error).__name__, error.where, error.problem, error.remedy]}])


def _build_dataset(reader: BatchReader, numbers: Sequence[int]) -> "Dataset":
    """Groups files, so that thousands don't become thousands of tasks. One task has to count for `max_rows`."""
    import ray.data

    size = len(numbers) if reader.input.max_rows else math.ceil(len(numbers) / _MAX_READ_TASKS)
    groups = [{"numbers": numbers[start : start + size]} for start in range(0, len(numbers), size)]
    return ray.data.from_items(groups, override_num_blocks=len(groups)).map_batches(
        _read_groups,
        fn_kwargs={"reader": reader},
        batch_size=1,
        batch_format="pyarrow",
        num_cpus=_READ_CPUS,
        compute=ray.data.TaskPoolStrategy(size=min(_READERS, len(groups))),
    )


def _read_groups(groups: pa.Table, reader: BatchReader) -> Iterator[pa.Table]:
    try:
        for numbers in groups["numbers"].to_pylist():
            yield from (encode_batches([batch]) for batch in reader.read(numbers))
    except errors.RaylmError as error:
        yield _encode_error(error)

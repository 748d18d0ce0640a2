"""Runs plain functions as stages of a Ray Data pipeline.

Ray Data passes Arrow blocks between stages, so any value but a table travels as a pickle. A DataError travels the same
way and is raised at the end, because Ray Data would wrap it and log a traceback.
"""

import logging
import math
import pickle
import resource
import warnings
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import lru_cache
from typing import TYPE_CHECKING, Any, TypeVar

import pyarrow as pa

from raylm.cluster.connection import require_ray, uses_local_ray
from raylm.errors import DataError
from raylm.utils.log_level import choose_log_level

if TYPE_CHECKING:
    from ray import ObjectRef
    from ray.data import Dataset

logger = logging.getLogger(__name__)

_Row = dict[str, Any]
T = TypeVar("T")

_CPUS_PER_BACKGROUND_TASK = 8
"""One core tokenizes faster than most GPUs train, and a GPU usually comes with more than 8 cores."""
_CPUS_PER_READ_TASK = 4
_MAX_LOCAL_READ_TASKS = 8
_THREADS_PER_TASK = 128
"""A task's share of `ulimit -u`, beyond which Ray hangs. Its process has about 40 threads, and training needs room."""


def from_values(values: Sequence[object], *, block_bytes: int | None = 1) -> "Dataset":
    """Returns a Dataset in which each of these values gets its own task.

    Args:
        block_bytes: How much a task collects before passing it on. By default, each result gets its own task too.
            With None, a task passes on everything at once.
    """
    require_ray()
    import ray.data

    dataset = ray.data.from_items([pack_value(value) for value in values], override_num_blocks=len(values))
    dataset.context.target_max_block_size = block_bytes
    max_tasks = resource.getrlimit(resource.RLIMIT_NPROC)[0] // _THREADS_PER_TASK
    if uses_local_ray() and 0 < max_tasks < _share_cpus(1):
        dataset.context.execution_options.resource_limits = ray.data.ExecutionResources.for_limits(cpu=max_tasks)
    return dataset


def as_stage(function: Callable[[Any], Iterable[object]]) -> Callable[[_Row], Iterator[_Row]]:
    """Adapts a function for `Dataset.flat_map`. Ray's dashboard shows the stage under the function's name."""
    call = _share(function)

    def stage(row: _Row) -> Iterator[_Row]:
        try:
            yield from map(pack_value, call(row))
        except DataError as error:
            yield pack_value(error)

    stage.__name__ = function.__name__
    return stage


def as_table_stage(function: Callable[[Any], pa.Table]) -> Callable[[pa.Table], pa.Table]:
    """Adapts a function for `Dataset.map_batches`. Ray Data may join or split its tables before they're streamed."""
    call = _share(function)

    def stage(block: pa.Table) -> pa.Table:
        try:
            return pa.concat_tables(map(call, block.to_pylist()))
        except DataError as error:
            return pa.Table.from_pylist([pack_value(error)])

    stage.__name__ = function.__name__
    return stage


def _share(function: Callable[[Any], T]) -> Callable[[_Row], T]:
    """Returns a stand-in that's quick to unpickle. Ray Data does that for every task, and the function may hold a list
    of all files."""
    import ray

    reference = ray.put(function)

    def call(row: _Row) -> T:
        loaded: Callable[[Any], T] = load_shared(reference)
        logger.debug("running %s", loaded.__name__)
        return loaded(_unpack(row))

    return call


def stream_values(dataset: "Dataset", *, name: str) -> Iterator[Any]:
    """Runs a pipeline and yields its results as they arrive. Only the results of one task are in order. Ray reruns the
    tasks of a lost node.

    Args:
        name: The execution's name in Ray's dashboard.

    Raises:
        DataError: The data can't be read or used.
    """
    dataset.set_name(name)
    dataset.context.enable_progress_bars = False
    # A stage's limit on tasks is a share of the CPUs, which a small dataset doesn't reach on a large machine.
    warnings.filterwarnings("ignore", message="The maximum number of concurrent tasks", module="ray")
    ray_logger = logging.getLogger("ray.data")
    level = ray_logger.level  # which the user's own datasets keep
    ray_logger.setLevel(choose_log_level(logging.ERROR))
    try:
        for block in dataset.iter_batches(batch_size=None, batch_format="pyarrow"):
            yield from map(_unpack, block.to_pylist()) if "pickle" in block.column_names else [block]
    finally:
        ray_logger.setLevel(level)


def place_reads(*, is_local: bool, is_background: bool = False) -> dict[str, Any]:
    """Returns Ray's options for a stage that mostly waits for storage.

    Args:
        is_local: Whether it must stay on this node, because others don't have the files.
        is_background: See `place_work`.
    """
    import ray

    num_tasks = _share_cpus(_CPUS_PER_READ_TASK)
    # A cluster's head may have no CPUs. On a laptop, reserving one makes both stages share their processes.
    options: dict[str, Any] = {"num_cpus": 1 if uses_local_ray() and not is_background else 0}
    if is_local:
        num_tasks = min(num_tasks, _MAX_LOCAL_READ_TASKS)
        options["label_selector"] = {"ray.io/node-id": ray.get_runtime_context().get_node_id()}
    return {**options, "compute": ray.data.TaskPoolStrategy(size=num_tasks)}


def place_work(*, is_background: bool) -> dict[str, Any]:
    """Returns Ray's options for a stage that keeps a core busy.

    Args:
        is_background: Whether to run just a few tasks that reserve no CPU, since workers or trials may hold them all.
    """
    import ray.data

    # Without a selector of its own, Ray Data could fuse the stage with `place_reads`, and keep both on one node.
    options: dict[str, Any] = {"num_cpus": 0 if is_background else 1, "label_selector": {}}
    if is_background:
        options["compute"] = ray.data.TaskPoolStrategy(size=_share_cpus(_CPUS_PER_BACKGROUND_TASK))
    return options


def _share_cpus(cpus_per_task: int) -> int:
    import ray

    num_cpus: float = ray.cluster_resources().get("CPU", 1)
    return math.ceil(num_cpus / cpus_per_task)


@lru_cache(maxsize=6)  # two pipelines, each with two stages and a dataset
def load_shared(reference: "ObjectRef[Any]") -> Any:
    """Returns a value from the object store. The process keeps it, such as a dataset's tokenizer, for later tasks."""
    import ray

    return ray.get(reference)


def pack_value(value: object) -> _Row:
    """Returns the row that carries a value to the next stage, or to `stream_values`."""
    return {"pickle": pickle.dumps(value)}


def _unpack(row: _Row) -> Any:
    value = pickle.loads(row["pickle"])  # noqa: S301  (written by `pack_value`, within this Ray job)
    if isinstance(value, DataError):
        raise value
    return value

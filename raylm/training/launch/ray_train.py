"""Runs training/worker/main.py on Ray Train. Only this file and ray_reports.py import Ray Train."""

import contextlib
import itertools
import os
import socket
import time
import traceback
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from raylm.config.train import TrainConfig
from raylm.errors import ClusterError, TrainingError, first_line
from raylm.runs.checkpoints.layout import find_newest_checkpoint, list_checkpoints, remove_checkpoint
from raylm.runs.checkpoints.mirror import fetch_checkpoint, find_newest_in_mirror, is_copy
from raylm.runs.control import STOP_FILE
from raylm.runs.metrics import EventsWriter
from raylm.runs.run_dir import RunDir
from raylm.runs.worker_log import log_to_events
from raylm.training.job import WorkerData, WorkerJob, WorkerResult
from raylm.training.launch.failures import describe_loss, explain_error, find_lasting_error, record_failure
from raylm.training.launch.file_sync import send_files_to, send_small_files, start_receiver
from raylm.training.launch.nodes import (
    Resources,
    check_connections,
    choose_interface,
    count_cpus,
    limit_workers,
    make_unshared_error,
    open_port,
    read_node_resources,
)
from raylm.training.launch.ray_reports import report_to_ray_train
from raylm.utils.cluster import WORKER_ENVIRONMENT, set_default_variables, uses_local_ray
from raylm.utils.filesystem import get_basename, join_url
from raylm.utils.formatting import format_count
from raylm.utils.locks import lock_file
from raylm.utils.placement import describe_resources
from raylm.utils.ray_internals import (
    has_started_ray,
    is_preempted,
    limit_elastic_workers,
    make_controller_callback,
    make_torch_config,
    make_trainer_class,
    remove_placement_group_by_id,
)

if TYPE_CHECKING:
    import numpy as np
    from ray import ObjectRef
    from ray.actor import ActorHandle
    from ray.train import UserCallback
    from ray.train.torch import TorchConfig, TorchTrainer

    from raylm.data.batching.batch import PackedBatch
    from raylm.data.batching.reader import BatchIndices, FetchWindow
    from raylm.rollouts.collector import RolloutCollector

_FETCH_TIMEOUT_S = 3600.0
_SHORT_WAIT_S = 10.0
"""Wait for resources after which the run reports it."""
_CONTROLLER_ENVIRONMENT = {"RAY_TRAIN_HEALTH_CHECK_INTERVAL_S": "0.5"}
"""Ray Train needs one poll of the workers for the last report, and another one for their end. Its default is 2 s."""


@dataclass(frozen=True, slots=True)
class TrainData:
    """The data of all workers.

    rows: reference to the first window and the order of the run.
    evaluation: reference to `PreparedData.evaluation` and `PreparedData.prompts`.
    fetch_window: returns the later windows, if the run needs any (training/feeder.py).
    driver: actor that receives the files of nodes without a shared folder (file_sync.py).
    """

    rows: "ObjectRef"
    evaluation: "ObjectRef"
    fetch_window: "FetchWindow | None" = None
    resources: Resources = field(default_factory=lambda: Resources(1, 1, False))
    driver: "ActorHandle | None" = None


@dataclass(frozen=True, slots=True)
class _WorkerStart:
    """What a worker gets from rank 0.

    checkpoint: the checkpoint to start from.
    send: see `WorkerData.send`.
    """

    checkpoint: Path | None
    send: Callable[[Path], None] | None = None


def fit(job: WorkerJob, data: TrainData, resources: Resources, *, may_use_driver: bool = False) -> WorkerResult:
    """Runs a job on Ray Train. If a worker is lost, all workers restart from the newest complete checkpoint.

    may_use_driver: whether a single worker without a GPU may run in this process, if raylm has started Ray for it. Ray
    Train's own processes would take half of the time until the first step. Only the command line sets it: a worker
    seeds the random generators of its process, and ends the process if a step hangs. Raises the error that ended the
    workers, or TrainingError.
    """
    from ray import train

    config = job.config
    placement = config.cluster.placement
    if job.run.uri:
        data = replace(data, driver=start_receiver(job.run))
    runs_here = may_use_driver and uses_local_ray() and not resources.use_gpu and config.strategy == "single"
    if runs_here:
        scaling_config = train.ScalingConfig(num_workers=0)  # Ray's local mode
    else:
        scaling_config = train.ScalingConfig(
            num_workers=resources.num_workers,
            use_gpu=resources.use_gpu,
            resources_per_worker={**resources.per_worker, **placement.resources},
            accelerator_type=placement.accelerator_type,
            label_selector=dict(placement.label_selector) or None,
            placement_strategy=placement.strategy,
            elastic_resize_monitor_interval_s=config.cluster.resize_interval_s,
        )
    trainer_class = _build_trainer_class()
    trainer = trainer_class(
        _run_train_worker,
        train_loop_config={"job": job, "data": replace(data, resources=resources), "in_driver": runs_here},
        scaling_config=scaling_config,
        torch_config=_configure_process_group(config, resources),
        run_config=train.RunConfig(
            name=f"{time.strftime('%Y%m%d-%H%M%S')}-{os.getpid()}",
            storage_path=str(job.run.ray),
            worker_runtime_env={"env_vars": WORKER_ENVIRONMENT},
            failure_config=train.FailureConfig(max_failures=config.cluster.max_failures),
            callbacks=[_stop_on_lasting_errors(job), make_controller_callback(_StartTimeout(job, resources).update)],
        ),
    )
    if config.cluster.is_elastic and not runs_here:
        limit_elastic_workers(trainer, partial(limit_workers, placement, resources))
    try:
        with set_default_variables(_CONTROLLER_ENVIRONMENT):
            result = trainer.fit().return_value  # of rank 0; None if a worker has failed
        if result is None:
            raise TrainingError(
                str(job.run.path),
                "Ray Train ended the workers before they finished.",
                "Continue with training.resume=auto.",
            )
        return result
    except Exception as error:
        cause = _find_cause(error, job)
        record_failure(job.run, cause)
        raise cause from None


def _stop_on_lasting_errors(job: WorkerJob) -> "UserCallback":
    """Returns a callback for Ray Train's controller that ends the run if an error would occur again after a restart."""
    from ray.train import UserCallback

    class StopOnLastingErrors(UserCallback):
        def after_exception(self, run_context: object, worker_exceptions: dict[int, Exception]) -> None:
            """Ray Train does not restart workers after an error that a callback raises (ControllerError)."""
            errors = [explain_error(error, job, where=f"rank {rank}") for rank, error in worker_exceptions.items()]
            error = find_lasting_error(errors)
            if error is not None:
                raise error
            warning = f"The workers were lost and start again: {describe_loss(errors[0])}"
            EventsWriter(job.run.path).write("restarting the workers", warning=warning)

    return StopOnLastingErrors()


class _StartTimeout:
    """Reports which resources a run waits for, and ends it after `cluster.start_timeout_s`. By default, Ray Train waits
    forever. Runs in Ray Train's controller."""

    def __init__(self, job: WorkerJob, resources: Resources) -> None:
        cluster = job.config.cluster
        self._needed = (
            f"{format_count(cluster.min_workers, 'worker')} with {describe_resources(resources.per_worker)} each"
        )
        if cluster.placement.selects_nodes:
            self._needed += f" on nodes with {cluster.placement.describe()}"
        self._timeout_s = cluster.start_timeout_s
        self._run_dir = job.run.path
        self._is_reported = False
        self.waiting_since: float | None = None

    def update(self, is_waiting: bool) -> None:
        """Raises ClusterError if the run has waited for too long, or was asked to stop while it waits."""
        if not is_waiting:
            self.waiting_since = None
            self._is_reported = False
            return
        self.waiting_since = self.waiting_since or time.monotonic()
        waited_s = time.monotonic() - self.waiting_since
        if waited_s > self._timeout_s:
            raise ClusterError(
                "cluster.num_workers",
                f"the cluster had no free resources for {self._needed} within {self._timeout_s:.0f} s.",
                "See `ray status`. Use fewer or smaller workers, or a larger cluster.start_timeout_s.",
            )
        if waited_s > _SHORT_WAIT_S and (self._run_dir / STOP_FILE).exists():
            problem = f"the run was asked to stop while it waited for {self._needed}."
            raise ClusterError("cluster.num_workers", problem, "Continue with training.resume=auto.")
        if waited_s > _SHORT_WAIT_S and not self._is_reported:
            self._is_reported = True
            EventsWriter(self._run_dir).write(f"waiting for {self._needed}")


def _configure_process_group(config: TrainConfig, resources: Resources) -> "TorchConfig":
    """Returns Ray Train's configuration of the process group. On a cluster, each worker first checks its GPU, selects
    the network interface, and checks that it can reach the others."""
    from ray.train.torch import TorchConfig

    backend = _select_backend(config, resources)
    if uses_local_ray():
        return TorchConfig(backend=backend)
    return make_torch_config(backend, partial(_prepare_workers, use_gpu=resources.use_gpu))


def _prepare_workers(run_on_workers: Callable[..., list[Any]], *, use_gpu: bool) -> None:
    if use_gpu:
        run_on_workers(_check_worker_gpu)
    run_on_workers(choose_interface)
    ports = run_on_workers(open_port)
    run_on_workers(check_connections, ports)


def _check_worker_gpu() -> None:
    from raylm.utils.device import check_gpu

    check_gpu("cluster.use_gpu", "Or set cluster.use_gpu=false.")


def _build_trainer_class() -> "type[TorchTrainer]":
    """Returns Ray Train's trainer without two actors that raylm does not need. On two cores, they add 4 s to each run.

    DatasetsCallback starts an actor that splits datasets; each worker of raylm reads its own micro-batches.
    PlacementGroupCleanerCallback starts one that asks Ray's state API for dead controllers. A local Ray has no state
    API, so `free_placement_group` is used. A Ray that the user's program has started ends with it.
    """
    unneeded = ["DatasetsCallback"]
    if uses_local_ray() or has_started_ray():
        unneeded.append("PlacementGroupCleanerCallback")
    return make_trainer_class(without_callbacks=unneeded)


def free_placement_group(run: RunDir) -> None:
    """Removes the placement group of a run on a local Ray whose process was lost. Does nothing if it is already
    removed."""
    if run.placement_group.is_file():
        remove_placement_group_by_id(run.placement_group.read_text())
        run.placement_group.unlink()


def find_start_checkpoint(job: WorkerJob) -> Path | None:
    """Returns the newest checkpoint of the run, else the one that the run resumes from, else None."""
    if not job.run.uri:
        return find_newest_checkpoint(job.run.checkpoints) or job.start_from
    mirrored = find_newest_in_mirror(job.config.checkpoint.mirror or "")
    return job.run.checkpoints / get_basename(mirrored) if mirrored else job.start_from


def update_checkpoints(job: WorkerJob, start_from: Path | None) -> None:
    """Without a shared folder: copies the checkpoint to start from to this node, unless it is here. Deletes those that
    object storage does not have, because they belong to an older run in the same folder."""
    mirror = job.config.checkpoint.mirror or ""
    with lock_file(job.run.ranks / "lock", wait_s=_FETCH_TIMEOUT_S):  # the ranks of a node share its folder
        for path in list_checkpoints(job.run.checkpoints):
            if not is_copy(path, join_url(mirror, path.name)):
                remove_checkpoint(path)
        if start_from is not None:
            is_own = start_from.parent == job.run.checkpoints
            source = join_url(mirror, start_from.name) if is_own else job.config.training.resume or ""
            if not is_copy(start_from, source):
                fetch_checkpoint(source, start_from.parent)


def _select_backend(config: TrainConfig, resources: Resources) -> str:
    """Returns the backend of the process group. FSDP with CPU offloading also needs gloo, for the norm of gradients in
    host memory."""
    if not resources.use_gpu:
        return "gloo"
    return "cpu:gloo,cuda:nccl" if config.strategy == "fsdp" and config.fsdp.cpu_offload else "nccl"


def _run_train_worker(settings: dict[str, Any]) -> WorkerResult:
    """Runs in each Ray Train worker. Passes plain values to run_worker, which does not import Ray."""
    import ray.train
    import torch

    job: WorkerJob = settings["job"]
    data: TrainData = settings["data"]
    context = ray.train.get_context()
    rank = context.get_world_rank()
    world_size = context.get_world_size()
    group = ray.util.get_current_placement_group() if rank == 0 and uses_local_ray() else None
    if group:
        job.run.placement_group.write_text(group.id.hex())  # for `free_placement_group`
    with (
        _explain_errors(job, f"rank {rank} on {socket.gethostname()}"),
        _share_files(job, data.driver),
        log_to_events(job.run.path, rank=rank, is_driver=settings["in_driver"]),
    ):
        # Imported here, because the driver and Ray Train's controller import this file and need no model code.
        from raylm.training.worker.main import run_worker
        from raylm.utils.device import keep_freed_memory

        if data.resources.use_gpu:
            device = ray.train.torch.get_device()
        else:
            device = torch.device("cpu")
            keep_freed_memory()
        cpus_per_rank = max(1, count_cpus() // context.get_local_world_size())
        torch.set_num_threads(data.resources.threads or cpus_per_rank)
        start = _agree_on_start(job, data, rank=rank, world_size=world_size)
        job = replace(job, start_from=start.checkpoint)
        worker_data = _build_worker_data(job, data, rank=rank, world_size=world_size)
        report = None if settings["in_driver"] else partial(report_to_ray_train, job.run)
        result = run_worker(
            job,
            replace(worker_data, send=start.send, report=report),
            device,
            rank=rank,
            world_size=world_size,
            is_node_preempted=is_preempted,
            host_share=data.resources.compute_host_share(read_node_resources()),
        )
    return replace(result, node_id=ray.get_runtime_context().get_node_id())


def _build_worker_data(job: WorkerJob, data: TrainData, *, rank: int, world_size: int) -> WorkerData:
    """Returns the functions that read the data of one rank."""
    import ray

    from raylm.data.batching.prefetch import BatchReader
    from raylm.data.batching.reader import StepReader

    config = job.config
    evaluation, prompts = ray.get(data.evaluation)
    table, order = ray.get(data.rows)
    steps = StepReader(table, order, data.fetch_window, job.read_window_start())

    def start_collector() -> "RolloutCollector":
        """Starts the engines. Called when the model is on its device, because vLLM measures the free memory."""
        from raylm.rollouts.collector import RolloutCollector
        from raylm.rollouts.engine import start_engines

        assert config.rollout is not None
        engines = []
        if prompts is not None or not config.rollout.replay:
            engines = start_engines(
                config,
                use_gpu=data.resources.use_gpu,
                gpu_fraction=data.resources.engine_gpu_share,
                run_dir=job.run.path,
            )
        return RolloutCollector(config, job.run.rollouts, steps, engines, prompts, attempt=job.attempt_number)

    rollouts = start_collector if config.rollout and rank == 0 else None
    if config.objective.is_online:
        assert config.rollout is not None
        interval = config.rollout.steps_per_generation  # a resumed run may generate the whole batch of its step
        return WorkerData(rollouts=rollouts, find_window_start=lambda step: steps.find_start(step - step % interval))
    reader = BatchReader(config.model)
    micro_batch_size = config.training.micro_batch_size
    start_step = job.read_start_step()

    def read(batches: "Iterable[BatchIndices]") -> "Iterator[PackedBatch]":
        return reader.read(itertools.islice(batches, rank, None, world_size))

    def train() -> "Iterator[PackedBatch]":
        return read(steps.iter_batches(micro_batch_size, start_step=start_step))

    def evaluate() -> "Iterator[PackedBatch]":
        return read(StepReader(*evaluation).iter_batches(micro_batch_size))

    def reference(known_digests: "np.ndarray") -> "Iterator[PackedBatch]":
        all_steps = StepReader(table, order, data.fetch_window)
        yield from read(all_steps.iter_missing_batches(known_digests, packed_length=config.packed_length))
        if evaluation:
            yield from (batch for batch in evaluate() if not set(batch.digests.tolist()) <= set(known_digests.tolist()))

    return WorkerData(train, evaluate if evaluation else None, reference, rollouts, find_window_start=steps.find_start)


def _share_files(job: WorkerJob, driver: "ActorHandle | None") -> AbstractContextManager[None]:
    """Checks that this node sees the run directory. With results in object storage, sends its own files to the driver
    instead. Raises ClusterError."""
    import ray.train

    if job.run.attempt_marker.is_file():
        return contextlib.nullcontext()
    if driver is None:
        raise make_unshared_error(job.run, [socket.gethostname()])
    if ray.train.get_context().get_local_rank() > 0:
        return contextlib.nullcontext()
    return send_small_files(job.run, driver)


@contextlib.contextmanager
def _explain_errors(job: WorkerJob, where: str) -> Iterator[None]:
    """Adds the cause and the rank to an error, and raises it.

    Ray Train then ends all workers immediately, even if they wait for this one in a collective.
    """
    try:
        yield
    except Exception as error:
        explained = explain_error(error, job, where=where)
        if explained is error:
            error.add_note(f"Raised by {where}:\n{traceback.format_exc()}")  # the driver does not get the traceback
        raise explained from None


def _agree_on_start(job: WorkerJob, data: TrainData, *, rank: int, world_size: int) -> _WorkerStart:
    """Returns where this worker starts.

    Rank 0 selects the checkpoint for all ranks, because cached directory listings can differ between nodes.
    """
    import ray
    from ray.train.collective import broadcast_from_rank_zero

    selected = None
    send = None
    if rank == 0:
        start_from = find_start_checkpoint(job)
        if job.run.uri:
            update_checkpoints(job, start_from)
        if world_size == 1:
            return _WorkerStart(start_from)
        receiver = start_receiver(job.run) if job.run.uri else None
        # A reference, because Ray Train broadcasts only up to 1 kB.
        selected = start_from, ray.put((receiver, ray.get_runtime_context().get_node_id()))
    start_from, reference = broadcast_from_rank_zero(selected)
    receiver, first_node = ray.get(reference)
    if receiver and ray.get_runtime_context().get_node_id() != first_node:
        update_checkpoints(job, start_from)
        send = send_files_to(receiver, job.run)
    return _WorkerStart(start_from, send)


def _find_cause(error: Exception, job: WorkerJob) -> Exception:
    """Returns the error that ended a run. Ray Train wraps it in its own error."""
    failures = getattr(error, "worker_failures", None)
    if not failures:
        failure = getattr(error, "controller_failure", error)
        # A RayTaskError: a worker could not start, for example because raylm is not installed there.
        return explain_error(getattr(failure, "cause", failure), job, where="a worker")
    signs = ("ActorDied", "WorkerDied", "WorkerHealthCheck")
    lost = [failure for failure in failures.values() if any(sign in type(failure).__name__ for sign in signs)]
    if not lost:
        return next(iter(failures.values()))
    reason = job.run.stuck.read_text() if job.run.stuck.is_file() else first_line(lost[0])
    return TrainingError(
        "training",
        f"workers were lost more often than cluster.max_failures allows: {reason}",
        "Continue with training.resume=auto.",
    )

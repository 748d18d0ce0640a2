"""Launches the worker function on Ray Train: what training/run.py passes to `TorchTrainer`."""

import contextlib
import math
import os
import re
import socket
import time
from collections.abc import Iterator
from dataclasses import replace
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from raylm.cluster.connection import WORKER_ENVIRONMENT, is_on_cluster, quiet_ray, uses_local_ray
from raylm.cluster.ray_internals import (
    is_preempted,
    limit_elastic_workers,
    make_controller_callback,
    skip_dataset_manager,
    skip_placement_group_cleaner,
    use_controller,
)
from raylm.cluster.waiting import ResourceWait, describe_wait, has_room
from raylm.config.train import TrainConfig
from raylm.console.worker_log import log_to_events
from raylm.errors import ClusterError, RunDirError, StepError, TrainingError
from raylm.models.files.opened import hold_models
from raylm.runs.checkpoints.layout import find_newest_checkpoint, find_newest_step
from raylm.runs.events import Message, Phase, PhaseStart
from raylm.runs.run_dir import RunDir
from raylm.storage.paths import AnyPath
from raylm.trainer.channel import Channel, open_channel
from raylm.trainer.job import Launcher, Resources, WorkerJob, WorkerResult
from raylm.trainer.supervisor import Request
from raylm.training.launch.controller import take_controller
from raylm.training.launch.failures import (
    describe_lost_workers,
    explain_error,
    explain_worker_errors,
    find_first_step_crash,
    find_non_retryable_error,
    is_crash,
    is_worker_lost,
    is_worker_preempted,
    record_failure,
)
from raylm.training.launch.nodes import (
    check_connections,
    choose_interface,
    count_cpus,
    limit_workers,
    make_unshared_error,
    make_worker_demand,
    open_port,
    read_node_resources,
    wait_for_results,
)
from raylm.training.launch.startup import import_model_code

if TYPE_CHECKING:
    from ray.train import Result, UserCallback
    from ray.train.torch import TorchConfig, TorchTrainer

    from raylm.trainer.data import WorkerData


def train_func(train_loop_config: dict[str, Any]) -> WorkerResult:
    """Runs in each Ray Train worker, and calls `train_worker` with its rank and device. After a lost worker, Ray Train
    calls it again on all ranks, which continue from the newest complete checkpoint."""
    import ray.train
    import torch
    from ray.train.collective import barrier

    quiet_ray()
    job: WorkerJob = train_loop_config["job"]
    cluster = job.config.cluster
    context = ray.train.get_context()
    rank = context.get_world_rank()
    world_size = context.get_world_size()
    node_id = ray.get_runtime_context().get_node_id()
    with (
        open_channel(train_loop_config["supervisor"], rank=rank, timeout_s=cluster.stuck_timeout_s) as channel,
        explain_worker_errors(channel),
        log_to_events(channel.send, rank=rank, is_driver=False),
        hold_models(job.models),
    ):
        if rank == 0 and uses_local_ray() and (group := ray.util.get_current_placement_group()):
            job.run_dir.placement_group.write_text(group.id.hex())  # for `free_placement_group`
        _prepare_folder(job.run_dir)
        import_model_code(job.config, owns_process=True)
        from raylm.trainer.first_collective import run_first_collective
        from raylm.trainer.main import train_worker

        device = ray.train.torch.get_device() if job.resources.use_gpu else torch.device("cpu")
        cpus_per_rank = max(1, count_cpus() // context.get_local_world_size())
        torch.set_num_threads(job.resources.threads or cpus_per_rank)
        _set_subgroup_timeout(job.config)
        if world_size > 1:
            run_first_collective(device, barrier, timeout_s=cluster.first_collective_timeout_s)
        result = train_worker(
            replace(job, start_from=_agree_on_start(job, rank=rank)),
            ray.get(train_loop_config["data"]),
            device,
            channel,
            world_size=world_size,
            launcher=Launcher("Ray Train", node_id),
            is_node_preempted=is_preempted,
            host_share=job.resources.compute_host_share(read_node_resources()),
            report=_report_to_ray_train,
        )
    return replace(result, node_id=node_id)


def configure_trainer(job: WorkerJob, data: "WorkerData", channel: Channel) -> dict[str, Any]:
    """Returns `TorchTrainer`'s keyword arguments for a job."""
    import ray
    from ray import train

    cluster = job.config.cluster
    placement = cluster.placement
    restarts = _Restarts(job, channel)
    wait = _WorkerWait(job, channel)
    return {
        "train_loop_config": {"job": job, "data": ray.put(data), "supervisor": channel.supervisor},
        "scaling_config": train.ScalingConfig(
            num_workers=job.resources.num_workers,
            use_gpu=job.resources.use_gpu,
            resources_per_worker={**job.resources.per_worker, **placement.resources},
            accelerator_type=placement.accelerator_type,
            label_selector=dict(placement.label_selector) or None,
            placement_strategy=placement.strategy,
            elastic_resize_monitor_interval_s=cluster.resize_interval_s,
        ),
        "torch_config": _configure_process_group(job.config, job.resources),
        "run_config": train.RunConfig(
            name=_name_attempt(job.run_dir),
            storage_path=str(job.run_dir.ray),
            worker_runtime_env={"env_vars": WORKER_ENVIRONMENT},
            failure_config=train.FailureConfig(max_failures=-1),  # `_Restarts` counts them
            callbacks=[
                _make_error_callback(restarts),
                make_controller_callback(restarts.update),
                make_controller_callback(wait.update),
            ],
        ),
    }


@contextlib.contextmanager
def guard(trainer: "TorchTrainer", job: WorkerJob) -> Iterator[None]:
    """Wraps `trainer.fit()`. Ctrl-C stops with a checkpoint instead of aborting, and an elastic run counts only its own
    nodes. If training fails, marks the run as failed and raises the worker's own error."""
    from ray.exceptions import RayError
    from ray.train import TrainingFailedError

    use_controller(trainer, take_controller)
    skip_dataset_manager(trainer)
    if not is_on_cluster():
        skip_placement_group_cleaner(trainer)  # `free_placement_group` replaces it
    if job.config.cluster.is_elastic:
        limit_elastic_workers(trainer, partial(limit_workers, job.config.cluster.placement, job.resources))
    with record_failure(job.run_dir):
        try:
            yield
        except (TrainingFailedError, RayError) as error:
            raise _find_cause(error, job) from None


def collect_result(job: WorkerJob, fitted: "Result") -> WorkerResult:
    """Returns rank 0's result, once this machine sees the checkpoint that the workers wrote.

    Raises:
        TrainingError: Ray Train stopped the workers before they finished.
        ClusterError: It doesn't appear on this machine in time.
    """
    result: WorkerResult | None = fitted.return_value
    if result is None:
        problem = "Ray Train stopped the workers before they finished."
        raise TrainingError(str(job.run_dir.store), problem, "Continue with resume=auto.")
    wait_for_results(job.run_dir.path, partial(_find_missing_checkpoint, job, result))
    return result


def _name_attempt(run: RunDir) -> str:
    """Returns the name for Ray Train's logs and metrics. It's unique, or Ray Train would restore an earlier attempt."""
    name = re.sub(r"[^A-Za-z0-9_.-]", "_", run.path.name)[:100]
    return f"{name}-{time.strftime('%Y%m%d-%H%M%S')}-{os.getpid()}"


def _find_missing_checkpoint(job: WorkerJob, result: WorkerResult) -> str | None:
    """Describes the last checkpoint if this machine can't see it yet, or returns None."""
    if find_newest_step(job.run_dir.checkpoints) < result.saved_step:
        return f"the checkpoint for step {result.saved_step}"
    return None


class _Restarts:
    """Ends a run instead of restarting its workers if that wouldn't help. Runs in Ray Train's controller, which stops
    when a callback raises an error. Ray Train's own limit would count failures over the run's whole life."""

    def __init__(self, job: WorkerJob, channel: Channel) -> None:
        self._job = job
        self._channel = channel
        self._errors: list[Exception] = []
        self._saved_step = 0
        self._num_failures = 0

    def note_errors(self, errors: dict[int, Exception]) -> None:
        """Raises an error that would recur after a restart. During a preemption, one failure is reported many times."""
        self._errors = [explain_error(error, self._job, where=f"rank {rank}") for rank, error in errors.items()]
        if fatal := find_non_retryable_error(self._errors) or find_first_step_crash(errors, self._job.run_dir):
            raise fatal

    def update(self, is_waiting: bool) -> None:
        """Counts a failure as its restart begins, and raises its error after too many since the last checkpoint."""
        if not (is_waiting and self._errors):
            return
        run = self._job.run_dir
        cluster = self._job.config.cluster
        errors = self._errors
        self._errors = []
        if (step := run.read_saved_step() or 0) != self._saved_step:
            self._saved_step = step
            self._num_failures = 0
        if not any(map(is_worker_preempted, errors)):
            self._num_failures += 1
        cause = describe_lost_workers(errors, run)
        if self._num_failures > cluster.max_failures:
            if not any(map(is_worker_lost, errors)):
                raise errors[0]
            problem = f"workers were lost more often than cluster.max_failures allows between checkpoints: {cause}."
            kind = StepError if all(map(is_crash, errors)) else TrainingError
            raise kind("training", problem, "Fix the cause, then continue with resume=auto.")
        if self._channel.silent_s > cluster.stuck_timeout_s / 2:
            cause = f"the driver's node didn't answer them for {self._channel.silent_s:.0f} s. It may be overloaded"
        self._channel.send(PhaseStart(Phase.RESTARTING_WORKERS))
        self._channel.send(Message(warning=f"The workers were lost and are restarting: {cause}"))


def _make_error_callback(restarts: _Restarts) -> "UserCallback":
    from ray.train import UserCallback

    class NoteErrors(UserCallback):
        def after_exception(self, run_context: object, worker_exceptions: dict[int, Exception]) -> None:
            restarts.note_errors(worker_exceptions)

    return NoteErrors()


class _WorkerWait:
    """Follows a run's waits for its workers' resources. Runs in Ray Train's controller."""

    def __init__(self, job: WorkerJob, channel: Channel) -> None:
        self._workers = make_worker_demand(job.config.cluster, job.resources)
        # A trial may be waiting for the ones before it, so only its sweep can tell that there's no progress.
        self._timeout_s = math.inf if job.is_trial else job.config.cluster.start_timeout_s
        self._channel = channel
        self._wait: ResourceWait | None = None
        self._is_reported = False
        self._is_first_call = True

    def update(self, is_waiting: bool) -> None:
        """Raises ClusterError if the run has waited for too long, or was asked to stop while it waits."""
        request = self._channel.poll()  # also keeps `silent_s` up to date
        if not is_waiting:
            self._wait = None
            self._is_reported = False
            return
        self._wait = self._wait or ResourceWait(self._timeout_s)
        if self._wait.is_overdue:
            raise self._wait.make_error(self._workers)
        if self._wait.is_long and request is Request.STOP:
            problem = f"the run was asked to stop while {describe_wait(self._workers)}."
            raise ClusterError(self._workers.where, problem, "Continue with resume=auto.")
        # The controller is about to block for a minute. After a restart, the run may still hold its own resources.
        is_full = self._is_first_call and not has_room(self._workers)
        self._is_first_call = False
        if not self._is_reported and (self._wait.is_long or is_full):
            self._is_reported = True
            self._channel.send(PhaseStart(Phase.WAITING_FOR_WORKERS, describe_wait(self._workers)))


def _configure_process_group(config: TrainConfig, resources: Resources) -> "TorchConfig":
    """Returns Ray Train's configuration of the process group. On a cluster, each worker first checks its GPU, selects
    the network interface, and checks that it can reach the others."""
    from ray.train.torch import TorchConfig

    backend = _select_backend(config, resources)
    timeout_s = _compute_collective_timeout_s(config)
    if uses_local_ray():
        return TorchConfig(backend=backend, timeout_s=timeout_s)
    torch_backend: Any = TorchConfig().backend_cls

    class CheckingBackend(torch_backend):
        def on_start(self, worker_group: Any, backend_config: TorchConfig) -> None:
            """Runs the checks before the process group is created. In `train_func`, they'd be too late."""
            if resources.use_gpu:
                worker_group.execute(_check_worker_gpu)
            worker_group.execute(choose_interface)
            ports = worker_group.execute(open_port)
            worker_group.execute(check_connections, ports)
            super().on_start(worker_group, backend_config)

    class CheckingConfig(TorchConfig):
        @property
        def backend_cls(self) -> type:
            return CheckingBackend

    return CheckingConfig(backend=backend, timeout_s=timeout_s)


def _compute_collective_timeout_s(config: TrainConfig) -> int:
    """Lets the heartbeat notice a hang first, since it names the rank. Ranks may take half an hour to load a model."""
    return max(1800, math.ceil(config.cluster.stuck_timeout_s) + 60)


def _set_subgroup_timeout(config: TrainConfig) -> None:
    """Applies the timeout to the groups that DeepSpeed and device meshes create, which don't inherit it."""
    from torch.distributed import distributed_c10d

    for default in ("default_pg_timeout", "default_pg_nccl_timeout"):
        setattr(distributed_c10d, default, timedelta(seconds=_compute_collective_timeout_s(config)))


def _check_worker_gpu() -> None:
    from raylm.utils.device import check_gpu

    check_gpu("cluster.use_gpu", "Or set use_gpu=false.")


def free_placement_group(run: RunDir) -> None:
    """Removes the placement group, if any, that a run's lost process left behind on a local Ray instance."""
    from ray import PlacementGroupID
    from ray.util.placement_group import PlacementGroup, placement_group_table, remove_placement_group

    if run.placement_group.is_file():
        group = PlacementGroup(PlacementGroupID.from_hex(run.placement_group.read_text()))
        if placement_group_table(group).get("state") not in (None, "REMOVED"):
            remove_placement_group(group)
        run.placement_group.unlink()


def _select_backend(config: TrainConfig, resources: Resources) -> str:
    """Returns the backend of the process group.

    GPU workers also need gloo to compute the norm of offloaded gradients, and to wait for rollouts. A rank that waits
    in NCCL keeps its GPU busy, which slows down an engine on the same GPU.
    """
    if not resources.use_gpu:
        return "gloo"
    offloads_gradients = config.strategy == "fsdp" and config.fsdp.cpu_offload
    return "cpu:gloo,cuda:nccl" if offloads_gradients or config.rollout else "nccl"


def _prepare_folder(run: RunDir) -> None:
    """Checks that this node sees the run directory. A run in object storage only needs a folder for temporary files.

    Raises:
        RaylmError: This node doesn't see the run directory, or can't create the folder.
    """
    if not (run.uri or run.attempt_marker.is_file()):
        raise make_unshared_error(run, [socket.gethostname()])
    try:
        run.path.mkdir(mode=0o700, parents=True, exist_ok=True)
    except OSError as error:
        problem = f"cannot be created on {socket.gethostname()}: {error.strerror}."
        raise RunDirError(str(run.path), problem, "Set HF_HOME to a path that every node can write to.") from None


def _agree_on_start(job: WorkerJob, *, rank: int) -> AnyPath | None:
    """Returns the checkpoint to start from. Rank 0 chooses, because cached listings can differ between nodes."""
    from ray.train.collective import broadcast_from_rank_zero

    newest = find_newest_checkpoint(job.run_dir.checkpoints) if rank == 0 else None
    return broadcast_from_rank_zero(newest) or job.start_from


def _find_cause(error: Exception, job: WorkerJob) -> Exception:
    """Returns the error that ended a run. Ray Train wraps it in its own error."""
    failure = getattr(error, "controller_failure", error)
    # A RayTaskError: a worker could not start, for example because raylm is not installed there.
    return explain_error(getattr(failure, "cause", failure), job, where="a worker")


def _report_to_ray_train(metrics: dict[str, float], checkpoint: AnyPath | None) -> None:
    """Calls `ray.train.report` for trainer/callbacks/reports.py.

    Ray Train accepts only checkpoints in its own folder, and refuses to restore its state if one of them is missing.
    But raylm deletes old checkpoints, and a copy would double the time and the space. So Ray Train gets a pointer that
    is never deleted: a folder whose metadata holds the checkpoint's location. The location is in the metrics too,
    because without a shared folder, the pointer exists only on rank 0's node.
    """
    from ray import train

    if checkpoint is None:
        train.report(metrics)
        return
    location = str(checkpoint)
    folder = Path(train.get_context().get_storage().experiment_fs_path, checkpoint.name)
    folder.mkdir(parents=True, exist_ok=True)
    pointer = train.Checkpoint.from_directory(folder)
    pointer.set_metadata({"checkpoint": location})
    train.report(
        {**metrics, "checkpoint": location},
        pointer,
        checkpoint_upload_mode=train.CheckpointUploadMode.NO_UPLOAD,
        delete_local_checkpoint_after_upload=False,
    )

"""Exports a checkpoint after the workers have released their GPUs, for runs, sweeps and `raylm export`.

A local run exports in the driver. On a cluster, the driver may be on a head node with little memory, so a Ray actor
without GPUs exports instead. It prefers rank 0's node, which already has the base model.
"""

import logging
import socket
import threading
import traceback
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from contextvars import ContextVar
from dataclasses import replace
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

from raylm.cluster.connection import WORKER_ENVIRONMENT, is_on_cluster
from raylm.cluster.node_calls import get_results, start_actor
from raylm.cluster.placement import Demand, Node, Placement, can_grow, list_nodes
from raylm.cluster.waiting import request_node
from raylm.config.shared import ClusterConfig
from raylm.config.train import TrainConfig
from raylm.console.worker_log import log_to_events
from raylm.errors import ClusterError, HostMemoryError, RaylmError
from raylm.models.files.opened import ModelFiles, hold_models, list_held_models
from raylm.runs.checkpoints.layout import format_export_command, read_meta
from raylm.runs.control import REQUESTED
from raylm.runs.events import EVENTS_FILE, Message, Phase, PhaseStart, Send, append_event
from raylm.runs.metrics import METRICS_FILE
from raylm.runs.outputs import check_uploads, is_occupied, stage_output
from raylm.runs.run_dir import OTHER_TOOLS_FILE, RunDir
from raylm.runs.storage import open_existing_run, upload_history
from raylm.storage.paths import AnyPath, to_location
from raylm.trainer.channel import open_channel
from raylm.trainer.job import WorkerJob, WorkerResult
from raylm.trainer.supervisor import Supervisor
from raylm.training.launch.failures import describe_lost_worker, explain_in_phase, record_failure
from raylm.training.launch.nodes import count_cpus, wait_for_results
from raylm.training.supervisor import RunSupervisor, open_supervisor
from raylm.utils.cores import read_requested_threads
from raylm.utils.formatting import quote_argument
from raylm.utils.garbage import freeze_imports

if TYPE_CHECKING:
    from ray.actor import ActorHandle

    from raylm.exporting.checkpoint import ExportResult

logger = logging.getLogger(__name__)

T = TypeVar("T")

_NEEDED_FILES = (METRICS_FILE, EVENTS_FILE, OTHER_TOOLS_FILE)
_LOCAL_EXPORT = threading.Lock()
"""transformers patches global state while it loads a model, and runs in several threads can end together."""
_WAITING: ContextVar["tuple[str, ActorHandle] | None"] = ContextVar("exporter", default=None)
"""The exporter that was started early, with its node."""


@contextmanager
def keep_exporter_ready(config: TrainConfig) -> Iterator[None]:
    """Starts the export's process now, so that it imports PyTorch while the workers do.

    It only does so if the cluster has one worker node. With more, it might keep an unused node from scaling down.
    """
    if config.export.enabled and is_on_cluster():
        nodes = _select_workers(list_nodes(), config.cluster.placement)
        if len(nodes) == 1:
            _WAITING.set((nodes[0].id, _start_exporter(nodes[0].id)))
    try:
        yield
    finally:
        _WAITING.set(None)  # an actor ends with its last handle


def export_trained_model(job: WorkerJob, result: WorkerResult) -> "ExportResult | None":
    """Exports the checkpoint that `export.which` selects. Call it on the driver after the workers have ended.

    Returns None if `export.enabled` is false or the user has stopped the run. If the export fails, marks the run as
    failed and raises the error.
    """
    if not job.config.export.enabled or result.stopped == REQUESTED:
        return None
    from raylm.exporting.checkpoint import select_checkpoint  # imports PyTorch

    append_event(job.run_dir.path, PhaseStart(Phase.EXPORTING))
    with record_failure(job.run_dir):
        upload_history(job.run_dir)  # another node reads the model card's metrics from there
        checkpoint = select_checkpoint(job.config, job.run_dir) or job.start_from
        assert checkpoint is not None, "a run ends with a checkpoint"
        return run_export(job.config, job.run_dir, checkpoint, node_id=result.node_id)


def run_export(
    config: TrainConfig,
    run: RunDir,
    checkpoint: AnyPath,
    output: AnyPath | None = None,
    *,
    node_id: str | None = None,
    stays_here: bool = False,
) -> "ExportResult":
    """Exports a checkpoint in this process, or in a Ray actor on a cluster. Both raise the same errors.

    Args:
        output: See `export_checkpoint`.
        node_id: The node to prefer.
        stays_here: Whether to use this process even on a cluster.
    """
    if stays_here or not is_on_cluster():
        with _LOCAL_EXPORT:
            return _export_here(config, run, checkpoint, output, partial(append_event, run.path), is_driver=True)
    command = format_export_command(run.store, read_meta(checkpoint).step)
    if output:
        command += f" --output {quote_argument(to_location(output))}"
    remedy = f"The checkpoint is complete. Once the cluster has a node with more memory, run `{command}`."
    with open_supervisor(RunSupervisor, run, is_actor=True) as supervisor, open_channel(supervisor) as channel:
        export = partial(_export_in_actor, config, list_held_models(), run, checkpoint, output, supervisor)
        exported = call_on_worker(export, config.cluster, channel.send, remedy, node_id)
    wait_for_output(output or run.store / run.export.name)
    return exported


def wait_for_output(output: AnyPath) -> None:
    """Waits until this machine sees what another node has written to a shared folder."""
    if isinstance(output, Path):
        wait_for_results(output.parent, lambda: None if is_occupied(output) else output.name)


def wait_for_worker_nodes(cluster: ClusterConfig) -> list[Node]:
    """Returns the nodes that can run a worker. If there are none and the cluster can grow, asks for one first."""
    if can_grow(list_nodes()):
        remedy = "Or run `raylm export` with RAY_ADDRESS=local, to use this machine."
        request_node(Demand("worker", 1, {"CPU": 1}, cluster.placement, "the export", remedy), cluster.start_timeout_s)
    return _select_workers(list_nodes(), cluster.placement)


def choose_export_node(
    nodes: Sequence[Node], placement: Placement, preferred: str | None, lost: Collection[str]
) -> str:
    """Returns the id of the preferred node if it's still there, or else of the worker node with the most memory.

    Nodes that can't run a worker, such as the head, are the last resort.

    Args:
        lost: Nodes where an earlier try at this export died.
    """
    worker_nodes = _select_workers(nodes, placement)

    def rate(node: Node) -> tuple[bool, bool, bool, float]:
        return node in worker_nodes, node.id not in lost, node.id == preferred, node.resources.get("memory", 0)

    return max(nodes, key=rate).id


def call_on_worker(
    work: Callable[[], T], cluster: ClusterConfig, send: Send, remedy: str, node_id: str | None = None
) -> T:
    """Calls a function in an actor, and repeats it up to `cluster.max_failures` times if its process or node is lost.

    Ray's own retries would repeat a call that runs out of memory forever, and its soft node affinity would fall back to
    the head node. The actor reserves no CPU, because a queued job may take them all as soon as the workers end.

    Args:
        send: Gets a warning for each restart.
        remedy: The advice if it runs out of memory or is lost too often.
        node_id: The node to prefer.
    """
    import ray
    from ray import exceptions

    threads = read_requested_threads()
    lost: list[str] = []
    while True:
        wait_for_worker_nodes(cluster)
        node = choose_export_node(list_nodes(), cluster.placement, node_id, lost)
        hostnames = {entry["NodeID"]: entry["NodeManagerHostname"] for entry in ray.nodes()}
        logger.info("exporting on %s", hostnames[node])
        exporter = _take_exporter(node)
        try:
            result: T = get_results([exporter.call.remote(work, threads)])[0]
            return result
        except (exceptions.RayActorError, exceptions.ActorUnschedulableError) as error:
            lost.append(node)
            if len(lost) > cluster.max_failures:
                problem = f"was lost more often than cluster.max_failures allows: {describe_lost_worker(error)}."
                raise ClusterError("the export", problem, remedy) from None
            send(Message(warning=f"The export was lost and is restarting: {describe_lost_worker(error)}"))
        except exceptions.OutOfMemoryError as error:
            raise HostMemoryError("the export", f"was killed: {describe_lost_worker(error)}.", remedy) from None
        finally:
            ray.kill(exporter)  # after Ctrl-C, it must not keep writing into an unlocked run directory


def _select_workers(nodes: Sequence[Node], placement: Placement) -> list[Node]:
    return [node for node in placement.select(nodes) if node.resources.get("CPU")]


def _take_exporter(node: str) -> "ActorHandle":
    """Returns the waiting exporter if it's on this node and has survived the run, or else a new one."""
    import ray

    if waiting := _WAITING.get():
        _WAITING.set(None)
        with suppress(ray.exceptions.RayError):
            if waiting[0] == node and ray.get(waiting[1].__ray_ready__.remote()):
                return waiting[1]
    return _start_exporter(node)


def _start_exporter(node: str) -> "ActorHandle":
    return start_actor(node, Exporter, runtime_env={"env_vars": {**WORKER_ENVIRONMENT, "CUDA_VISIBLE_DEVICES": ""}})


class Exporter:
    """The actor that runs one export or conversion."""

    def __init__(self) -> None:
        with freeze_imports("torch"):
            import_module("raylm.exporting.checkpoint")
            import_module("peft")

    def call(self, work: Callable[[], T], threads: int | None) -> T:
        import torch

        torch.set_num_threads(threads or count_cpus())  # Ray's default is one thread
        try:
            return work()
        except Exception as error:
            if not isinstance(error, RaylmError):  # the driver does not get the traceback
                error.add_note(f"Raised by the export on {socket.gethostname()}:\n{traceback.format_exc()}")
            raise


def _export_in_actor(
    config: TrainConfig,
    models: Sequence[ModelFiles],
    run: RunDir,
    checkpoint: AnyPath,
    output: AnyPath | None,
    supervisor: Supervisor,
) -> "ExportResult":
    """Exports inside the Ray actor. A run in object storage gets a temporary copy of the files that this needs."""
    if output:
        check_uploads(output)  # this node has its own credentials
    with hold_models(models), ExitStack() as stack, open_channel(supervisor) as channel:
        local = stack.enter_context(open_existing_run(run.store, _NEEDED_FILES))
        here = replace(run, path=local.path) if run.uri else run
        return _export_here(config, here, checkpoint, output, channel.send, is_driver=False)


def _export_here(
    config: TrainConfig, run: RunDir, checkpoint: AnyPath, output: AnyPath | None, send: Send, *, is_driver: bool
) -> "ExportResult":
    import torch

    from raylm.exporting.checkpoint import export_checkpoint

    try:
        # Loading a model draws random numbers, and the driver is the user's process.
        with log_to_events(send, rank=0, is_driver=is_driver), torch.random.fork_rng(devices=[]):
            if output is None:
                return export_checkpoint(config, run, checkpoint, send=send)
            with stage_output(output) as folder:
                exported = export_checkpoint(config, run, checkpoint, folder, send=send)
            return replace(exported, export_dir=to_location(output))
    except Exception as error:
        explained = explain_in_phase(error, phase=Phase.EXPORTING, where=f"the export on {socket.gethostname()}")
        if explained is error:
            raise
        raise explained from None

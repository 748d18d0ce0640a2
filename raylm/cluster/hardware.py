"""Finds out which GPUs and how much memory a cluster's nodes have free."""

import logging
import os
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from raylm.cluster.connection import is_connected
from raylm.cluster.discovery import LOCAL
from raylm.cluster.gpus import GpuStatus, list_avoided_gpus, read_visible_gpus
from raylm.cluster.node_calls import call_on_nodes
from raylm.cluster.nodes import find_nodes
from raylm.cluster.placement import Node, Placement, can_grow
from raylm.cluster.ray_internals import read_free_resources
from raylm.utils.cores import read_host_bytes

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Gpu:
    """A kind of GPU.

    Attributes:
        memory_bytes: The VRAM that a new process can use.
        capability: CUDA's compute capability, such as (7, 5) for a T4.
        is_busy: Whether a program that Ray doesn't know about is using it.
        idle_bytes: The VRAM that would be available without that program, or 0 if unknown.
    """

    name: str
    memory_bytes: int
    capability: tuple[int, int] = (8, 0)
    is_busy: bool = field(default=False, compare=False)
    idle_bytes: int = field(default=0, compare=False)


@dataclass(frozen=True, slots=True)
class Hardware:
    """The GPUs and memory available on the nodes that match a placement.

    Attributes:
        gpu: The weakest GPU that Ray might assign. None if there are no GPUs, or their size is unknown.
        free_gpus: For each GPU node, the number of GPUs that neither Ray nor another program is using.
        total_gpus: For each GPU node, the number that will be free once Ray's other work ends. Both counts are 0 if
            other programs are using every GPU. Ray still assigns busy GPUs, so `gpu` reflects their remaining VRAM.
        host_bytes: The smallest host memory among the nodes, or 0 if it's unknown.
        can_grow: Whether an autoscaler may add nodes.
    """

    gpu: Gpu | None = None
    free_gpus: tuple[int, ...] = ()
    total_gpus: tuple[int, ...] = ()
    host_bytes: int = 0
    can_grow: bool = False


@dataclass(frozen=True, slots=True)
class NodeStatus:
    """One node's memory and GPUs, as reported by the node itself and by Ray's scheduler.

    Attributes:
        gpus: The GPUs that its workers can see, if their size is known.
        num_gpus: How many GPUs it has declared to Ray.
        num_unreserved: How many of them Ray hasn't assigned.
    """

    host_bytes: int = 0
    gpus: Sequence[GpuStatus] = ()
    num_gpus: int = 0
    num_unreserved: int = 0


def find_hardware(placement: Placement, *, use_gpu: bool) -> Hardware:
    """Returns the hardware of the matching cluster nodes, or of this machine if Ray isn't connected.

    Args:
        use_gpu: Whether to describe the nodes with GPUs. Otherwise, only the host memory of nodes with CPUs is read.
    """
    nodes = find_nodes(None if is_connected() else LOCAL)
    hosts = [node for node in placement.select(nodes) if node.resources.get("GPU" if use_gpu else "CPU")]
    if not use_gpu:  # CPU workers are sized for the largest nodes, so a small head doesn't count
        most_cpus = max((node.resources["CPU"] for node in hosts), default=0)
        hosts = [node for node in hosts if node.resources["CPU"] == most_cpus]
    if is_connected():
        statuses = _ask_nodes(hosts, use_gpu)
    else:
        statuses = [_read_this_machine(int(node.resources["GPU"]) if use_gpu else 0) for node in hosts]
    return replace(summarize_nodes(statuses), can_grow=can_grow(nodes))


def summarize_nodes(nodes: Sequence[NodeStatus]) -> Hardware:
    """Combines the nodes' statuses into one hardware summary.

    Ray doesn't say which GPUs it has assigned, so this assumes they're the fullest ones. They count as empty, because
    they will be when Ray reassigns them. Unassigned GPUs count with their current free VRAM, even if they're busy.
    """
    candidates: list[Gpu] = []
    free_gpus = []
    total_gpus = []
    for node in nodes:
        if not node.num_gpus:
            continue
        gpus = sorted(node.gpus[: node.num_gpus], key=lambda gpu: gpu.total_bytes - gpu.free_bytes)
        unreserved = gpus[: node.num_unreserved]
        candidates += [
            Gpu(gpu.name, gpu.free_bytes, gpu.capability, gpu.is_busy, gpu.total_bytes) for gpu in unreserved
        ]
        candidates += [Gpu(gpu.name, gpu.total_bytes, gpu.capability) for gpu in gpus[node.num_unreserved :]]
        num_busy = sum(gpu.is_busy for gpu in unreserved)
        free_gpus.append(node.num_unreserved - num_busy)
        total_gpus.append(node.num_gpus - num_busy)
    weakest = None
    if candidates and len(candidates) == sum(node.num_gpus for node in nodes):
        smallest = min(candidates, key=lambda gpu: gpu.memory_bytes)
        weakest = replace(smallest, capability=min(gpu.capability for gpu in candidates))
    return Hardware(weakest, tuple(free_gpus), tuple(total_gpus), min((node.host_bytes for node in nodes), default=0))


def _read_this_machine(num_gpus: int) -> NodeStatus:
    """Returns this machine's status as a local Ray instance would see it."""
    visible = read_visible_gpus() if num_gpus else []
    avoided = list_avoided_gpus(visible, os.environ)
    gpus = [gpu for index, gpu in enumerate(visible) if index not in avoided]
    return NodeStatus(read_host_bytes(), gpus, num_gpus, num_gpus)


def _ask_nodes(nodes: Sequence[Node], use_gpu: bool) -> list[NodeStatus]:
    import ray

    ids = [node.id for node in nodes]
    # Reading GPUs takes a worker, which has the node's CUDA_VISIBLE_DEVICES. This node's host memory can be read here.
    if not use_gpu and ids == [ray.get_runtime_context().get_node_id()]:
        return [_read_node(use_gpu)]
    try:
        answers = call_on_nodes(ids, _read_node, use_gpu)
    except ray.exceptions.RayTaskError as error:  # such as a node without raylm, which later checks explain
        logger.debug("could not read the nodes' hardware: %s", error)
        answers = dict.fromkeys(ids, NodeStatus())
    if not use_gpu:
        return list(answers.values())
    declared = {node.id: int(node.resources["GPU"]) for node in nodes}
    free = read_free_resources()
    return [
        replace(status, num_gpus=declared[node], num_unreserved=int(free.get(node, {}).get("GPU", 0)))
        for node, status in answers.items()
    ]


def _read_node(use_gpu: bool) -> NodeStatus:
    return NodeStatus(read_host_bytes(), read_visible_gpus() if use_gpu else ())

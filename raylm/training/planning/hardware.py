"""Chooses the device and memory that a plan is for: those of the cluster's workers, or of this machine."""

import math
from collections.abc import Sequence
from dataclasses import dataclass

import psutil
import torch

from raylm.cluster.connection import uses_cluster
from raylm.cluster.nodes import find_nodes
from raylm.cluster.placement import ACCELERATOR_LABEL, Node
from raylm.cluster.ray_internals import detect_gpu_type
from raylm.config.shared import ClusterConfig
from raylm.errors import ConfigError
from raylm.training.launch.nodes import resolve_use_gpu

PROCESS_BYTES = 600 * 2**20
"""Host memory of a worker before it loads the model: Python, PyTorch, Transformers and Ray."""


@dataclass(frozen=True, slots=True)
class Hardware:
    """What a run's workers would get.

    Attributes:
        limit_bytes: Memory for one rank's tensors.
        limit_source: Where that number comes from.
        node_workers: Number of workers that share a node.
        node_limit_bytes: That node's host memory, or 0 if the user gave the memory.
    """

    device: torch.device
    limit_bytes: int
    limit_source: str
    node_workers: int
    node_limit_bytes: int


def find_hardware(cluster: ClusterConfig, memory_gib: float | None) -> Hardware:
    """Returns the hardware of a run's workers, with the kind of device that training would choose.

    Raises:
        ClusterError: The cluster can't be reached, or `use_gpu=auto` can't choose.
        ConfigError: The workers' memory is unknown, and `memory_gib` isn't given.
    """
    return choose_hardware(cluster, find_nodes(cluster.address), memory_gib, is_cluster=uses_cluster(cluster.address))


def choose_hardware(
    cluster: ClusterConfig, nodes: Sequence[Node], memory_gib: float | None, *, is_cluster: bool
) -> Hardware:
    """Like `find_hardware`, for the given nodes. is_cluster: False if the only node is this machine."""
    use_gpu = resolve_use_gpu(cluster, nodes)
    hosts = [node for node in cluster.placement.select(nodes) if node.resources.get("GPU" if use_gpu else "CPU")]
    workers = cluster.max_workers
    if use_gpu:
        device = torch.device("cuda", 0)
        node_workers = min(workers, max((math.ceil(node.resources["GPU"]) for node in hosts), default=workers))
    else:
        device = torch.device("cpu")
        node_workers = math.ceil(workers / max(1, len(hosts)))
    if memory_gib:
        node_bytes = 0
        limit = round(memory_gib * 2**30)
        source = "given"
    elif use_gpu:
        _check_same_gpus(hosts)
        node_bytes = _find_host_memory(hosts, is_cluster=is_cluster)
        limit = int(torch.cuda.get_device_properties(device).total_memory)
        source = torch.cuda.get_device_name(device)
    else:
        node_bytes = _find_host_memory(hosts, is_cluster=is_cluster)
        limit = node_bytes // node_workers
        source = f"{'the smallest node' if is_cluster else 'this machine'}'s memory divided by {node_workers}"
    if not use_gpu:
        limit -= PROCESS_BYTES
        source += f", minus {PROCESS_BYTES / 2**30:.2f} for Python and its libraries"
    return Hardware(device, limit, source, node_workers, node_bytes)


def _check_same_gpus(hosts: Sequence[Node]) -> None:
    """Raises ConfigError unless this machine's GPU can stand in for the workers'. Ray doesn't report their VRAM."""
    gpu_types = {node.labels.get(ACCELERATOR_LABEL) for node in hosts}
    if not torch.cuda.is_available() or gpu_types != {detect_gpu_type()}:
        problem = "is needed, because the run would use GPUs that this machine doesn't have."
        remedy = "Give one GPU's VRAM in GiB, as in memory_gib=80. To plan for CPUs, set cluster.use_gpu=false."
        raise ConfigError("memory_gib", problem, remedy)


def _find_host_memory(hosts: Sequence[Node], *, is_cluster: bool) -> int:
    if not is_cluster:
        return int(psutil.virtual_memory().total)
    if not hosts:
        problem = "is needed, because the cluster has no node for the workers yet."
        raise ConfigError("memory_gib", problem, "Give one worker's memory in GiB, as in memory_gib=16.")
    return int(min(node.resources.get("memory", 0) for node in hosts))

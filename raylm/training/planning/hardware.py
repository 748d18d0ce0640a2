"""Describes the machines that a run's workers can use."""

import math
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import dataclass, replace

from raylm.cluster.connection import connect_to_ray, is_connected, would_start_ray
from raylm.cluster.discovery import LOCAL
from raylm.cluster.hardware import Gpu, Hardware, find_hardware
from raylm.cluster.nodes import find_nodes
from raylm.cluster.placement import Node, sum_resource
from raylm.config.engine import count_engine_gpus
from raylm.config.train import TrainConfig
from raylm.errors import ConfigError
from raylm.trainer.job import Resources
from raylm.training.launch.nodes import divide_gpus, list_rollout_demands, resolve_use_gpu

PROCESS_BYTES = 600 * 2**20
"""Host memory of a worker before it loads the model: Python, PyTorch, Transformers and Ray."""


@dataclass(frozen=True, slots=True)
class Machines(Hardware):
    """The hardware that's left for a run's workers and engines once its reward models have their GPUs.

    Attributes:
        num_nodes: The number of nodes that CPU workers are spread over.
        engine_gpu_bytes: The VRAM of an engine's whole GPU. 0 unless the engines run on these GPUs.
        engine_gpu_share: See Resources.
    """

    use_gpu: bool = True
    num_nodes: int = 1
    engine_gpu_bytes: int = 0
    engine_gpu_share: float = 1.0

    def dedicate_gpus(self, config: TrainConfig) -> "Machines":
        """Returns what's left for the workers if the engines get their own GPUs."""
        if not (config.rollout and self.engine_gpu_bytes):
            return self
        count = config.rollout.min_engines * count_engine_gpus(config.rollout.engine)
        free_gpus = _take_gpus(self.free_gpus, sum(self.free_gpus) - count)
        total_gpus = _take_gpus(self.total_gpus, sum(self.total_gpus) - count)
        return replace(self, free_gpus=free_gpus, total_gpus=total_gpus, engine_gpu_share=1.0)

    def count_node_workers(self, num_workers: int) -> int:
        """Returns how many of a run's workers share a node."""
        if self.use_gpu:
            return min(num_workers, max(self.total_gpus, default=num_workers))
        return math.ceil(num_workers / self.num_nodes)

    def compute_limit(self, num_workers: int) -> int:
        """Returns the bytes that each worker's tensors can take on its device."""
        if self.gpu:
            return self.gpu.memory_bytes
        return self.host_bytes // self.count_node_workers(num_workers) - PROCESS_BYTES

    @property
    def has_known_size(self) -> bool:
        """Whether the memory of the workers' devices is known."""
        return bool(self.gpu if self.use_gpu else self.host_bytes)


def find_machines(config: TrainConfig, resources: Resources) -> Machines:
    """Describes the connected cluster, or this machine without Ray. VRAM is scaled to a worker's share of its GPU."""
    hardware = find_hardware(config.cluster.placement, use_gpu=resources.use_gpu)
    machines = select_machines(
        config, hardware, find_nodes(None if is_connected() else LOCAL), use_gpu=resources.use_gpu
    )
    if machines.gpu:
        num_bytes = round(machines.gpu.memory_bytes * resources.gpus_per_worker)
        machines = replace(machines, gpu=replace(machines.gpu, memory_bytes=num_bytes))
    return replace(machines, engine_gpu_share=resources.engine_gpu_share)


def select_machines(config: TrainConfig, hardware: Hardware, nodes: Sequence[Node], *, use_gpu: bool) -> Machines:
    """Returns the part of the nodes' hardware that a run's workers can be scheduled on."""
    placement = config.cluster.placement
    hosts = [node for node in placement.select(nodes) if node.resources.get("CPU")]
    resources = Resources(cpus_per_worker=config.cluster.cpus_per_worker or 1, use_gpu=use_gpu)
    rivals = [demand for demand in list_rollout_demands(config, resources) if demand.placement.select(hosts)]
    has_engines = any(demand.noun == "engine" for demand in rivals)
    reserved = math.ceil(sum(demand.resources["GPU"] for demand in rivals if demand.noun != "engine"))
    cpu_slots = int(sum_resource(nodes, "CPU") - 1) // resources.cpus_per_worker  # one CPU loads the data
    counts = range(min(cpu_slots, sum(hardware.total_gpus)), 0, -1)
    max_workers = next((count for count in counts if placement.count_groups(nodes, resources.per_worker, count)), 1)
    return Machines(
        gpu=hardware.gpu,
        free_gpus=_take_gpus(hardware.free_gpus, min(max_workers, sum(hardware.free_gpus) - reserved)),
        total_gpus=_take_gpus(hardware.total_gpus, min(max_workers, sum(hardware.total_gpus) - reserved)),
        host_bytes=hardware.host_bytes,
        can_grow=hardware.can_grow,
        use_gpu=use_gpu,
        num_nodes=max(1, len(hosts)),
        engine_gpu_bytes=hardware.gpu.memory_bytes if hardware.gpu and has_engines else 0,
    )


def find_planned_machines(config: TrainConfig, memory_gib: float | None) -> Machines:
    """Returns the machines that `raylm plan` plans for, with the kind of device that training would choose.

    Args:
        memory_gib: Each worker's memory, instead of what the machines have.

    Raises:
        ClusterError: The cluster can't be reached, or `use_gpu=auto` can't choose.
        ConfigError: The workers' memory is unknown, and `memory_gib` isn't given.
    """
    cluster = config.cluster
    with nullcontext() if would_start_ray(cluster.address) else connect_to_ray(cluster.address):
        nodes = find_nodes(cluster.address)
        machines = find_machines(config, divide_gpus(config, Resources(use_gpu=resolve_use_gpu(cluster, nodes)), nodes))
    if memory_gib is None:
        if not machines.has_known_size:
            problem = (
                f"is needed, because the size of the workers' {'GPUs' if machines.use_gpu else 'nodes'} is unknown."
            )
            remedy = "Give one worker's memory in GiB, as in memory_gib=80."
            raise ConfigError("memory_gib", problem, remedy)
        return machines
    num_bytes = round(memory_gib * 2**30)
    if machines.use_gpu:
        if config.rollout and not config.rollout.placement.selects_nodes:
            machines = replace(machines, engine_gpu_bytes=num_bytes)
        if not machines.total_gpus:
            gpus = _take_gpus([8] * cluster.max_workers, cluster.max_workers)  # the usual node has eight
            machines = replace(machines, free_gpus=gpus, total_gpus=gpus)
        return replace(machines, gpu=replace(machines.gpu or Gpu("GPU", 0), memory_bytes=num_bytes), host_bytes=0)
    return replace(machines, host_bytes=num_bytes * machines.count_node_workers(cluster.max_workers))


def _take_gpus(gpus_by_node: Sequence[int], count: int) -> tuple[int, ...]:
    """Returns `count` GPUs from as few nodes as possible, the fullest node first."""
    taken: list[int] = []
    for available in sorted(gpus_by_node, reverse=True):
        if sum(taken) < count:
            taken.append(min(available, count - sum(taken)))
    return tuple(taken)

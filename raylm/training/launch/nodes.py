"""Finds room for the workers on the Ray cluster, and checks that they can reach each other."""

import math
import os
import socket
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from pathlib import Path

from raylm.cluster.connection import is_connected, uses_local_ray
from raylm.cluster.placement import (
    Demand,
    Node,
    Placement,
    find_shortage,
    list_free_nodes,
    list_nodes,
    raise_or_wait,
    should_use_gpus,
    sum_resource,
)
from raylm.config.engine import count_engine_gpus
from raylm.config.shared import ClusterConfig
from raylm.config.train import TrainConfig
from raylm.errors import ClusterError, first_line, join_names
from raylm.runs.run_dir import RunDir
from raylm.trainer.job import Resources
from raylm.utils.cores import count_cores, read_requested_threads
from raylm.utils.formatting import format_count

_CONNECT_S = 20
_SHARED_FOLDER_DELAY_S = 90.0
"""How long to wait for a file that another node wrote. Network file systems cache folder listings."""
_PORTS: list[socket.socket] = []
"""Keeps the sockets from `open_port` open."""


def find_resources(config: TrainConfig) -> Resources:
    """Plans the workers' resources on the connected cluster. Without Ray, this process is the only worker.

    Raises:
        ClusterError: The workers don't fit.
    """
    threads = read_requested_threads()
    if not is_connected():
        return Resources(threads=threads)
    nodes = list_nodes()
    resources = replace(plan_resources(config, nodes, list_free_nodes(nodes)), threads=threads)
    if uses_local_ray() and config.cluster.cpus_per_worker is None:
        # The worker's threads still use all cores, but reserving them would make a concurrent run wait.
        resources = replace(resources, cpus_per_worker=1)
    return resources


def plan_resources(config: TrainConfig, nodes: Sequence[Node], free_nodes: Sequence[Node] = ()) -> Resources:
    """Plans the workers' resources on the selected nodes, leaving one cluster CPU free for data loading.

    Args:
        free_nodes: The nodes with only their unreserved resources (default: `nodes`). Workers divide up these CPUs,
            because a running server never releases the CPUs it holds.

    Raises:
        ClusterError: There is no space for the minimum number of workers, or for engines and reward sources. On a
            cluster that can grow, this is a warning, because the run waits for nodes.
    """
    cluster = config.cluster
    use_gpu = resolve_use_gpu(cluster, nodes)
    per_worker = cluster.cpus_per_worker or (1 if use_gpu else _divide_cpus(cluster, free_nodes or nodes))
    num_workers = (cluster.min_workers, cluster.max_workers) if cluster.is_elastic else cluster.max_workers
    resources = divide_gpus(config, Resources(num_workers, per_worker, use_gpu), nodes)
    shortage = _find_worker_shortage(cluster, resources, nodes)
    demands = [make_worker_demand(cluster, resources), *list_rollout_demands(config, resources)]
    raise_or_wait(shortage or find_shortage(demands, nodes), nodes)
    return resources


def resolve_use_gpu(cluster: ClusterConfig, nodes: Sequence[Node]) -> bool:
    """Returns whether the workers use GPUs on this cluster."""
    if cluster.use_gpu == "auto":
        return should_use_gpus(cluster.placement, nodes, noun="worker", setting="cluster.use_gpu")
    return cluster.use_gpu


def divide_gpus(
    config: TrainConfig, resources: Resources, nodes: Sequence[Node], *, prefers_sharing: bool = True
) -> Resources:
    """Returns `resources` with half of each worker's GPU given to an engine, unless the engines get their own GPUs.

    Args:
        prefers_sharing: Whether `num_engines=auto` shares even if there are spare GPUs. If memory then turns out to
            be short, planning/search.py moves the engine to a spare GPU.
    """
    rollout = config.rollout
    if not (rollout and resources.use_gpu):
        return resources
    cluster = config.cluster
    engines, *rewards = list_rollout_demands(config, resources)
    gpu_nodes = [node for node in nodes if node.resources.get("GPU")]
    worker_nodes = set(cluster.placement.select(gpu_nodes))
    engine_nodes = set(engines.placement.select(gpu_nodes))
    # If the nodes have not started yet, only the options show whether they will be the same.
    selects_alike = engines.placement.describe() == replace(cluster.placement, resources={}).describe()
    follows_workers = selects_alike or (worker_nodes and worker_nodes <= engine_nodes)
    if not follows_workers or count_engine_gpus(rollout.engine) > 1 or engines.count > cluster.max_workers:
        return resources
    rivals = [reward for reward in rewards if engine_nodes.issuperset(reward.placement.select(gpu_nodes))]
    reward_gpus = sum(rival.resources["GPU"] for rival in rivals)
    num_gpus = sum_resource(engine_nodes, "GPU")
    has_spare_gpus = (
        num_gpus >= math.ceil(cluster.max_workers * resources.gpus_per_worker + reward_gpus) + engines.count
    )
    takes_turns = config.objective.is_online and not rollout.max_staleness
    if has_spare_gpus and not (prefers_sharing and selects_alike and takes_turns and rollout.num_engines == "auto"):
        return resources
    if num_gpus == cluster.max_workers == 1 and reward_gpus < 1:
        resources = replace(resources, gpus_per_worker=min(resources.gpus_per_worker, 1 - reward_gpus))
    return replace(resources, engine_gpu_share=resources.gpus_per_worker / 2)


def list_rollout_demands(config: TrainConfig, resources: Resources) -> list[Demand]:
    """Returns the resource demands of the engines, then each reward source. Empty without a `rollout` section."""
    if config.rollout is None:
        return []
    rollout = config.rollout.inherit_nodes(config.cluster)
    gpus = count_engine_gpus(rollout.engine) if resources.use_gpu and resources.engine_gpu_share == 1 else 0
    remedy = "Use fewer or smaller engines, or select other nodes. With num_engines=auto, they share the workers' GPUs."
    engines = Demand("engine", rollout.min_engines, {"GPU": gpus}, rollout.placement, "rollout.num_engines", remedy)
    return [engines, *(source.make_demand("rollout.rewards") for source in rollout.rewards)]


def limit_workers(placement: Placement, resources: Resources, maximum: int, num_running: int) -> int:
    """Returns the largest number of workers, up to `maximum`, that the matching nodes of the cluster can run now.

    Args:
        num_running: The run's current number of workers. Ray Train counts free resources on all nodes, so the
            selected nodes' free resources are checked here.
    """

    def count_workers(nodes: Sequence[Node]) -> int:
        sizes = (size for size in range(maximum, 0, -1) if placement.count_groups(nodes, resources.per_worker, size))
        return next(sizes, 0)

    nodes = list_nodes()
    if not placement.selects_nodes:
        return count_workers(nodes)
    return min(count_workers(nodes), num_running + count_workers(list_free_nodes(nodes)))


def make_worker_demand(cluster: ClusterConfig, resources: Resources) -> Demand:
    """Returns the workers that a run needs before it can start."""
    remedy = "Reduce num_workers or cpus_per_worker, or use a larger cluster."
    if resources.use_gpu:
        remedy = "Reduce the number of workers, or set use_gpu=false."
    count = cluster.min_workers
    return Demand("worker", count, resources.per_worker, cluster.placement, "cluster.num_workers", remedy, count)


def _find_worker_shortage(cluster: ClusterConfig, resources: Resources, nodes: Sequence[Node]) -> ClusterError | None:
    """Returns an error if the workers do not fit, or leave no CPU for the data."""
    if shortage := find_shortage([make_worker_demand(cluster, resources)], nodes):
        return shortage
    needed = cluster.min_workers * resources.cpus_per_worker + 1
    total = sum_resource(nodes, "CPU")
    if needed <= total:
        return None
    return ClusterError(
        "cluster.num_workers",
        f"{format_count(cluster.min_workers, 'worker')} of {format_count(resources.cpus_per_worker, 'CPU')} and "
        f"one CPU for data loading need {needed} CPUs, but the cluster has {total:g}.",
        "Reduce num_workers or cpus_per_worker, or use a larger cluster. "
        f"On a single machine, ray start --head --num-cpus {needed} also works with fewer cores.",
    )


def _divide_cpus(cluster: ClusterConfig, nodes: Sequence[Node]) -> int:
    """Returns the largest number of CPUs per worker with which all workers fit on the nodes that they select."""
    workers = cluster.max_workers
    selected = cluster.placement.select(nodes)
    total = sum_resource(selected, "CPU")
    largest = max((int(node.resources.get("CPU", 0)) for node in selected), default=1)
    fits = (
        cpus
        for cpus in range(largest, 0, -1)
        if workers * cpus < total and cluster.placement.count_groups(selected, {"CPU": cpus}, workers)
    )
    return next(fits, 1)


def make_unshared_error(run: RunDir, hosts: Sequence[str]) -> ClusterError:
    """Returns the error for nodes that do not see the run directory."""
    return ClusterError(
        "output",
        f"{run.path} is not the same folder on {join_names(hosts)}, or is read-only there.",
        "Set output or storage_path to a folder that all nodes share, or storage_path to a URL such as "
        "s3://bucket/runs.",
    )


def wait_for_results(folder: Path, find_missing_result: Callable[[], str | None]) -> None:
    """Waits until this machine sees what other nodes have written into a shared folder.

    Args:
        find_missing_result: Describes the first result that isn't here yet, or returns None.

    Raises:
        ClusterError: The results don't appear in time.
    """
    deadline = time.monotonic() + _SHARED_FOLDER_DELAY_S
    while missing := find_missing_result():
        if time.monotonic() > deadline:
            raise ClusterError(
                str(folder),
                f"the workers have finished, but {missing} is not visible on this machine.",
                "Set output or storage_path to a folder that all nodes share.",
            )
        time.sleep(0.5)


def count_cpus() -> int:
    """Returns this node's usable cores, or its logical CPUs if Ray was started with fewer."""
    cores = count_cores()
    return min(cores, int(read_node_resources().get("CPU", 0)) or cores)


def read_node_resources() -> dict[str, float]:
    """Returns this node's resources, as a Ray resource dict."""
    import ray

    here = ray.get_runtime_context().get_node_id()
    return next((node["Resources"] for node in ray.nodes() if node["NodeID"] == here), {})


def choose_interface() -> None:
    """Makes gloo and NCCL use the network interface that Ray uses on this node, unless the user has chosen one.

    By default, gloo uses the address of the host name, which is 127.0.1.1 on Debian and Ubuntu.
    """
    import psutil
    import ray

    address = ray.util.get_node_ip_address()
    for name, addresses in psutil.net_if_addrs().items():
        if any(interface_address.address.partition("%")[0] == address for interface_address in addresses):
            os.environ.setdefault("GLOO_SOCKET_IFNAME", name)
            os.environ.setdefault("NCCL_SOCKET_IFNAME", f"={name}")  # without `=`, eth1 would include eth10


def open_port() -> tuple[str, int]:
    """Listens on a random port of this node until the process ends, as gloo and NCCL do. Returns its address."""
    import ray

    address = ray.util.get_node_ip_address()
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    _PORTS.append(socket.create_server((address, 0), family=family, backlog=4096))
    return address, _PORTS[-1].getsockname()[1]


def check_connections(addresses: Iterable[tuple[str, int]]) -> None:
    """Connects to the ports of all workers.

    Without this check, the workers would wait for each other for half an hour.

    Raises:
        ClusterError: This node can't reach a worker.
    """
    for address in addresses:
        try:
            socket.create_connection(address, timeout=_CONNECT_S).close()
        except OSError as error:
            raise ClusterError(
                f"{socket.gethostname()} -> {address[0]}",
                f"the workers cannot connect to each other: port {address[1]}: {first_line(error)}.",
                "Allow all TCP ports between the nodes. `python -m cluster.check` checks them (docs/cluster.md).",
            ) from None

"""Works out how many trials can run concurrently, and whether the cluster can run any at all."""

import logging
from bisect import bisect_left
from collections.abc import Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from functools import partial
from typing import Literal

from raylm.cluster.placement import (
    Demand,
    Node,
    Placement,
    can_grow,
    find_shortage,
    implies_gpus,
    list_nodes,
    raise_or_wait,
    should_use_gpus,
    sum_resource,
)
from raylm.cluster.waiting import hold_gpu_node
from raylm.config.engine import count_engine_gpus
from raylm.config.sweep import ResourcesConfig
from raylm.config.train import TrainConfig
from raylm.errors import ClusterError, ConfigError
from raylm.optim.registry import get_optimizer_spec
from raylm.trainer.job import Resources
from raylm.training.launch.nodes import divide_gpus, list_rollout_demands
from raylm.utils.cores import count_cores, read_requested_threads
from raylm.utils.formatting import format_count

logger = logging.getLogger(__name__)

DATA_CPUS = 1
"""CPUs kept free of trials, so that Ray Data's tasks can always run."""
_DRIVER_BYTES = 2 * 2**30
TRIAL_ACTOR_BYTES = 2**30
"""Memory for a trial's actor, Ray Train's controller and their helpers, which all run on the driver's node."""


def trains_in_actor(config: TrainConfig) -> bool:
    """Returns whether a trial trains in Tune's reused actor instead of on Ray Train.

    Trials that use process groups, compiled graphs or paged optimizer state need their own processes, because that
    state would outlive the trial. And in object storage, the actor has to stay with the driver's working copy.
    """
    is_paged = get_optimizer_spec(config.optimizer.name).paged
    return config.strategy == "single" and not (config.training.compile is True or is_paged or config.run.storage_uri)


def find_driver_node() -> Node:
    """Returns the node where this process runs, and with it the actors of the trials that use Ray Train."""
    import ray

    node_id = ray.get_runtime_context().get_node_id()
    return next(node for node in list_nodes() if node.id == node_id)


def limit_to_driver_node(concurrency: int, node: Node) -> int:
    """Returns how many trials that use Ray Train can run at once, with the memory of the driver's node."""
    limit = max(1, int((node.resources["memory"] - _DRIVER_BYTES) // TRIAL_ACTOR_BYTES))
    if limit < concurrency:
        logger.warning(
            "The driver's node only has memory for %s at a time, at 1 GiB each. For more, use a larger head node.",
            format_count(limit, "trial"),
        )
    return min(limit, concurrency)


def count_local_cpus(configs: Sequence[TrainConfig], concurrency: int | Literal["auto"]) -> int:
    """Returns the number of logical CPUs for a local Ray: enough for the concurrent trials and their data.

    Raises:
        ClusterError: The workers of one trial need more CPUs than the machine has.
    """
    cores = count_cores()
    workers, cpus = _find_largest_trial(configs)
    if workers * cpus > cores:
        raise ClusterError(
            "resources",
            f"a trial needs {format_count(workers * cpus, 'CPU')} ({cpus} per worker), but this machine has {cores}.",
            "Use fewer workers or CPUs, or set cluster.address in the base config.",
        )
    trials = max(1, cores // (workers * cpus)) if concurrency == "auto" else concurrency
    return max(cores, trials * workers * cpus + DATA_CPUS)


def hold_trial_node(configs: Sequence[TrainConfig]) -> AbstractContextManager[bool]:
    """Holds a node to plan from, if the trials use GPUs (see `hold_gpu_node`)."""
    cluster = configs[0].cluster
    use_gpu = implies_gpus(cluster.placement, list_nodes()) if cluster.use_gpu == "auto" else cluster.use_gpu
    _, cpus = _find_largest_trial(configs)
    worker = Demand("worker", 1, {"CPU": cpus, "GPU": int(use_gpu)}, cluster.placement, "resources", "")
    return hold_gpu_node(worker, cluster.start_timeout_s)


def plan_resources(
    configs: Sequence[TrainConfig],
    resources_config: ResourcesConfig,
    concurrency: int | Literal["auto"],
    nodes: Sequence[Node],
) -> tuple[Resources, int]:
    """Returns the resources of the largest trial, and the number of trials that run at a time.

    Args:
        configs: Training configurations of the trials.

    Raises:
        ClusterError: The matching nodes cannot run a single trial, or not as many at a time as `max_concurrent_trials`.
            On a cluster that can grow, this is a warning, because the trials wait for nodes.
        ConfigError: The trials select different nodes.
    """
    cluster = configs[0].cluster
    if any(config.cluster.placement != cluster.placement for config in configs):
        raise ConfigError("space", "changes the placement of trials.", "Set it for all trials, in resources.")
    workers, cpus = _find_largest_trial(configs)
    gpus = resources_config.gpus_per_worker
    if gpus is None:
        use_gpu = cluster.use_gpu
        if use_gpu == "auto":
            setting = "resources.gpus_per_worker"
            use_gpu = should_use_gpus(cluster.placement, nodes, noun="trial", setting=setting, values=("1", "0"))
        gpus = float(use_gpu)
    threads = read_requested_threads() or cpus
    resources = Resources(workers, cpus, use_gpu=gpus > 0, gpus_per_worker=gpus or 1.0, threads=threads)
    largest = max(configs, key=lambda config: (_count_engine_gpus(config), config.cluster.max_workers))
    resources = divide_gpus(largest, resources, nodes, prefers_sharing=False)  # the trials' memory isn't known yet
    find_trial_shortage = partial(_find_trial_shortage, largest, resources, nodes)
    shortage = find_trial_shortage(1)
    counts = range(1, int(sum_resource(nodes, "CPU")) + 1)
    max_trials = max(1, bisect_left(counts, True, key=lambda count: find_trial_shortage(count) is not None))
    num_trials = max_trials if concurrency == "auto" else concurrency
    if not shortage and num_trials > max_trials:
        shortage = ClusterError(
            "max_concurrent_trials",
            f"the cluster can only run {format_count(max_trials, 'trial')} at a time, not {concurrency}.",
            f"Set max_concurrent_trials={max_trials}, or lower resources.",
        )
        if _count_engine_gpus(configs[0]):  # waiting trials' workers would take the GPUs that the engines need
            raise shortage
    raise_or_wait(shortage, nodes)
    if concurrency == "auto" and can_grow(nodes):  # how many nodes to pay for is the user's decision
        logger.warning(
            "Running %s at a time, based on the current nodes. To have an autoscaler add more, set "
            "max_concurrent_trials.",
            format_count(num_trials, "trial"),
        )
    return replace(resources, shares_nodes=num_trials > 1), num_trials


def _find_trial_shortage(
    config: TrainConfig, resources: Resources, nodes: Sequence[Node], num_trials: int
) -> ClusterError | None:
    """Returns an error if `num_trials` trials can't run at once, counting their data, engines and reward sources."""
    workers = resources.num_workers
    assert isinstance(workers, int)
    remedy = "Use fewer workers, CPUs or GPUs, or another cluster: set cluster.address or RAY_ADDRESS."
    demands = [Demand("worker", workers, resources.per_worker, config.cluster.placement, "resources", remedy, workers)]
    if _count_engine_gpus(config):
        demands += list_rollout_demands(config, resources)
    demands = [replace(demand, count=num_trials * demand.count) for demand in demands]
    return find_shortage(
        [*demands, Demand("data task", 1, {"CPU": DATA_CPUS}, Placement(), "resources", remedy)], nodes
    )


def _count_engine_gpus(config: TrainConfig) -> int:
    """Returns how many GPUs a trial's rollout engines need, assuming they run on GPUs."""
    rollout = config.rollout
    return rollout.min_engines * count_engine_gpus(rollout.engine) if rollout else 0


def _find_largest_trial(configs: Sequence[TrainConfig]) -> tuple[int, int]:
    """Returns the maximum number of workers, and of CPUs per worker."""
    workers = max(config.cluster.max_workers for config in configs)
    return workers, max(config.cluster.cpus_per_worker or 1 for config in configs)

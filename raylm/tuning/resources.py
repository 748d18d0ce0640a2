"""Resources of a sweep: how many trials run at a time, and whether the cluster can run one at all."""

import os
from collections.abc import Mapping, Sequence
from typing import Literal

from raylm.config.sweep import ResourcesConfig
from raylm.config.train import TrainConfig
from raylm.errors import ClusterError
from raylm.training.launch.nodes import Resources, count_worker_slots
from raylm.utils.formatting import format_count

DATA_CPUS = 1
"""CPUs that each trial needs to tokenize its data, unless the sweep has prepared them."""


def count_local_cpus(configs: Sequence[TrainConfig], concurrency: int | Literal["auto"]) -> int:
    """Returns the number of logical CPUs for a local Ray: enough for the concurrent trials and their data.

    Raises ClusterError if the workers of one trial need more CPUs than the machine has.
    """
    cores = os.cpu_count() or 1
    workers, cpus = _find_largest_trial(configs)
    if workers * cpus > cores:
        raise ClusterError(
            "resources",
            f"a trial needs {format_count(workers * cpus, 'CPU')} ({cpus} per worker), but this machine has {cores}.",
            "Use fewer workers or CPUs, or set cluster.address in the base.",
        )
    trials = max(1, cores // (workers * cpus)) if concurrency == "auto" else concurrency
    return max(cores, trials * (workers * cpus + DATA_CPUS))


def plan_resources(
    configs: Sequence[TrainConfig],
    resources_config: ResourcesConfig,
    concurrency: int | Literal["auto"],
    nodes: Sequence[Mapping[str, float]],
) -> tuple[Resources, int]:
    """Returns the resources of the largest trial, and the number of trials that run at a time.

    configs: training configurations of the trials.
    nodes: resources of each node of the cluster.
    Raises ClusterError if the cluster cannot run a single trial, or not as many at a time as `max_concurrent_trials`.
    """
    total_cpus = int(sum(node.get("CPU", 0) for node in nodes))
    total_gpus = sum(node.get("GPU", 0) for node in nodes)
    workers, cpus = _find_largest_trial(configs)
    use_gpu = configs[0].cluster.use_gpu
    if resources_config.gpus_per_worker is not None:
        gpus = resources_config.gpus_per_worker
    elif use_gpu is True or (use_gpu == "auto" and total_gpus >= workers):
        gpus = 1.0
    else:
        gpus = 0.0
    cpus_per_trial = workers * cpus + DATA_CPUS
    # A worker runs on one node, and a fraction of a GPU is on one GPU.
    slots = sum(count_worker_slots(node, cpus, gpus) for node in nodes)
    max_trials = min(total_cpus // cpus_per_trial, slots // workers)
    if max_trials < 1:
        raise ClusterError(
            "resources",
            f"a trial needs {DATA_CPUS} CPU for its data and {format_count(workers, 'worker')} with "
            f"{format_count(cpus, 'CPU')} and {format_count(gpus, 'GPU')} each. "
            f"The cluster has {format_count(total_cpus, 'CPU')} and {format_count(total_gpus, 'GPU')}, "
            f"and its nodes can run {format_count(slots, 'such worker')}.",
            "Use fewer workers, CPUs or GPUs, or another cluster: set cluster.address or RAY_ADDRESS.",
        )
    if concurrency != "auto" and concurrency > max_trials:
        raise ClusterError(
            "max_concurrent_trials",
            f"the cluster can only run {format_count(max_trials, 'trial')} at a time, not {concurrency}.",
            f"Set max_concurrent_trials={max_trials}, or lower resources.",
        )
    num_trials = max_trials if concurrency == "auto" else concurrency
    resources = Resources(
        workers, cpus, use_gpu=gpus > 0, gpus_per_worker=gpus or 1.0, threads=cpus, shares_nodes=num_trials > 1
    )
    return resources, num_trials


def _find_largest_trial(configs: Sequence[TrainConfig]) -> tuple[int, int]:
    """Returns the maximum number of workers, and of CPUs per worker."""
    workers = max(config.cluster.max_workers for config in configs)
    return workers, max(config.cluster.cpus_per_worker or 1 for config in configs)

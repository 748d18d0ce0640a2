"""Number of parallel trials, and resource requests that a cluster cannot meet."""

from typing import Any

import pytest

from raylm.config.load import load_config
from raylm.config.sweep import ResourcesConfig
from raylm.config.train import TrainConfig
from raylm.errors import ClusterError
from raylm.training.launch.nodes import Resources
from raylm.tuning.resources import count_local_cpus, plan_resources


def config(**cluster: Any) -> TrainConfig:
    return load_config(
        TrainConfig,
        {"model.path": "m", "data.train": "d", "cluster": cluster, "training.global_batch_size": 8},
    )


def test_the_number_of_parallel_trials_leaves_one_cpu_each_for_data() -> None:
    planned = plan_resources([config(num_workers=2, cpus_per_worker=1)], ResourcesConfig(), "auto", [{"CPU": 10.0}])
    assert planned == (Resources(2, 1, False, threads=1, shares_nodes=True), 3)


def test_trials_with_fractions_of_gpus_share_them() -> None:
    nodes = [{"CPU": 16.0, "GPU": 1.0}]
    half = plan_resources([config()], ResourcesConfig(gpus_per_worker=0.5), "auto", nodes)
    assert half == (Resources(1, 1, True, gpus_per_worker=0.5, threads=1, shares_nodes=True), 2)
    whole = plan_resources([config()], ResourcesConfig(), "auto", nodes)
    assert whole == (Resources(1, 1, True, threads=1), 1)
    none = plan_resources([config()], ResourcesConfig(gpus_per_worker=0), "auto", nodes)
    assert none == (Resources(1, 1, False, threads=1, shares_nodes=True), 8)


@pytest.mark.parametrize(
    ("cluster", "section", "concurrency", "message"),
    [
        (
            {"num_workers": 4},
            {},
            "auto",
            "a trial needs 1 CPU for its data and 4 workers with 1 CPU and 0 GPUs each. The cluster has 4 CPUs",
        ),
        (
            {"cpus_per_worker": 3},
            {},
            "auto",
            "1 worker with 3 CPUs and 0 GPUs each. .* can run 0 such workers",
        ),
        ({}, {"gpus_per_worker": 1}, "auto", "1 worker with 1 CPU and 1 GPU each"),
        ({}, {}, 3, "the cluster can only run 2 trials at a time, not 3. Set max_concurrent_trials=2"),
    ],
)
def test_requests_that_the_cluster_can_never_meet_are_rejected(
    cluster: dict[str, Any], section: dict[str, Any], concurrency: Any, message: str
) -> None:
    with pytest.raises(ClusterError, match=message):
        plan_resources([config(**cluster)], ResourcesConfig(**section), concurrency, [{"CPU": 2.0}, {"CPU": 2.0}])


def test_a_local_ray_has_enough_cpus_for_the_requested_trials(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("os.cpu_count", lambda: 8)
    assert count_local_cpus([config(num_workers=2, cpus_per_worker=2)], "auto") == 10
    assert count_local_cpus([config()], 3) == 8
    with pytest.raises(ClusterError, match=r"a trial needs 16 CPUs \(4 per worker\), but this machine has 8"):
        count_local_cpus([config(num_workers=2), config(num_workers=4, cpus_per_worker=4)], "auto")

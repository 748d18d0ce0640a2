"""Number of parallel trials, and resource requests that a cluster cannot meet."""

from pathlib import Path
from typing import Any

import pytest
from ray.tune import PlacementGroupFactory

from raylm.cluster.placement import NODE_GROUP, Node
from raylm.config.load import load_config
from raylm.config.sweep import ResourcesConfig
from raylm.config.train import TrainConfig
from raylm.errors import ClusterError, ConfigError
from raylm.trainer.job import Resources
from raylm.tuning.ray_tune import request_resources
from raylm.tuning.resources import count_local_cpus, limit_to_driver_node, plan_resources
from tests.tuning.support import make_trial_configs


def config(**cluster: Any) -> TrainConfig:
    return load_config(
        TrainConfig,
        {"model.path": "m", "data.train": "d", "cluster": cluster, "training.global_batch_size": 8},
    )


def test_the_number_of_parallel_trials_leaves_one_cpu_for_data() -> None:
    planned = plan_resources(
        [config(num_workers=2, cpus_per_worker=1)], ResourcesConfig(), "auto", [Node({"CPU": 10.0})]
    )
    assert planned == (Resources(2, 1, False, threads=1, shares_nodes=True), 4)


def test_trials_with_fractions_of_gpus_share_them() -> None:
    nodes = [Node({"CPU": 16.0, "GPU": 1.0})]
    half = plan_resources([config()], ResourcesConfig(gpus_per_worker=0.5), "auto", nodes)
    assert half == (Resources(1, 1, True, gpus_per_worker=0.5, threads=1, shares_nodes=True), 2)
    whole = plan_resources([config()], ResourcesConfig(), "auto", nodes)
    assert whole == (Resources(1, 1, True, threads=1), 1)
    none = plan_resources([config()], ResourcesConfig(gpus_per_worker=0), "auto", nodes)
    assert none == (Resources(1, 1, False, threads=1, shares_nodes=True), 15)


def test_trials_count_only_the_matching_nodes() -> None:
    nodes = [Node({"CPU": 32, "GPU": 3}, {"team": "a"}), Node({"CPU": 32, "GPU": 5}, {"team": "b"})]

    def count_trials(**cluster: Any) -> int:
        return plan_resources([config(**cluster)], ResourcesConfig(), "auto", nodes)[1]

    assert count_trials(num_workers=2) == 4
    assert count_trials(num_workers=2, placement_strategy="STRICT_PACK") == 3
    assert count_trials(num_workers=2, label_selector={"team": "b"}) == 2
    with pytest.raises(
        ClusterError, match=r"4 workers need 4 GPUs, but the nodes with label_selector=\{team: a\} have 3"
    ):
        count_trials(num_workers=4, label_selector={"team": "a"})  # and not on CPUs
    with pytest.raises(ConfigError, match="space: changes the placement of trials"):
        plan_resources([config(), config(label_selector={"team": "a"})], ResourcesConfig(), "auto", nodes)


@pytest.mark.parametrize(("num_gpus", "share"), [(1, 0.5), (2, 1)])
def test_a_trial_shares_its_gpu_with_its_engine_if_there_is_no_other(num_gpus: int, share: float) -> None:
    online = load_config(TrainConfig, config(), {"objective.name": "grpo", "rollout.rewards": "r.py:f"})
    resources, num_trials = plan_resources([online], ResourcesConfig(), "auto", [Node({"CPU": 8, "GPU": num_gpus})])
    assert (resources.engine_gpu_share, num_trials) == (share, 1)


def test_trials_leave_gpus_for_their_engines() -> None:
    online = load_config(TrainConfig, config(), {"objective.name": "grpo", "rollout.rewards": "r.py:f"})
    assert plan_resources([online], ResourcesConfig(), "auto", [Node({"CPU": 32, "GPU": 5})])[1] == 2
    nodes = [Node({"CPU": 32, "GPU": 6}, {NODE_GROUP: "gpu"})]
    larger = load_config(TrainConfig, online, {"rollout.num_engines": 2})
    assert plan_resources([online, larger], ResourcesConfig(), "auto", nodes)[1] == 2
    assert plan_resources([config()], ResourcesConfig(), 8, nodes)[1] == 8
    with pytest.raises(ClusterError, match="can only run 3 trials at a time, not 4"):
        plan_resources([online], ResourcesConfig(), 4, nodes)


@pytest.mark.parametrize(
    ("cluster", "section", "concurrency", "message"),
    [
        (
            {"num_workers": 4},
            {},
            "auto",
            "4 workers and 1 data task need 5 CPUs, but the cluster has 4",
        ),
        (
            {"cpus_per_worker": 3},
            {},
            "auto",
            "no room for 1 worker with 3 CPUs each: the cluster has 2 nodes with 2 CPUs",
        ),
        ({}, {"gpus_per_worker": 1}, "auto", "1 worker needs 1 GPU, but the cluster has 0"),
        ({}, {}, 4, "the cluster can only run 3 trials at a time, not 4. Set max_concurrent_trials=3"),
    ],
)
def test_requests_that_the_cluster_can_never_meet_are_rejected(
    cluster: dict[str, Any], section: dict[str, Any], concurrency: Any, message: str
) -> None:
    with pytest.raises(ClusterError, match=message):
        plan_resources(
            [config(**cluster)], ResourcesConfig(**section), concurrency, [Node({"CPU": 2.0}), Node({"CPU": 2.0})]
        )


def test_a_local_ray_has_enough_cpus_for_the_requested_trials(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raylm.tuning.resources.count_cores", lambda: 8)
    assert count_local_cpus([config(num_workers=2, cpus_per_worker=2)], "auto") == 9
    assert count_local_cpus([config()], 3) == 8
    with pytest.raises(ClusterError, match=r"a trial needs 16 CPUs \(4 per worker\), but this machine has 8"):
        count_local_cpus([config(num_workers=2), config(num_workers=4, cpus_per_worker=4)], "auto")


def test_only_an_actor_that_trains_holds_the_gpu(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raylm.tuning.ray_tune.find_driver_node", lambda: Node({"memory": 2**33}, id="head"))
    configs = make_trial_configs(tmp_path, resources={"accelerator_type": "L4", "label_selector": {"team": "a"}})
    resources = Resources(cpus_per_worker=2, use_gpu=True, gpus_per_worker=0.5)
    bundle = {"CPU": 2, "GPU": 0.5, "accelerator_type:L4": 0.001}
    expected = PlacementGroupFactory([bundle], bundle_label_selector=[{"team": "a"}])
    assert request_resources(configs, resources, {}) == expected
    on_ray_train = {
        "cluster.num_workers": 2,
        "training.strategy": "deepspeed",
        "training.compile": True,
        "optimizer.name": "paged_adamw_8bit",
    }
    for key, value in on_ray_train.items():
        configs.build(0, {key: value})
        on_head = PlacementGroupFactory([{"memory": 2**30}], bundle_label_selector=[{"ray.io/node-id": "head"}])
        assert request_resources(configs, resources, {key: value}) == on_head


@pytest.mark.parametrize(("gib", "expected"), [(0.5, 1), (7.9, 5), (64, 8)])
def test_the_drivers_memory_limits_the_trials_that_use_ray_train(
    gib: float, expected: int, caplog: pytest.LogCaptureFixture
) -> None:
    assert limit_to_driver_node(8, Node({"memory": gib * 2**30})) == expected
    assert len(caplog.records) == (expected < 8)


def test_a_cluster_that_has_no_gpu_yet_needs_a_choice(caplog: pytest.LogCaptureFixture) -> None:
    nodes = [Node({"CPU": 4}, {NODE_GROUP: "head"})]
    with pytest.raises(ClusterError) as caught:
        plan_resources([config()], ResourcesConfig(), "auto", nodes)
    assert caught.value.where == "resources.gpus_per_worker"
    assert plan_resources([config()], ResourcesConfig(gpus_per_worker=1), "auto", nodes)[1] == 1
    assert "set max_concurrent_trials" in caplog.text
    assert plan_resources([config(use_gpu=True)], ResourcesConfig(), 4, nodes)[1] == 4

"""Which nodes Ray's placement options select, and whether processes fit on them."""

from typing import Any

import pytest

from raylm.cluster.placement import NODE_GROUP, Node, Placement, PlacementStrategy, plan_replicas
from raylm.config.generate import GenerateConfig
from raylm.config.load import load_config
from raylm.errors import ClusterError, ConfigError
from raylm.inference.fingerprint import fingerprint_inference

NODES = [
    Node({"CPU": 8, "node:10.0.0.1": 1}, {"ray.io/node-id": "1f"}, "head"),
    Node({"CPU": 8, "GPU": 1, "accelerator_type:L4": 1}, {"team": "a"}, "l4"),
    Node({"CPU": 8, "GPU": 2, "accelerator_type:H100": 1, "disk": 2}, {"team": "b", "gen": "4"}, "h100"),
]


def load(*overrides: str) -> GenerateConfig:
    return load_config(GenerateConfig, {"model": "m", "prompts": ["a"]}, overrides)


def plan(*overrides: str, count: int = 1, gpus: int = 1, nodes: list[Node] = NODES) -> bool:
    demand = plan_replicas(load(*overrides).placement, nodes, count=count, cpus=1, gpus=gpus)
    return demand.resources["GPU"] > 0


@pytest.mark.parametrize(
    ("override", "expected"),
    [
        ("label_selector={}", ["head", "l4", "h100"]),
        ("label_selector.team=a", ["l4"]),
        ("label_selector.gen=4", ["h100"]),
        ("label_selector={team: '!a'}", ["head", "h100"]),
        ("label_selector={team: 'in(a,b)'}", ["l4", "h100"]),
        ("label_selector={team: a, gen: 4}", []),
        ("label_selector={ray.io/node-id: 1f}", ["head"]),
        ("accelerator_type=H100", ["h100"]),
        ("resources.disk=2", ["h100"]),
        ("resources.disk=3", []),
    ],
)
def test_options_select_nodes(override: str, expected: list[str]) -> None:
    assert [node.id for node in load(override).placement.select(NODES)] == expected


@pytest.mark.parametrize(
    ("override", "message"),
    [
        ("label_selector={team: 'in(a'}", "Invalid label selector value"),
        ("resources.GPU=1", "GPU is not a custom resource"),
        ("resources.disk=1.5", "fractions only below 1"),
    ],
)
def test_options_that_ray_would_refuse_are_refused_before_it_starts(override: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        load(override)


@pytest.mark.parametrize(
    ("strategy", "cpus", "expected"),
    [
        ("PACK", [3, 3], 3),
        ("STRICT_PACK", [3, 3], 2),
        ("STRICT_SPREAD", [3, 3], 3),
        ("STRICT_SPREAD", [1, 9, 1], 2),
        ("STRICT_SPREAD", [9], 0),
    ],
)
def test_the_strategy_limits_the_number_of_groups(strategy: PlacementStrategy, cpus: list[int], expected: int) -> None:
    nodes = [Node({"CPU": count}) for count in cpus]
    assert Placement(strategy=strategy).count_groups(nodes, {"CPU": 1}, group_size=2) == expected


def test_a_selector_without_a_node_lists_what_the_nodes_have() -> None:
    with pytest.raises(ClusterError) as caught:
        plan("label_selector.team=c", nodes=[*NODES[:2], NODES[1]])
    assert caught.value.problem == (
        "no node matches label_selector={team: c}. The cluster has 1 node with no labels; 2 nodes with the labels "
        "team=a and the resources accelerator_type:L4=1."
    )


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"count": 4}, "4 replicas need 4 GPUs, but the cluster has 3"),
        ({"gpus": 3}, "no room for 1 replica with 1 CPU and 3 GPUs each"),
    ],
)
def test_too_few_gpus_never_mean_cpus(options: dict[str, Any], message: str) -> None:
    assert plan(count=3)
    assert plan(gpus=2)
    with pytest.raises(ClusterError, match=message):
        plan(**options)


def test_cpus_on_a_cluster_with_gpus_are_reported(caplog: pytest.LogCaptureFixture) -> None:
    assert not plan(nodes=NODES[:1])
    assert not caplog.text
    assert not plan("label_selector={team: '!in(a,b)'}")
    assert "have no GPU now, so the replicas run on CPUs" in caplog.text


def test_a_generation_may_resume_on_other_nodes() -> None:
    moved = load("accelerator_type=L4", "label_selector.team=a", "resources.disk=1")
    assert fingerprint_inference(moved, [], []) == fingerprint_inference(load(), [], [])
    assert fingerprint_inference(load("seed=1"), [], []) != fingerprint_inference(load(), [], [])


def test_a_cluster_that_has_no_gpu_yet_needs_a_choice() -> None:
    nodes = [Node({"CPU": 4}, {NODE_GROUP: "head"})]
    options: dict[str, Any] = {"count": 1, "cpus": 1, "gpus": 1}
    with pytest.raises(ClusterError) as caught:
        plan_replicas(Placement(), nodes, **options)
    assert caught.value.where == "use_gpu"
    for use_gpu in (True, False):
        assert plan_replicas(Placement(), nodes, use_gpu=use_gpu, **options).resources["GPU"] == use_gpu

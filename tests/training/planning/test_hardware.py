"""The device and memory that a plan assumes."""

from typing import Any

import pytest

from raylm.cluster.placement import ACCELERATOR_LABEL, NODE_GROUP, Node
from raylm.config.shared import ClusterConfig
from raylm.errors import ConfigError
from raylm.training.planning.hardware import PROCESS_BYTES, choose_hardware

GIB = 2**30
HEAD = Node({"memory": 8 * GIB}, {NODE_GROUP: "head"})
WORKER = Node({"CPU": 64, "GPU": 8, "memory": 512 * GIB}, {ACCELERATOR_LABEL: "another type"})


def test_a_head_without_gpus_plans_for_the_workers_gpus() -> None:
    hardware = choose_hardware(ClusterConfig(num_workers=16), [HEAD, WORKER, WORKER], 80, is_cluster=True)
    assert (hardware.device.type, hardware.limit_bytes, hardware.node_workers) == ("cuda", 80 * GIB, 8)


def test_cpu_workers_share_their_own_nodes_memory() -> None:
    cluster = ClusterConfig(num_workers=4, use_gpu=False)
    hardware = choose_hardware(cluster, [HEAD, WORKER, WORKER], None, is_cluster=True)
    assert (hardware.device.type, hardware.limit_bytes) == ("cpu", 256 * GIB - PROCESS_BYTES)


@pytest.mark.parametrize(
    ("settings", "nodes", "is_cluster"),
    [
        ({}, [HEAD, WORKER], True),
        ({"accelerator_type": "H100"}, [HEAD], True),
        ({"use_gpu": False}, [HEAD], True),
        ({"use_gpu": True}, [Node({"CPU": 2})], False),
    ],
)
def test_unknown_memory_is_asked_for(settings: dict[str, Any], nodes: list[Node], is_cluster: bool) -> None:
    with pytest.raises(ConfigError) as caught:
        choose_hardware(ClusterConfig(**settings), nodes, None, is_cluster=is_cluster)
    assert caught.value.where == "memory_gib"

"""Free GPUs and memory, on described machines and on this one."""

from dataclasses import replace

import pytest

from raylm.cluster.gpus import GpuStatus, list_avoided_gpus, select_visible
from raylm.cluster.hardware import Gpu, Hardware, NodeStatus, find_hardware, summarize_nodes
from raylm.cluster.placement import Placement
from raylm.utils.cores import read_host_bytes

GIB = 2**30
T4 = GpuStatus("T4", 15 * GIB, 15 * GIB, (7, 5), "GPU-t4")


def h100s(*free_gib: int) -> list[GpuStatus]:
    return [GpuStatus("H100", 80 * GIB, free * GIB, (9, 0), f"GPU-{index}abc") for index, free in enumerate(free_gib)]


@pytest.mark.parametrize(
    ("free_gib", "declared", "unreserved", "expected"),
    [
        pytest.param((79, 80), 2, 2, (79, 2, 2), id="a desktop"),
        pytest.param((5, 80), 2, 1, (80, 1, 2), id="Ray's other work"),
        pytest.param((5, 5), 2, 0, (80, 0, 2), id="all reserved"),
        pytest.param((30, 80), 2, 2, (30, 1, 1), id="another program"),
        pytest.param((30, 5, 80), 3, 2, (30, 1, 2), id="both"),
        pytest.param((80, 5), 1, 1, (80, 1, 1), id="fewer declared"),
        pytest.param((80,), 4, 4, (None, 4, 4), id="more declared"),
        pytest.param((), 2, 1, (None, 1, 2), id="no driver"),
    ],
)
def test_a_node_offers_what_ray_might_assign(
    free_gib: tuple[int, ...], declared: int, unreserved: int, expected: tuple[int | None, int, int]
) -> None:
    gib, free, total = expected
    gpu = Gpu("H100", gib * GIB, (9, 0)) if gib else None
    assert summarize_nodes([NodeStatus(7, h100s(*free_gib), declared, unreserved)]) == Hardware(
        gpu, (free,), (total,), 7
    )


def test_mixed_nodes_offer_the_least_of_everything() -> None:
    small = replace(T4, name="RTX 4060", total_bytes=8 * GIB, free_bytes=8 * GIB, capability=(8, 9))
    nodes = [NodeStatus(9, [T4, T4], 2, 2), NodeStatus(5, [small], 1, 1)]
    assert summarize_nodes(nodes) == Hardware(Gpu("RTX 4060", 8 * GIB, (7, 5)), (2, 1), (2, 1), 5)
    assert summarize_nodes([*nodes, NodeStatus(9, [], 1, 1)]).gpu is None
    assert summarize_nodes([]) == Hardware()


@pytest.mark.parametrize(
    ("value", "indices"),
    [("2, 0", [2, 0]), ("", []), ("1,-1,2", [1]), ("3", []), ("GPU-1a", [1]), ("GPU-", []), ("MIG-1abc", [])],
)
def test_only_visible_gpus_count(value: str, indices: list[int]) -> None:
    gpus = h100s(80, 80, 80)
    assert select_visible(gpus, {"CUDA_VISIBLE_DEVICES": value}) == [gpus[index] for index in indices]


def test_an_index_among_different_models_needs_the_bus_order() -> None:
    gpus = [T4, *h100s(80)]
    assert select_visible(gpus, {}) == gpus
    assert select_visible(gpus, {"CUDA_VISIBLE_DEVICES": "0"}) == []
    assert select_visible(gpus, {"CUDA_VISIBLE_DEVICES": "0", "CUDA_DEVICE_ORDER": "PCI_BUS_ID"}) == [T4]


def test_a_local_ray_avoids_busy_gpus_if_it_has_a_choice() -> None:
    assert list_avoided_gpus(h100s(79, 70, 80), {}) == [1]
    assert list_avoided_gpus(h100s(10, 70), {}) == []
    assert list_avoided_gpus(h100s(10, 80), {"CUDA_VISIBLE_DEVICES": "0,1"}) == []


def test_this_machine_reports_its_memory_if_it_matches() -> None:
    assert find_hardware(Placement(), use_gpu=False) == Hardware(host_bytes=read_host_bytes())
    assert find_hardware(Placement(resources={"absent": 1}), use_gpu=True) == Hardware()

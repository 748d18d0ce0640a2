"""The check of a cluster's nodes (cluster/check.py)."""

import os
import re
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist

from cluster import check
from raylm.cluster.placement import NODE_GROUP, Node
from raylm.storage.probe import open_probe

GIB = 2**30
NODE = {"NodeManagerHostname": "h1", "Resources": {"CPU": 4.0, "GPU": 2.0, "object_store_memory": 4.0 * GIB}}
REPORT = {
    "storage": None,
    "free": 50 * GIB,
    "tmp_used": 0.5,
    "shm": 8 * GIB,
    "interface": "eth0",
    "versions": {"python": "3.11.9", "ray": "2.61.0", "torch": "2.13.0"},
    "gpus": ["NVIDIA L4, 580.65", "NVIDIA L4, 580.65"],
    "cuda": "13.0",
    "cuda_works": True,
}


@pytest.mark.parametrize(
    ("changes", "is_serious", "text"),
    [
        ({"error": "no answer"}, True, "h1 can't run tasks: no answer. Submit this check as a Ray job"),
        ({"storage": "output cannot be read."}, True, "h1: output cannot be read"),
        ({"free": GIB // 2}, True, "output has less than 1 GiB free"),
        ({"tmp_used": 0.96}, True, "is almost full"),
        (
            {"versions": {**REPORT["versions"], "torch": "2.12.0"}},
            True,
            r"torch 2.12.0 \(driver: 2.13.0\). Use",
        ),
        ({"cuda_works": False}, True, r"PyTorch \(CUDA: 13.0\) cannot use the GPUs .*580.65"),
        ({"shm": 2 * GIB}, False, "Ray will store objects on disk"),
        ({"shm": GIB // 16}, True, "NCCL needs more"),
    ],
)
def test_each_fault_says_what_to_do(changes: dict[str, Any], is_serious: bool, text: str) -> None:
    assert list(check.find_faults(NODE, REPORT, REPORT["versions"])) == []
    [(serious, message)] = check.find_faults(NODE, {**REPORT, **changes}, REPORT["versions"])
    assert serious == is_serious
    assert re.search(text, message), message


def test_one_machine_is_ready(ray_cluster: Any, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert check.main([f"output={tmp_path / 'new'}"]) == 0
    output = capsys.readouterr().out
    assert "gloo all-reduce, 1 rank on 1 node: skipped" in output
    assert "1 node, 0 faults" in output
    assert not list((tmp_path / "new").iterdir())


def test_a_bucket_is_ready(ray_cluster: Any, bucket: Any, s3_server: str) -> None:
    endpoint = f"endpoint_override={s3_server.removeprefix('http://')}&scheme=http"
    assert check.main([f"storage_path=s3://data/runs?{endpoint}", "output=new"]) == 0
    assert [entry.key for entry in bucket.objects.all()] == ["runs/new/"]  # Arrow's marker for an empty folder


def test_a_node_without_credentials_hears_which_it_lacks(bucket: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "hunter2hunter2")
    driver_variables = list(os.environ)
    with open_probe("s3://data/runs") as probe, monkeypatch.context() as node:
        assert check.describe_storage_problem(probe, driver_variables) is None
        node.delenv("AWS_SECRET_ACCESS_KEY")
        problem = check.describe_storage_problem(probe.replace("runs", "elsewhere"), driver_variables)
    assert problem
    assert "AWS_SECRET_ACCESS_KEY" in problem
    assert "hunter2" not in problem


def test_a_urls_signature_stays_hidden() -> None:
    problem = check.describe_storage_problem("s3://data/runs/probe?signature=hunter2", [])
    assert problem
    assert "hunter2" not in problem


def test_workers_that_have_scaled_to_zero_cause_a_warning() -> None:
    head = Node({}, {NODE_GROUP: "head"})
    [(is_serious, _)] = check.find_unchecked_workers([head])
    assert not is_serious
    assert not list(check.find_unchecked_workers([head, Node({"CPU": 4}, {NODE_GROUP: "workers"})]))


@pytest.mark.slow
def test_two_ranks_report_their_bandwidth(ray_cluster: Any) -> None:
    """NCCL runs the same code, except for the choice of the device."""
    result = check.run_all_reduce(ray_cluster, "gloo", ray_cluster.nodes() * 2)
    assert result.errors == {}
    assert re.fullmatch(r"gloo all-reduce, 2 ranks on 1 node: [\d.]+ GB/s bus bandwidth", str(result))


def test_bus_bandwidth_is_what_a_rank_sends_in_a_ring() -> None:
    """Each of 8 ranks sends 7 chunks of 1 GB to reduce them, and 7 to gather them."""
    assert check.compute_bus_bandwidth(8 * 10**9, 8, seconds=2.0) == pytest.approx(7.0)


def test_a_wrong_sum_is_an_error() -> None:
    """PyTorch's backend `fake` returns at once, without adding anything."""
    from torch.testing._internal.distributed.fake_pg import FakeStore

    dist.init_process_group("fake", store=FakeStore(), rank=0, world_size=2)
    try:
        with pytest.raises(RuntimeError, match="the sum is wrong"):
            check.time_all_reduce(1024, torch.device("cpu"))
    finally:
        dist.destroy_process_group()


def test_a_missing_rank_ends_in_a_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(check, "COLLECTIVE_S", 0.5)
    monkeypatch.setattr(os, "environ", dict(os.environ))
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    reply = check.join_group(check.Group("gloo", "127.0.0.1", store.port, ["a", "b"]), 0)
    assert re.search("timeout|timed out", reply["error"])


def test_nccl_gets_only_the_free_gpus_that_pytorch_can_use() -> None:
    nodes = [{"NodeID": name} for name in ("head", "idle", "busy", "old driver", "lost")]
    head, idle, busy, old_driver, _ = nodes
    reports = [{"cuda_works": False}, REPORT, REPORT, {"cuda_works": False}, {"error": "no reply"}]
    free = {"idle": {"GPU": 2.0}, "busy": {"GPU": 0.45}, "old driver": {"GPU": 2.0}, "lost": {"GPU": 2.0}}
    assert check.place_ranks(nodes, reports, free) == {"gloo": [head, idle, busy, old_driver], "nccl": [idle, idle]}


def test_a_rank_sees_the_gpus_of_its_node(monkeypatch: pytest.MonkeyPatch) -> None:
    store = dist.HashStore()
    store.set("gpu-0", "0")
    store.set("gpu-1", "5")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "3")
    assert check.share_gpus(store, ["a", "b", "b"], 2) == 1
    assert os.environ["CUDA_VISIBLE_DEVICES"] == "5,3"


@pytest.mark.parametrize(
    ("result", "is_serious", "text"),
    [
        (check.AllReduce("gloo", 2, 2, {"h1": "refused"}), True, "h1: the gloo .* refused. .* GLOO_SOCKET_IFNAME"),
        (check.AllReduce("nccl", 2, 2, {"h1": "refused"}), True, "NCCL_SOCKET_IFNAME .* NCCL_IB_DISABLE=1"),
        (check.AllReduce("nccl", 16, 2, {}, 1.2, "Socket"), False, "It uses TCP.* /dev/infiniband"),
        (check.AllReduce("nccl", 16, 2, {}, 1.2, "IB"), False, "NCCL_IB_HCA"),
    ],
)
def test_a_failed_or_slow_all_reduce_says_what_to_do(result: check.AllReduce, is_serious: bool, text: str) -> None:
    [(serious, message)] = check.find_network_faults(result)
    assert serious == is_serious
    assert re.search(text, message), message


def test_only_slow_nccl_between_nodes_causes_a_warning() -> None:
    assert not list(check.find_network_faults(check.AllReduce("nccl", 16, 2, {}, 11.0, "IB")))
    assert not list(check.find_network_faults(check.AllReduce("nccl", 2, 1, {}, 1.2, "Socket")))
    assert not list(check.find_network_faults(check.AllReduce("gloo", 2, 2, {}, 0.1)))

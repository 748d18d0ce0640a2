import os
import socket
from importlib.metadata import version
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.errors import ClusterError
from raylm.runs.run_dir import RunDir
from raylm.training.job import NodeShare
from raylm.training.launch import nodes
from raylm.training.launch.nodes import (
    Resources,
    check_connections,
    choose_interface,
    find_missing,
    find_resources,
    list_worker_inputs,
    open_port,
    plan_resources,
)
from raylm.utils.device import check_gpu


def _config(**cluster: object) -> TrainConfig:
    return load_config(
        TrainConfig, {"model.path": "m", "data.train": "d", "training.global_batch_size": 12, "cluster": cluster}
    )


def test_cpus_are_shared_out_and_one_is_left_for_the_data() -> None:
    assert plan_resources(_config(), [{"CPU": 2.0}]) == Resources(1, 1, False)
    assert plan_resources(_config(num_workers=2), [{"CPU": 16.0}]) == Resources(2, 7, False)
    assert plan_resources(_config(num_workers=2, cpus_per_worker=3), [{"CPU": 16.0}]) == Resources(2, 3, False)


def test_a_worker_gets_no_more_cpus_than_a_node_has() -> None:
    nodes = [{"CPU": 4.0}, {"CPU": 4.0}]
    assert plan_resources(_config(), nodes) == Resources(1, 4, False)
    assert plan_resources(_config(num_workers=2), nodes) == Resources(2, 3, False)
    assert plan_resources(_config(num_workers=3), nodes) == Resources(3, 2, False)
    with pytest.raises(ClusterError, match=r"1 worker of 6 CPUs .+ need 7 CPUs, the cluster has 8 on nodes with 4, 4"):
        plan_resources(_config(cpus_per_worker=6), nodes)


def test_gpus_are_used_where_each_worker_can_have_one() -> None:
    assert plan_resources(_config(num_workers=2), [{"CPU": 16.0, "GPU": 2.0}]) == Resources(2, 1, True)
    assert plan_resources(_config(num_workers=4), [{"CPU": 16.0, "GPU": 2.0}]) == Resources(4, 3, False)
    assert plan_resources(_config(use_gpu=False), [{"CPU": 16.0, "GPU": 2.0}]).use_gpu is False


def _online(workers: int, engines: int, ranks: int = 1, reward_gpus: float = 0) -> TrainConfig:
    rollout = {
        "rewards": [{"path": "r.py:f", "num_gpus": reward_gpus}],
        "num_engines": engines,
        "engine": {"tensor_parallel_size": ranks},
    }
    settings = {"model.path": "m", "data.train": "d", "objective.name": "grpo", "rollout": rollout}
    return load_config(TrainConfig, {**settings, "training.global_batch_size": workers, "cluster.num_workers": workers})


@pytest.mark.parametrize(
    ("gpus", "workers", "engines", "ranks", "rewards", "shares"),
    [
        (1, 1, 1, 1, 0, (0.5, 0.5)),
        (1, 1, 1, 1, 0.4, (0.3, 0.3)),
        (8, 7, 1, 1, 0, (1, 1)),
        (8, 4, 2, 2, 0, (1, 1)),
        (8, 8, 1, 1, 0, (0.55, 0.45)),
        (8, 8, 8, 1, 0, (0.55, 0.45)),
        (64, 63, 8, 1, 1, (0.55, 0.45)),
    ],
)
def test_each_rank_of_online_training_has_its_own_gpu(
    gpus: int, workers: int, engines: int, ranks: int, rewards: float, shares: tuple[float, float]
) -> None:
    """Of two shares above a half, Ray never places both on the same GPU."""
    found = plan_resources(_online(workers, engines, ranks, rewards), [{"CPU": 128, "GPU": gpus}])
    assert (found.gpus_per_worker, found.engine_gpu_share) == pytest.approx(shares)


@pytest.mark.parametrize(("workers", "engines", "ranks", "rewards"), [(8, 1, 2, 0), (8, 1, 1, 1), (4, 2, 4, 0)])
def test_what_does_not_fit_on_the_gpus_is_refused(workers: int, engines: int, ranks: int, rewards: float) -> None:
    with pytest.raises(ClusterError, match="do not fit on 8 GPUs"):
        plan_resources(_online(workers, engines, ranks, rewards), [{"CPU": 128, "GPU": 8}])


def test_more_workers_than_the_cluster_has() -> None:
    with pytest.raises(
        ClusterError, match="4 workers of 1 CPU and one CPU for the data need 5 CPUs, the cluster has 4"
    ):
        plan_resources(_config(num_workers=4), [{"CPU": 4.0}])
    with pytest.raises(ClusterError, match="2 workers with a GPU each: 2 GPUs needed, the cluster has 1"):
        plan_resources(_config(num_workers=2, use_gpu=True), [{"CPU": 8.0, "GPU": 1.0}])


def test_nodes_that_an_autoscaler_starts_are_not_missing() -> None:
    config = _config(num_workers=2, use_gpu=True)
    assert plan_resources(config, [{"CPU": 4.0}], can_grow=True) == Resources(2, 1, True)


def test_nodes_without_local_inputs_of_the_run_are_found(ray_cluster: Any, tmp_path: Path) -> None:
    (tmp_path / "model").mkdir()
    (tmp_path / "mine.py").touch()
    model = str(tmp_path / "model")
    callback = str(tmp_path / "mine.py")
    small = str(tmp_path / "small.json")
    large = str(tmp_path / "large.json")
    for path, size in ((small, 1000), (large, 1001)):
        Path(path).write_bytes(b" " * size)
    data = {"data.train": ["hf://some/data", large], "data.eval": small, "data.piece_bytes": 1000}
    settings = {"model.path": model, **data, "training.callbacks": [f"{callback}:Mine"]}
    assert list_worker_inputs(load_config(TrainConfig, settings)) == [model, large, callback]
    together = {"data.train": [small, callback], "data.eval": [], "data.piece_bytes": 999}
    assert small in list_worker_inputs(load_config(TrainConfig, settings, together))
    hosts = {ray_cluster.get_runtime_context().get_node_id(): "h1"}
    assert find_missing([model, "/missing"], hosts) == {"/missing": ["h1"]}


@pytest.fixture
def other_node(ray_cluster: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> RunDir:
    """Lets the only node of the cluster be another one than that of the driver. Returns a run directory that it
    sees."""
    monkeypatch.setattr(nodes, "list_other_nodes", ray_cluster.nodes)
    run = RunDir(tmp_path, "token")
    run.ranks.mkdir()
    run.attempt_marker.touch()
    return run


def test_nodes_with_other_versions_are_named(other_node: RunDir, monkeypatch: pytest.MonkeyPatch) -> None:
    driver = [SimpleNamespace(name="torch", version="1.0+cpu"), SimpleNamespace(name="ray", version=version("ray"))]
    monkeypatch.setattr("importlib.metadata.distributions", lambda: driver)
    torch = version("torch").partition("+")[0]
    with pytest.raises(
        ClusterError, match=rf"{socket.gethostname()} has .*torch {torch}: the driver has .*torch 1\.0\."
    ):
        find_resources(_config(cpus_per_worker=1), other_node)


def test_variables_that_only_the_driver_has_are_named(other_node: RunDir, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_SESSION_TOKEN", "secret")
    mirror = "s3://data/a?endpoint_override=127.0.0.1:9&scheme=http"
    config = load_config(TrainConfig, {"model.path": "m", "data.train": "d", "checkpoint.mirror": mirror})
    problem = rf"{socket.gethostname()}: s3://data/a: cannot be written: .* only the driver has: AWS_SESSION_TOKEN\."
    with pytest.raises(ClusterError, match=problem):
        find_resources(config, other_node)


def test_the_network_interface_is_that_of_rays_address(monkeypatch: pytest.MonkeyPatch) -> None:
    import ray

    monkeypatch.setattr(ray.util, "get_node_ip_address", lambda: "127.0.0.1")
    monkeypatch.delenv("GLOO_SOCKET_IFNAME", raising=False)
    monkeypatch.setenv("NCCL_SOCKET_IFNAME", "ib0")
    choose_interface()
    assert os.environ.pop("GLOO_SOCKET_IFNAME") in [name for _, name in socket.if_nameindex()]
    assert os.environ["NCCL_SOCKET_IFNAME"] == "ib0"


def test_workers_that_cannot_connect_are_named(ray_cluster: Any) -> None:
    """Otherwise, they would wait for each other for half an hour."""
    address = open_port()
    check_connections([address])
    with socket.create_server((address[0], 0)) as server:
        closed = server.getsockname()[:2]
    with pytest.raises(ClusterError, match=rf"cannot connect to each other: port {closed[1]}: .*refused.*Allow all"):
        check_connections([address, closed])


def test_a_gpu_that_pytorch_cannot_use_is_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("torch.cuda.is_available", lambda: False)
    monkeypatch.setattr("torch.version.cuda", "13.0")
    with pytest.raises(ClusterError, match=r"Its CUDA 13\.0 needs a newer NVIDIA driver: from version 580 on"):
        check_gpu()
    monkeypatch.setattr("torch.version.cuda", None)
    with pytest.raises(ClusterError, match="It is the build for CPUs"):
        check_gpu()


def test_workers_of_concurrent_runs_get_a_part_of_the_host_memory() -> None:
    node = {"CPU": 16.0, "GPU": 4.0}
    assert Resources(1, 2, True, gpus_per_worker=0.5).compute_share(node) == NodeShare(0.5, 1)
    assert Resources(1, 2, True, gpus_per_worker=0.25, shares_nodes=True).compute_share(node) == NodeShare(0.25, 1 / 16)
    assert Resources(1, 2, False, shares_nodes=True).compute_share(node).host == 1 / 8

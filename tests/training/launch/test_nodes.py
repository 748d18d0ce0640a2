import ctypes
import json
import os
import socket
from importlib.metadata import version
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from raylm.cluster.placement import NODE_GROUP, Node
from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.errors import ClusterError
from raylm.runs.run_dir import RunDir
from raylm.trainer.job import Resources
from raylm.training.checks.cluster import check_cluster, find_missing, list_worker_inputs
from raylm.training.launch.nodes import check_connections, choose_interface, find_resources, open_port, plan_resources
from raylm.utils.device import check_gpu


def _config(**cluster: object) -> TrainConfig:
    return load_config(
        TrainConfig,
        {
            "training.method": "full",
            "model.path": "m",
            "data.train": "d",
            "training.global_batch_size": 12,
            "cluster": cluster,
        },
    )


def test_cpus_are_shared_out_and_one_is_left_for_the_data() -> None:
    assert plan_resources(_config(), [Node({"CPU": 2.0})]) == Resources(1, 1, False)
    assert plan_resources(_config(num_workers=2), [Node({"CPU": 16.0})]) == Resources(2, 7, False)
    assert plan_resources(_config(num_workers=2, cpus_per_worker=3), [Node({"CPU": 16.0})]) == Resources(2, 3, False)


@pytest.mark.parametrize(("free", "expected"), [({"CPU": 4}, 3), ({"CPU": 1}, 1), ({}, 1)])
def test_workers_share_the_cpus_that_a_server_leaves(free: dict[str, float], expected: int) -> None:
    assert plan_resources(_config(), [Node({"CPU": 8})], [Node(free)]).cpus_per_worker == expected


def test_a_worker_gets_no_more_cpus_than_a_node_has() -> None:
    nodes = [Node({"CPU": 4.0}), Node({"CPU": 4.0})]
    assert plan_resources(_config(), nodes) == Resources(1, 4, False)
    assert plan_resources(_config(num_workers=2), nodes) == Resources(2, 3, False)
    assert plan_resources(_config(num_workers=3), nodes) == Resources(3, 2, False)
    with pytest.raises(
        ClusterError, match="no room for 1 worker with 6 CPUs each: the cluster has 2 nodes with 4 CPUs"
    ):
        plan_resources(_config(cpus_per_worker=6), nodes)


def test_too_few_gpus_never_mean_cpus() -> None:
    nodes = [Node({"CPU": 16.0, "GPU": 2.0})]
    assert plan_resources(_config(num_workers=2), nodes) == Resources(2, 1, True)
    assert plan_resources(_config(num_workers=[2, 4]), nodes) == Resources((2, 4), 1, True)
    with pytest.raises(ClusterError, match=r"3 workers need 3 GPUs, but the cluster has 2\. .*use_gpu=false"):
        plan_resources(_config(num_workers=3), nodes)
    assert plan_resources(_config(num_workers=4, use_gpu=False), nodes) == Resources(4, 3, False)


MIXED = [
    Node({"CPU": 64}, {"team": "data"}),
    Node({"CPU": 8, "GPU": 1, "accelerator_type:L4": 1}, {"team": "a"}),
    Node({"CPU": 16, "GPU": 2, "accelerator_type:H100": 1, "disk": 1}, {"team": "b"}),
]


@pytest.mark.parametrize(
    ("cluster", "expected"),
    [
        ({"num_workers": 3}, Resources(3, 1, True)),
        ({"num_workers": 2, "accelerator_type": "H100"}, Resources(2, 1, True)),
        ({"num_workers": 2, "accelerator_type": "L4"}, "need 2 GPUs, but the nodes with accelerator_type=L4 have 1"),
        ({"label_selector": {"team": "data"}}, Resources(1, 63, False)),
        ({"label_selector": {"team": "a"}, "use_gpu": False}, Resources(1, 7, False)),
        ({"label_selector": {"team": "c"}}, "workers: no node matches label_selector={team: c}"),
        ({"num_workers": 2, "resources_per_worker": {"disk": 0.5}}, Resources(2, 1, True)),
        ({"num_workers": 2, "resources_per_worker": {"disk": 1}}, "2 workers need 2 of the resource disk"),
        ({"num_workers": 2, "placement_strategy": "STRICT_PACK"}, Resources(2, 1, True)),
        ({"num_workers": 3, "placement_strategy": "STRICT_PACK"}, "3 workers .* placed by STRICT_PACK"),
        ({"num_workers": 3, "placement_strategy": "STRICT_SPREAD"}, "3 workers .* placed by STRICT_SPREAD"),
        ({"num_workers": 3, "placement_strategy": "STRICT_SPREAD", "use_gpu": False}, Resources(3, 8, False)),
    ],
)
def test_workers_are_planned_on_the_matching_nodes(cluster: dict[str, Any], expected: Resources | str) -> None:
    if isinstance(expected, Resources):
        assert plan_resources(_config(**cluster), MIXED) == expected
        return
    with pytest.raises(ClusterError, match=expected):
        plan_resources(_config(**cluster), MIXED)


def _online(workers: int, engines: int, ranks: int = 1, reward_gpus: float = 0) -> TrainConfig:
    rollout = {
        "rewards": [{"path": "org/reward", "num_gpus": reward_gpus}],
        "num_engines": engines,
        "engine": {"tensor_parallel_size": ranks},
    }
    settings = {
        "training.method": "full",
        "model.path": "m",
        "data.train": "d",
        "objective.name": "grpo",
        "rollout": rollout,
    }
    return load_config(TrainConfig, {**settings, "training.global_batch_size": workers, "cluster.num_workers": workers})


@pytest.mark.parametrize(
    ("gpus", "workers", "engines", "ranks", "rewards", "shares"),
    [
        (1, 1, 1, 1, 0, (1, 0.5)),
        (1, 1, 1, 1, 0.4, (0.6, 0.3)),
        (8, 7, 1, 1, 0, (1, 1)),
        (8, 4, 2, 2, 0, (1, 1)),
        (8, 8, 1, 1, 0, (1, 0.5)),
        (8, 8, 8, 1, 0, (1, 0.5)),
        (64, 63, 8, 1, 1, (1, 0.5)),
    ],
)
def test_each_rank_of_online_training_has_its_own_gpu(
    gpus: int, workers: int, engines: int, ranks: int, rewards: float, shares: tuple[float, float]
) -> None:
    found = plan_resources(_online(workers, engines, ranks, rewards), [Node({"CPU": 128, "GPU": gpus})])
    assert (found.gpus_per_worker, found.engine_gpu_share) == pytest.approx(shares)


@pytest.mark.parametrize(("workers", "engines", "ranks", "rewards"), [(8, 1, 2, 0), (8, 1, 1, 1), (4, 2, 4, 0)])
def test_what_does_not_fit_on_the_gpus_is_refused(workers: int, engines: int, ranks: int, rewards: float) -> None:
    with pytest.raises(ClusterError, match=r"^cluster\.num_workers"):
        plan_resources(_online(workers, engines, ranks, rewards), [Node({"CPU": 128, "GPU": 8})])


def test_engines_and_reward_models_follow_the_workers_unless_they_select_nodes() -> None:
    def plan(settings: dict[str, Any]) -> Resources:
        return plan_resources(
            load_config(TrainConfig, _online(2, 1), {"cluster.accelerator_type": "H100", **settings}), MIXED
        )

    assert plan({}).engine_gpu_share == 0.5  # although the L4 is free
    assert plan({"rollout.accelerator_type": "L4"}) == Resources(2, 1, True)
    with pytest.raises(ClusterError, match="2 engines need 2 GPUs, but the nodes with accelerator_type=L4 have 1"):
        plan({"rollout.accelerator_type": "L4", "rollout.num_engines": 2})
    reward = {"path": "org/reward", "num_gpus": 1}
    with pytest.raises(ClusterError, match=r"^cluster\.num_workers"):
        plan({"rollout.rewards": [reward]})
    on_l4 = {"rollout.rewards": [{**reward, "accelerator_type": "L4"}]}
    assert plan(on_l4).engine_gpu_share == 0.5
    with pytest.raises(ClusterError, match="1 engine and 1 reward source need 2 GPUs"):
        plan({**on_l4, "rollout.accelerator_type": "L4"})


def test_a_reward_model_does_not_wait_for_a_gpu_that_the_cluster_lacks() -> None:
    plan_resources(_online(1, 1), [Node({"CPU": 4})])
    with pytest.raises(ClusterError, match="rewards: 1 reward source needs 1 GPU, but the cluster has 0"):
        plan_resources(_online(1, 1, reward_gpus=1), [Node({"CPU": 4})])


def test_more_workers_than_the_cluster_has() -> None:
    with pytest.raises(
        ClusterError, match="4 workers of 1 CPU and one CPU for data loading need 5 CPUs, but the cluster has 4"
    ):
        plan_resources(_config(num_workers=4), [Node({"CPU": 4.0})])
    with pytest.raises(ClusterError, match="2 workers need 2 GPUs, but the cluster has 1"):
        plan_resources(_config(num_workers=2, use_gpu=True), [Node({"CPU": 8.0, "GPU": 1.0})])


@pytest.mark.parametrize(
    ("cluster", "gpus", "use_gpu", "warning"),
    [
        ({}, 2, True, ""),
        ({}, 1, True, "2 workers need 2 GPUs, but the cluster has 1. Waiting for the cluster to add nodes."),
        ({"use_gpu": True}, 0, True, "2 workers need 2 GPUs, but the cluster has 0. Waiting"),
        ({"accelerator_type": "H100"}, 0, True, "no node matches accelerator_type=H100"),
        ({"label_selector": {"ray.io/accelerator-type": "H100"}}, 0, True, "no node matches label_selector"),
        ({"use_gpu": False}, 0, False, ""),
    ],
)
def test_a_run_waits_visibly_for_nodes_that_an_autoscaler_starts(
    cluster: dict[str, Any], gpus: int, use_gpu: bool, warning: str, caplog: pytest.LogCaptureFixture
) -> None:
    head = Node({"CPU": 4, "GPU": gpus}, {NODE_GROUP: "head"})
    assert plan_resources(_config(num_workers=2, **cluster), [head]) == Resources(2, 1, use_gpu)
    assert warning in caplog.text
    assert bool(warning) == bool(caplog.text)


@pytest.mark.parametrize(("gpus", "cluster"), [(1, {}), (0, {"use_gpu": True}), (0, {"accelerator_type": "L4"})])
def test_engines_share_the_gpus_that_an_autoscaler_starts_for_the_workers(gpus: int, cluster: dict[str, Any]) -> None:
    config = load_config(TrainConfig, _online(4, 1), {"cluster": cluster})
    planned = plan_resources(config, [Node({"CPU": 8, "GPU": gpus}, {NODE_GROUP: "head"})])
    assert (planned.gpus_per_worker, planned.engine_gpu_share) == (1, 0.5)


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
    assert list_worker_inputs(load_config(TrainConfig, settings, {"data.template": small}))[-1] == small
    together = {"data.train": [small, callback], "data.eval": [], "data.piece_bytes": 999}
    assert small in list_worker_inputs(load_config(TrainConfig, settings, together))
    hosts = {ray_cluster.get_runtime_context().get_node_id(): "h1"}
    assert find_missing([model, "/missing"], hosts) == {"/missing": ["h1"]}


@pytest.fixture
def other_node(ray_cluster: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> RunDir:
    """Lets the only node of the cluster be another one than that of the driver. Returns a run directory that it
    sees."""
    monkeypatch.setattr("raylm.training.checks.cluster.list_other_nodes", ray_cluster.nodes)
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
        check_cluster(_config(cpus_per_worker=1), other_node, Resources())


def test_a_node_that_cannot_read_the_bucket_is_named_with_the_variables_it_lacks(
    other_node: RunDir, bucket: Any, s3_server: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("AWS_SESSION_TOKEN", "secret")
    storage = f"s3://data/a?endpoint_override={s3_server.removeprefix('http://')}&scheme=http"
    config = load_config(TrainConfig, {"model.path": "m", "data.train": "d", "run.storage_path": storage})
    check_cluster(config, other_node, Resources())
    denial = {"Effect": "Deny", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::data/*/driver"}
    bucket.Policy().put(Policy=json.dumps({"Statement": [denial]}))
    with pytest.raises(ClusterError, match="AWS_SESSION_TOKEN") as raised:
        check_cluster(config, other_node, Resources())
    assert raised.value.where == socket.gethostname()
    assert not [entry.key for entry in bucket.objects.all() if ".raylm-" in entry.key]


def test_the_network_interface_is_that_of_rays_address(monkeypatch: pytest.MonkeyPatch) -> None:
    import ray

    monkeypatch.setattr(ray.util, "get_node_ip_address", lambda: "127.0.0.1")
    monkeypatch.delenv("GLOO_SOCKET_IFNAME", raising=False)
    monkeypatch.setenv("NCCL_SOCKET_IFNAME", "ib0")
    choose_interface()
    assert os.environ.pop("GLOO_SOCKET_IFNAME") in [name for _, name in socket.if_nameindex()]
    assert os.environ["NCCL_SOCKET_IFNAME"] == "ib0"


@pytest.mark.slow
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
    load = ctypes.CDLL
    monkeypatch.setattr(ctypes, "CDLL", lambda name: load(f"/nonexistent/{name}"))
    with pytest.raises(ClusterError, match=r"can't load libcuda\.so\.1.*LD_LIBRARY_PATH"):
        check_gpu("cluster.use_gpu")
    monkeypatch.setattr(ctypes, "CDLL", lambda _: load(None))
    with pytest.raises(ClusterError, match=r"Its CUDA 13\.0 needs a newer NVIDIA driver: version 580 or later"):
        check_gpu("cluster.use_gpu")
    monkeypatch.setattr("torch.version.cuda", None)
    with pytest.raises(ClusterError, match="This is its CPU build"):
        check_gpu("cluster.use_gpu")


def test_workers_of_concurrent_runs_get_a_part_of_the_host_memory() -> None:
    node = {"CPU": 16.0, "GPU": 4.0}
    assert Resources(1, 2, True, gpus_per_worker=0.5).compute_host_share(node) == 1
    assert Resources(1, 2, True, gpus_per_worker=0.25, shares_nodes=True).compute_host_share(node) == 1 / 16
    assert Resources(1, 2, False, shares_nodes=True).compute_host_share(node) == 1 / 8


_IN_RAY = {"OMP_NUM_THREADS": "1", "RAY_RAYLET_PID": "7"}


@pytest.mark.parametrize(
    ("variables", "threads"),
    [
        ({}, None),
        ({"OMP_NUM_THREADS": "3"}, 3),
        ({"OMP_NUM_THREADS": "4,2"}, 4),
        ({"OMP_NUM_THREADS": "0"}, None),
        (_IN_RAY, None),
        ({**_IN_RAY, "RAY_JOB_CONFIG_JSON_ENV_VAR": '{"runtime_env": {}}'}, None),
        ({**_IN_RAY, "RAY_JOB_CONFIG_JSON_ENV_VAR": '{"runtime_env": {"env_vars": {"OMP_NUM_THREADS": "1"}}}'}, 1),
    ],
)
def test_workers_get_the_users_thread_count_but_not_rays(
    variables: dict[str, str], threads: int | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("OMP_NUM_THREADS")
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert find_resources(_config()).threads == threads


@pytest.mark.parametrize("selector", [{}, {"team": "a"}, {"ray.io/accelerator-type": "!H100"}])
def test_a_cluster_that_has_no_gpu_yet_needs_a_choice(selector: dict[str, str]) -> None:
    with pytest.raises(ClusterError) as caught:
        plan_resources(_config(label_selector=selector), [Node({"CPU": 4}, {NODE_GROUP: "head"})])
    assert caught.value.where == "cluster.use_gpu"

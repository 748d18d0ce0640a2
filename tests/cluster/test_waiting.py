"""Planning on a cluster whose GPU nodes scale from zero. Each test selects its own node group, so it starts at zero."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import ray

import raylm
from raylm.cluster.placement import NODE_GROUP, Demand, Placement, list_nodes
from raylm.cluster.waiting import hold_gpu_node
from raylm.config.serving import ServeConfig
from raylm.errors import ClusterError, ConfigError, DoesNotFitError
from raylm.serving.deploy import deploy_app, plan_deployment
from raylm.serving.server import run_server
from raylm.utils.activity import listen_to_activity
from tests.support.autoscaler import GPUS_PER_NODE, connect_to_autoscaler
from tests.support.conversations import PAIRS, WriteDataset
from tests.support.machines import MODELS
from tests.support.tiny_model import build_tiny_model
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow


class LaunchReachedError(Exception):
    """Ends a command where it would need real GPUs."""


@pytest.fixture(scope="module")
def autoscaler(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    groups = ("train", "versions", "sweep", "deploy", "serve", "held", "idle", "unused")
    with connect_to_autoscaler(tmp_path_factory.mktemp("autoscaler"), dict.fromkeys(groups, 1)):
        yield


@pytest.fixture(autouse=True)
def nothing_stays_reserved(autoscaler: None) -> Iterator[None]:
    yield
    assert not count_reservations()


@pytest.fixture
def large_model(tmp_path: Path) -> str:
    """Llama 70B's shapes, with a tiny model's other files."""
    folder = build_tiny_model(tmp_path / "model")
    config = json.loads((folder / "config.json").read_text()) | MODELS["Llama 70B"]
    (folder / "config.json").write_text(json.dumps(config | {"dtype": "bfloat16", "max_position_embeddings": 2**19}))
    return str(folder)


@pytest.fixture
def settings(large_model: str, write_dataset: WriteDataset) -> dict[str, Any]:
    return {"model": large_model, "data": str(write_dataset(PAIRS)), "method": "full", "use_gpu": True}


def select(group: str) -> dict[str, Any]:
    return {"label_selector": {NODE_GROUP: group}}


def make_demand(group: str) -> Demand:
    return Demand("worker", 64, {"CPU": 1, "GPU": 1}, Placement(**select(group)), "num_workers", "")


def is_running(group: str) -> bool:
    return bool(Placement(**select(group)).select(list_nodes()))


def count_reservations() -> int:
    return sum(group["state"] != "REMOVED" for group in ray.util.placement_group_table().values())


def test_a_run_is_planned_for_nodes_like_the_first(
    settings: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def launch(run: Any, job: Any, choices: Any, data: Any, machines: Any, *_: Any, **__: Any) -> None:
        raise LaunchReachedError(job.config.shards_weights, machines.free_gpus, count_reservations())

    monkeypatch.setattr("raylm.training.run.launch", launch)
    with pytest.raises(LaunchReachedError) as caught:
        raylm.train(settings | select("train"), num_workers=64, on_shortage="warn", output=tmp_path / "run")
    assert caught.value.args == (True, (GPUS_PER_NODE,), 0)


def test_the_new_node_is_checked(settings: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("importlib.metadata.distributions", list)  # only on the driver
    with pytest.raises(ClusterError) as caught:
        raylm.train(settings | select("versions"), output=tmp_path / "run")
    assert "torch" in caught.value.where


def test_a_sweep_that_cannot_fit_is_refused(settings: dict[str, Any], tmp_path: Path) -> None:
    space = {"optimizer.learning_rate": [1e-5]}
    with pytest.raises(DoesNotFitError):
        raylm.sweep({"base": settings | select("sweep"), "space": space, "output": str(tmp_path / "sweep")})


@pytest.mark.parametrize("command", ["deploy", "serve"])
def test_a_server_is_split_for_the_new_gpus(command: str, large_model: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def check_cluster(models: Any, nodes: Any) -> None:
        raise LaunchReachedError(models[0][0].engine["tensor_parallel_size"])

    monkeypatch.setattr("raylm.serving.plan.check_cluster", check_cluster)
    config = ServeConfig(model=large_model, num_gpus=GPUS_PER_NODE, max_model_len=2**19, **select(command))
    with pytest.raises(LaunchReachedError) as caught:
        deploy_app(config) if command == "deploy" else run_server(config).__enter__()
    assert caught.value.args == (GPUS_PER_NODE,)


def test_plans_dry_runs_and_cheap_refusals_ask_for_nothing(settings: dict[str, Any], large_model: str) -> None:
    num_requests = len(ray.util.placement_group_table())
    with pytest.raises(ConfigError):
        raylm.plan(settings | select("unused"))
    server = {"num_gpus": 1, **select("unused")}
    plan_deployment(ServeConfig(model=large_model, **server))
    unservable = {"model": large_model, "name": "b", "max_model_len": 10**9}
    with pytest.raises(ConfigError):
        deploy_app(ServeConfig(models=[{"model": large_model}, unservable], **server))
    assert len(ray.util.placement_group_table()) == num_requests


def test_only_a_held_node_outlives_the_idle_timeout() -> None:
    with hold_gpu_node(make_demand("held"), 300):
        with hold_gpu_node(make_demand("idle"), 300):
            pass
        wait_until(lambda: not is_running("idle"), "the autoscaler has removed the idle node")
        assert is_running("held")


def test_a_wait_ends_at_its_timeout_or_with_ctrl_c() -> None:
    with pytest.raises(ClusterError) as caught, hold_gpu_node(make_demand("absent"), 1e-9):
        pass
    assert caught.value.where == "num_workers"

    def interrupt(text: str) -> None:
        assert count_reservations() == 1
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt), listen_to_activity(interrupt), hold_gpu_node(make_demand("absent"), 300):
        pass

"""`raylm deploy` without an engine. test_upgrades.py upgrades real servers."""

import json
import os
import shutil
import socket
import subprocess
import sys
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

from raylm.cli import main
from raylm.cluster.placement import NODE_GROUP, Node
from raylm.config.load import load_config
from raylm.config.serving import ServeConfig
from raylm.errors import ClusterError, ServingError
from raylm.serving import deploy, switch
from raylm.serving.deploy import (
    delete_deployment,
    deploy_app,
)
from raylm.serving.locks import hold_application_lock
from raylm.serving.plan import ServePlan, plan_server
from raylm.serving.proxy import HttpProxy
from raylm.serving.stored_plan import parse_plan
from tests.serving.in_process import list_deployments
from tests.serving.lora.support import build_adapter


def plan(**settings: Any) -> ServePlan:
    return plan_server(load_config(ServeConfig, settings), [Node({"CPU": 8})])


def test_without_a_cluster_the_error_says_how_to_start_one(
    ray_cluster: Any, served_model_dir: Path, tmp_path: Path
) -> None:
    """The local Ray of another program is not used."""
    environment = {key: value for key, value in os.environ.items() if key != "RAY_ADDRESS"}
    command = [sys.executable, "-m", "raylm.cli", "deploy", str(served_model_dir)]
    environment |= {"RAY_TMPDIR": str(tmp_path)}
    done = subprocess.run(command, capture_output=True, text=True, env=environment, timeout=120)
    assert done.returncode == 2
    assert "found no running Ray cluster. Start one: ray get-auth-token --generate && ray start --head" in done.stderr


def test_a_plan_names_files_that_are_found_from_any_folder(
    served_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    models = tmp_path / "models"
    for name in ("m", "draft"):
        shutil.copytree(served_model_dir, models / name)
    build_adapter(tmp_path / "root" / "polite", served_model_dir, seed=1)
    (tmp_path / "key").write_text("s3cret")
    speculation = {"method": "draft_model", "model": "models/draft"}
    entries = [{"model": "models/m", "name": "a", "adapter": "root/polite"}, {"model": "models/m", "name": "b"}]
    own = {"model": "models/m", "name": "c", "speculation": speculation, "adapters": "root"}
    monkeypatch.chdir(tmp_path)
    found = plan(models=[*entries, own], adapters="root", api_key_file="key", dtype="float32")
    assert found.names == ["a", "a:polite", "b", "b:polite", "c", "c:polite"]
    stored = found.model_dump(mode="json")
    assert "s3cret" not in json.dumps(stored)
    assert (stored["config"]["api_key_file"], len(stored["models"])) == (str(tmp_path / "key"), 3)
    monkeypatch.chdir("/")
    again = plan(models=[model["requested"] for model in stored["models"]], api_key_file=found.config.api_key_file)
    assert [model.version for model in again.models] == [model.version for model in found.models]


def test_only_one_at_a_time_changes_the_application(ray_cluster: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """The lock of a driver that has ended is released."""
    with monkeypatch.context() as patched:
        patched.setattr("raylm.serving.locks._APPLICATION_TIMEOUT_S", 0.0)
        with (
            hold_application_lock("raylm"),
            hold_application_lock("other"),
            pytest.raises(ServingError, match=r"another raylm command is changing the application 'raylm'\. Wait"),
        ):
            delete_deployment()
    monkeypatch.setattr("raylm.serving.locks.has_started_ray", lambda: False)  # as on a cluster
    address = ray_cluster.get_runtime_context().gcs_address
    holds = f"""
import os, ray
ray.init({address!r})
from raylm.serving.locks import hold_application_lock
hold_application_lock("raylm").__enter__()
os.write(1, b"held")
os._exit(9)
"""
    done = subprocess.run([sys.executable, "-c", holds], capture_output=True, text=True, timeout=120)
    assert done.stdout == "held", done.stderr
    with (
        hold_application_lock("raylm"),
        pytest.raises(ServingError, match="another raylm command"),
        hold_application_lock("raylm"),
    ):
        pass


def test_a_deployment_on_a_port_in_use_fails(ray_cluster: Any, served_model_dir: Path) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        with pytest.raises(ServingError, match="port"):
            deploy_app(ServeConfig(model=str(served_model_dir), port=taken.getsockname()[1]))


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["port=1"], "model is missing"),
        (["--status", "model"], "can't be combined with this option"),
        (["--delete", "start_timeout_s=1"], "can't be combined with this option"),
        (["--rollback", "api_key_file=key"], "can't be combined with this option"),
    ],
)
def test_what_the_command_refuses(words: list[str], message: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["deploy", *words]) == 2
    assert message in capsys.readouterr().err


def test_a_cluster_that_has_no_gpu_yet_needs_a_choice(served_model_dir: Path) -> None:
    nodes = [Node({"CPU": 4}, {NODE_GROUP: "head"})]
    with pytest.raises(ClusterError) as caught:
        plan_server(ServeConfig(model=str(served_model_dir)), nodes)
    assert caught.value.where == "num_gpus"
    for count in (0, 1):
        assert plan_server(ServeConfig(model=str(served_model_dir), num_gpus=count), nodes).models[0].num_gpus == count


RUNNING = SimpleNamespace(status="HEALTHY", replica_states={"RUNNING": 1})
MODELS = [{"model": "a"}, {"model": "b"}]


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> mock.Mock:
    """Replaces raylm's calls to a cluster, on which `serve deploy` has started MODELS."""
    cluster = mock.Mock()
    results = {
        "_connect_to_cluster": nullcontext(),
        "hold_application_lock": nullcontext(),
        "hold_serve_lock": nullcontext(),
        "find_nodes": [Node({"CPU": 8})],
        "read_running_plans": [plan(models=MODELS)],
        "read_running_options": {name: {"version": "old"} for name in ("gateway", "engine-a", "engine-b")},
        "list_deployment_states": {name: RUNNING for name in ("gateway", "engine-a", "engine-b")},
        "find_target_plan": None,
        "start_proxy": HttpProxy("127.0.0.1", 8000, "running", has_tls=False),
        **dict.fromkeys(("submit_application", "wait_for_application", "claim_application", "log_choices")),
        **dict.fromkeys(("check_other_applications", "describe_application", "_describe_running")),
    }
    for name, result in results.items():
        getattr(cluster, name).return_value = result
        monkeypatch.setattr(deploy if hasattr(deploy, name) else switch, name, getattr(cluster, name))
    monkeypatch.setattr(switch, "describe_application", cluster.describe_application)
    monkeypatch.setattr("raylm.serving.plan.find_nodes", lambda _: [Node({"CPU": 8})])
    return cluster


def list_kept(cluster: mock.Mock) -> list[dict[str, bool]]:
    """Returns, for each submitted application, whether each deployment keeps its running replicas."""
    submitted = [list_deployments(call.args[0]) for call in cluster.submit_application.call_args_list]
    return [{name: each._version == "old" for name, each in deployments.items()} for deployments in submitted]


@pytest.mark.parametrize(
    ("settings", "subject"),
    [
        ({"model": "a", "gateway": "always"}, "drop_names"),
        ({"model": "a", "drop_names": "b"}, "gateway"),
        ({"models": MODELS, "route_prefix": "/moved"}, "^route_prefix"),
    ],
)
def test_an_upgrade_that_would_break_clients_changes_nothing(
    cluster: mock.Mock, settings: dict[str, Any], subject: str
) -> None:
    for command in (deploy_app, deploy.plan_deployment):
        with pytest.raises(ServingError, match=subject):
            command(load_config(ServeConfig, settings))
    assert list_kept(cluster) == []


def test_a_conflict_with_another_application_changes_nothing(cluster: mock.Mock) -> None:
    cluster.check_other_applications.side_effect = ServingError("route_prefix", "is in use.")
    with pytest.raises(ServingError, match=r"^route_prefix"):
        deploy_app(load_config(ServeConfig, {"models": MODELS}))
    assert list_kept(cluster) == []


def test_a_dropped_model_runs_until_the_new_gateway_has_taken_over(cluster: mock.Mock) -> None:
    deploy_app(ServeConfig(model="a", gateway="always", drop_names=["b"]))
    new = {"gateway": False, "engine-a": False}
    assert list_kept(cluster) == [{**new, "engine-b": True}, new]
    steps = ["submit_application", "wait_for_application"]
    assert [name for name, *_ in cluster.mock_calls if name in steps] == steps * 2


def test_a_deployment_takes_over_the_named_application_and_outlives_the_command(cluster: mock.Mock) -> None:
    config = load_config(ServeConfig, {"models": MODELS, "app_name": "mine", "cluster_address": "head:6379"})
    deploy_app(config)
    cluster._connect_to_cluster.assert_called_once_with("head:6379")
    cluster.start_proxy.assert_called_once_with(config, detached=True)
    for step in (cluster.hold_application_lock, cluster.read_running_plans, cluster.claim_application):
        step.assert_called_once_with("mine")


@pytest.mark.parametrize("error", [ServingError("a", "did not start."), KeyboardInterrupt()])
def test_a_failed_upgrade_restores_the_running_replicas(cluster: mock.Mock, error: BaseException) -> None:
    cluster.wait_for_application.side_effect = [error, None]
    with pytest.raises(type(error)):
        deploy_app(load_config(ServeConfig, {"models": [*MODELS, {"model": "c"}]}))
    assert list_kept(cluster)[1:] == [{"gateway": True, "engine-a": True, "engine-b": True}]
    cluster.claim_application.assert_not_called()


def test_a_failed_upgrade_or_rollback_keeps_the_version_before(cluster: mock.Mock) -> None:
    def read_submitted() -> ServePlan:
        return parse_plan(
            list_deployments(cluster.submit_application.call_args.args[0])["engine-a"].init_kwargs["raylm_plan"]
        )

    deploy_app(load_config(ServeConfig, {"models": MODELS, "engine.seed": 1}))
    upgraded = read_submitted()
    cluster.read_running_plans.return_value = [upgraded]
    for words in (["a", "gateway=always", "drop_names=b", "engine.seed=2"], ["--rollback", "app_name=raylm"]):
        cluster.wait_for_application.side_effect = [ServingError("a", "did not start."), None]
        assert main(["deploy", *words, "start_timeout_s=5"]) == 2
        assert cluster.wait_for_application.call_args_list[-2].args[0].config.start_timeout_s == 5
        assert read_submitted() == upgraded
    assert all(model.previous for model in upgraded.models)


def test_a_broken_model_that_a_killed_command_has_added_rolls_no_other_model_back(cluster: mock.Mock) -> None:
    def read_submitted() -> ServePlan:
        return parse_plan(cluster.submit_application.call_args.args[0]._bound_deployment.init_kwargs["raylm_plan"])

    deploy_app(load_config(ServeConfig, {"models": MODELS, "engine.seed": 1}))
    upgraded = read_submitted()
    cluster.read_running_plans.return_value = [upgraded]
    cluster.list_deployment_states.return_value["engine-c"] = SimpleNamespace(status="UPDATING", replica_states={})
    cluster.wait_for_application.side_effect = [ServingError("c", "did not start."), None]
    with pytest.raises(ServingError, match="still serving"):
        deploy_app(load_config(ServeConfig, {"models": [*MODELS, {"model": "c"}], "engine.seed": 1}))
    assert read_submitted() == upgraded
    assert list_kept(cluster)[-1] == {"gateway": True, "engine-a": True, "engine-b": True}

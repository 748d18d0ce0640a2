"""`raylm deploy` asks the application that runs, also if another program has started it."""

import json
import pickle
import shlex
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from raylm.cli import main
from raylm.cluster.ray_internals import DeploymentTarget
from raylm.config.load import load_config
from raylm.config.serving import DEFAULT_APP_NAME, ServeArgs, ServeConfig
from raylm.errors import ServingError
from raylm.serving import build_app, running_plan
from raylm.serving.announcements import announce_activity
from raylm.serving.application import _make_model_deployment, build_application, plan_for_serve
from raylm.serving.deploy import (
    delete_deployment,
    deploy_app,
    list_deployments,
    plan_deployment,
)
from raylm.serving.locks import claim_application
from raylm.serving.plan import plan_server
from raylm.serving.proxy import run_proxy
from raylm.serving.running_plan import read_running_options, read_running_plans
from raylm.serving.server import _is_replaced, plan_endpoint
from raylm.serving.startup import submit_application, wait_for_application
from raylm.serving.stored_plan import dump_plan, parse_plan
from raylm.serving.switch import replace_application
from tests.serving.in_process import make_plan
from tests.support.ports import free_port
from tests.support.waiting import wait_until


@pytest.fixture(scope="module")
def serve_url(ray_cluster: Any) -> Iterator[str]:
    with run_proxy(ServeConfig(model="m", host="localhost", port=free_port(), proxy="python")) as proxy:
        yield proxy.url


@pytest.fixture
def url(serve_url: str) -> Iterator[str]:
    """Address of a Serve without applications."""
    from ray import serve

    yield serve_url
    for name in serve.status().applications:
        serve.delete(name)


@pytest.fixture
def key_file(tmp_path: Path) -> str:
    (tmp_path / "key").write_text("s3cret")
    return str(tmp_path / "key")


def start(app: Any, status: str, name: str = DEFAULT_APP_NAME, route_prefix: str = "/") -> None:
    """Starts an application without `raylm deploy`, and waits until it has deployments and this status."""
    from ray import serve

    def has_status() -> bool:
        application = serve.status().applications.get(name)
        return bool(application and application.deployments and application.status == status)

    serve.run_many([serve.RunTarget(app, name=name, route_prefix=route_prefix)], wait_for_applications_running=False)
    wait_until(has_status, f"the application is {status}", interval_s=0.2)


def test_an_application_started_by_serve_keeps_its_key(url: str, served_model_dir: Path, key_file: str) -> None:
    """Its engines wait for CPUs, so only Serve knows their arguments."""
    model = str(served_model_dir)
    models = [{"model": model, "name": "m"}, {"model": model, "name": "other"}]
    start(
        build_app(
            ServeArgs.model_validate(
                {"models": models, "api_key_file": key_file, "num_cpus": 99, "graceful_shutdown_timeout_s": 0}
            )
        ),
        "DEPLOYING",
    )
    with pytest.raises(ServingError, match=r"(?s)its API keys.*the model other") as refusal:
        deploy_app(ServeConfig(model=model, name="m", start_timeout_s=1))
    assert list_deployments()[0].models == ["m", "other"]
    plan_deployment(
        load_config(ServeConfig, model, ["name=m", *shlex.split(str(refusal.value).rpartition("add: ")[2])])
    )


@pytest.mark.slow
def test_after_a_failed_upgrade_the_serving_replicas_count(url: str, served_model_dir: Path, key_file: str) -> None:
    class Keyed:
        """A replica without an engine, which starts only with a key."""

        def __init__(self, raylm_plan: str) -> None:
            assert parse_plan(raylm_plan).admission.keys
            self._plan = raylm_plan

        def read_plan(self) -> str:
            return self._plan

    open_server = ServeConfig(model=str(served_model_dir))
    keyed = open_server.replace({"api_key_file": key_file})
    for config, status in ((keyed, "RUNNING"), (open_server, "DEPLOY_FAILED")):
        plan = plan_server(config)
        start(_make_model_deployment(Keyed, plan.models[0]).bind(raylm_plan=dump_plan(plan)), status)
        with pytest.raises(ServingError, match="its API keys"):
            plan_deployment(open_server)


@pytest.mark.slow
def test_a_failed_upgrade_restores_what_another_program_has_deployed(url: str, served_model_dir: Path) -> None:
    """No engine gets its CPUs. The version and the environment are those that `serve deploy` could have set."""
    config = ServeConfig(model=str(served_model_dir), start_timeout_s=1)
    actor_options = {"num_cpus": 99, "runtime_env": {"env_vars": {"VLLM_API_KEY": "s3cret"}}}
    options = {"engine": {"version": "of the YAML file", "ray_actor_options": actor_options}}
    previous = plan_server(config)
    start(build_application(previous, options=options), "DEPLOYING")
    before = read_running_options(previous)
    assert before["engine"].items() >= options["engine"].items()
    with pytest.raises(ServingError, match="its API key"):
        plan_deployment(config)
    with pytest.raises(ServingError, match="start_timeout_s"):
        replace_application(plan_server(config.replace({"num_cpus": 98}), may_grow=True), previous, lambda _: None)
    wait_until(lambda: read_running_options(previous) == before, "Serve has the previous options", interval_s=0.2)


@pytest.mark.slow
def test_a_replica_that_cannot_start_is_not_retried(url: str, served_model_dir: Path, tmp_path: Path) -> None:
    started = tmp_path / "started"

    class Broken:
        def __init__(self) -> None:
            with started.open("a") as file:
                file.write("x")
            raise ServingError("m", "the engine did not start: no luck")

    plan = plan_server(ServeConfig(model=str(served_model_dir)))
    submit_application(_make_model_deployment(Broken, plan.models[0]).bind(), plan.config)
    with pytest.raises(ServingError, match=r": the engine did not start: no luck$"):
        wait_for_application(plan, url)
    assert started.read_text() == "x"


@pytest.mark.usefixtures("ray_cluster")
def test_the_start_times_out_only_once_progress_stalls(served_model_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    plan = plan_server(ServeConfig(model=str(served_model_dir), app_name="slow"))
    minutes = 0

    def download_for_a_minute(_: float) -> None:
        nonlocal minutes
        minutes += 1
        announce_activity(plan, f"{min(minutes, 30)} GiB")

    clock = SimpleNamespace(monotonic=lambda: 60 * minutes, sleep=download_for_a_minute)
    monkeypatch.setattr("raylm.serving.startup.time", clock)
    monkeypatch.setattr("raylm.cluster.waiting.time", clock)
    with pytest.raises(ServingError, match="start_timeout_s"):
        wait_for_application(plan, "")
    assert minutes == 40


def test_the_task_that_builds_a_serve_config_knows_the_host(url: str, served_model_dir: Path) -> None:
    import ray

    plan = ray.get(ray.remote(num_cpus=0)(plan_for_serve).remote(ServeArgs(model=str(served_model_dir))))
    assert plan.config.host == "localhost"


def test_an_application_of_another_program_is_never_changed(url: str, served_model_dir: Path) -> None:
    """It has the default name, and its deployment has the name of raylm's."""
    from ray import serve

    waiting = serve.deployment(name="engine", ray_actor_options={"num_cpus": 99}, graceful_shutdown_timeout_s=0)
    start(waiting(lambda: None).bind(), "DEPLOYING", route_prefix="/a/health")
    config = ServeConfig(model=str(served_model_dir), start_timeout_s=1)
    for command in (lambda: deploy_app(config), delete_deployment):
        with pytest.raises(ServingError, match="application 'raylm' that raylm did not create"):
            command()
    for prefix, problem in (("/a/health", "is in use by"), ("/a", "would lose requests to")):
        with pytest.raises(ServingError, match=rf"{problem} the application 'raylm' at /a/health \(not created by"):
            deploy_app(config.replace({"app_name": "mine", "route_prefix": prefix}))
    plan_deployment(config.replace({"app_name": "mine"}))


@pytest.mark.slow
def test_a_command_names_the_application_of_another_team_and_leaves_it(
    url: str, served_model_dir: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Serve has decided its name and its prefix, as for a YAML file. Its engine waits for CPUs."""
    model = str(served_model_dir)
    theirs = {"model": model, "name": "lisa", "graceful_shutdown_timeout_s": 0}
    start(build_app(ServeArgs.model_validate({**theirs, "num_cpus": 99})), "DEPLOYING", "support", "/a")
    named = r"application 'support' at /a \(serves lisa\)"
    for plan, words, message in (
        (plan_endpoint, "app_name=support route_prefix=/b", f"already runs an {named}"),
        (plan_endpoint, "route_prefix=/a", f"is in use by the {named}"),
        (plan_deployment, "route_prefix=/a/metrics", f"would take requests from the {named}"),
        (plan_deployment, "app_name=support", f"would move the {named}"),
        (plan_deployment, "app_name=support route_prefix=/a name=tools", "the model name lisa"),
    ):
        with pytest.raises(ServingError, match=message) as refusal:
            plan(load_config(ServeConfig, model, words.split()))
        assert "delete" not in str(refusal.value).lower()
    plan_endpoint(load_config(ServeConfig, model, ["route_prefix=/a/b"]))
    upgrade = plan_deployment(load_config(ServeConfig, theirs, ["app_name=support", "route_prefix=/a", "num_cpus=1"]))
    with pytest.raises(ServingError, match=f"app_name: is missing. The cluster runs the {named}"):
        delete_deployment()
    assert main(["deploy", "--delete", "app_name="]) == 2
    assert "app_name: is empty" in capsys.readouterr().err
    running = read_running_plans("support")[0]
    owner = claim_application("support")
    assert not _is_replaced(running, owner)
    assert _is_replaced(upgrade, owner)  # so a `raylm serve` with this plan would leave the application
    claim_application("support")
    assert _is_replaced(running, owner)
    assert main(["deploy", "--status", "--json"]) == 0
    [listed] = json.loads(capsys.readouterr().out)["applications"]
    assert (listed["app_name"], listed["url"], listed["models"]) == ("support", f"{url}/a", ["lisa"])


def test_each_part_of_a_running_plan_comes_from_the_deployment_that_has_it(monkeypatch: pytest.MonkeyPatch) -> None:
    """The gateway dates from version 1, and the engine is being upgraded from 2 to 3."""
    monkeypatch.delenv("VLLM_API_KEY", raising=False)
    first, second, third = (make_plan({"model": "m", "gateway": "always", "engine.seed": seed}) for seed in (1, 2, 3))
    plans = {"gateway": first, "engine-m": third}
    targets = {
        "gateway": DeploymentTarget({"VLLM_API_KEY": "s3cret"}, {"version": "1"}),
        "engine-m": DeploymentTarget({}, {"version": "3"}),
    }
    deployments = {
        "gateway": SimpleNamespace(status="HEALTHY", status_trigger="", replica_states={"RUNNING": 1}),
        "engine-m": SimpleNamespace(status="UPDATING", status_trigger="", replica_states={"RUNNING": 2}),
    }
    applications = {"mine": SimpleNamespace(status="DEPLOYING", deployments=deployments)}
    monkeypatch.setattr("raylm.serving.status.list_applications", lambda: applications)
    monkeypatch.setattr(running_plan, "read_deployment_target", lambda name, _: targets[name])
    monkeypatch.setattr(
        running_plan, "read_pickled_kwargs", lambda name, _: pickle.dumps({"raylm_plan": dump_plan(plans[name])})
    )
    monkeypatch.setattr(running_plan, "list_route_prefixes", lambda: {"mine": "/team"})
    monkeypatch.setattr(running_plan, "_read_from_replicas", lambda *_: [third, second])
    serving, starting = running_plan.read_running_plans("mine")
    assert (serving.models, starting.models) == (second.models, third.models)
    assert (serving.config.route_prefix, len(serving.admission.keys)) == ("/team", 1)
    assert running_plan.read_running_options(serving) == {"gateway": {"version": "1"}}

"""From the user's config to the options and arguments of Serve's deployments."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from raylm.cluster.placement import Node
from raylm.serving import build_app
from raylm.serving.application import build_application, is_autoscaled, make_surge_options
from raylm.serving.stored_plan import parse_plan
from tests.serving.in_process import list_deployments, make_plan


def build(**settings: Any) -> dict[str, Any]:
    return list_deployments(build_application(make_plan(settings)))


def test_serve_run_passes_on_the_resources_even_if_the_cluster_must_grow(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raylm.serving.plan.find_nodes", lambda _: [Node({"CPU": 1})])
    actor = {
        "num_cpus": 3,
        "num_gpus": 0.5,
        "accelerator_type": "L4",
        "label_selector": {"team": "b"},
        "resources": {"disk": 1},
    }
    [engine] = list_deployments(build_app({"model": "m", "num_replicas": 2, **actor})).values()
    assert actor.items() <= engine.ray_actor_options.items()
    assert (engine.num_replicas, engine._deployment_config.autoscaling_config) == (2, None)
    assert "OMP_NUM_THREADS" not in engine.ray_actor_options["runtime_env"]["env_vars"]


def test_a_cpu_replica_gets_its_threads_and_the_request_restrictions() -> None:
    variables = build(model="m", num_cpus=3)["engine"].ray_actor_options["runtime_env"]["env_vars"]
    assert (variables["OMP_NUM_THREADS"], variables["VLLM_MEDIA_URL_ALLOW_REDIRECTS"]) == ("3", "0")


@pytest.mark.parametrize(("minimum", "initial"), [(0, 1), (2, None)])
def test_a_range_of_replicas_autoscales(minimum: int, initial: int | None) -> None:
    engine = build(model="m", num_replicas=[minimum, 5], target_ongoing_requests=7, downscale_delay_s=11)["engine"]
    scaling = engine._deployment_config.autoscaling_config
    assert (scaling.min_replicas, scaling.initial_replicas, scaling.max_replicas) == (minimum, initial, 5)
    assert (scaling.target_ongoing_requests, scaling.downscale_delay_s) == (7, 11)


def test_the_gateway_drains_as_long_as_its_slowest_model() -> None:
    models = [{"model": "a"}, {"model": "b", "graceful_shutdown_timeout_s": 90}]
    deployments = build(models=models, graceful_shutdown_timeout_s=7)
    timeouts = {name: each._deployment_config.graceful_shutdown_timeout_s for name, each in deployments.items()}
    assert timeouts == {"gateway": 90, "engine-a": 7, "engine-b": 90}


@pytest.mark.parametrize(
    ("settings", "num_gateways", "is_on_head"),
    [
        ({}, (2, 2), False),
        ({"limits.request_timeout_s": 60}, (2, 2), False),
        ({"num_replicas": 3}, (2, 6), False),
        ({"num_replicas": [0, 1]}, (2, 2), True),
        ({"num_replicas": 3, "limits.max_concurrent": 8}, (1, 1), True),
        ({"limits.tokens_per_minute": 8}, (1, 1), True),
    ],
)
def test_a_gateway_has_replicas_unless_it_counts_requests(
    settings: dict[str, Any], num_gateways: tuple[int, int], is_on_head: bool
) -> None:
    from ray._common.constants import HEAD_NODE_RESOURCE_NAME

    plan = make_plan({"models": [{"model": "a"}, {"model": "b"}], **settings})
    gateway = list_deployments(build_application(plan))["gateway"]
    scaling = gateway._deployment_config.autoscaling_config
    assert num_gateways == ((scaling.min_replicas, scaling.max_replicas) if scaling else (gateway.num_replicas,) * 2)
    assert (HEAD_NODE_RESOURCE_NAME in gateway.ray_actor_options["resources"]) == is_on_head
    assert gateway._deployment_config.graceful_shutdown_timeout_s == (600 if scaling else 30)
    assert is_autoscaled(plan) == (bool(scaling) or plan.config.is_autoscaled)


def test_serve_holds_no_request_back_and_starts_new_replicas_first() -> None:
    for deployment in build(model="m", gateway="always").values():
        assert deployment.max_ongoing_requests == 100_000
        assert make_surge_options().items() <= dict(deployment._deployment_config).items()


def test_the_gateway_routes_to_the_planned_models_but_not_to_removed_ones() -> None:
    plan = make_plan({"models": [{"model": "a", "aliases": ["c"]}, {"model": "b", "num_replicas": [0, 1]}]})
    removed = make_plan({"model": "m", "gateway": "always"}).models
    routes, engines, _ = list_deployments(build_application(plan, removed))["gateway"].init_args
    assert [(route.names, route.scales_to_zero) for route in routes] == [(("a", "c"), False), (("b",), True)]
    assert list(engines) == ["engine-a", "engine-b", "engine-m"]


@pytest.mark.parametrize("gateway", ["auto", "always"])
def test_deployments_get_the_limits_the_adapters_and_the_plan(
    served_model_dir: Path, adapter_root: Path, gateway: str
) -> None:
    plan = make_plan(
        {"model": str(served_model_dir), "adapters": str(adapter_root), "gateway": gateway, "limits.max_concurrent": 3}
    )
    deployments = list(list_deployments(build_application(plan)).values())
    assert [parse_plan(deployment.init_kwargs["raylm_plan"]) for deployment in deployments] == [plan] * len(deployments)
    model = plan.get_model(*deployments[-1].init_args)
    assert (model.args.max_lora_rank, sorted(model.adapters)) == (16, ["one", "two"])


@pytest.mark.parametrize(
    ("gateway", "key", "change", "restarted"),
    [
        ("auto", "old", {"graceful_shutdown_timeout_s": 1, "downscale_delay_s": 1}, []),
        ("auto", "new", {}, ["engine"]),
        ("auto", "old", {"limits.max_concurrent": 1}, ["engine"]),
        ("always", "new", {}, ["gateway"]),
        ("always", "old", {"engine.seed": 1}, ["engine-m"]),
        ("always", "old", {"aliases": ["n"]}, ["gateway", "engine-m"]),
    ],
)
def test_an_upgrade_restarts_only_what_it_changes(
    gateway: str, key: str, change: dict[str, Any], restarted: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("VLLM_API_KEY", "old")
    before = build(model="m", gateway=gateway)
    monkeypatch.setenv("VLLM_API_KEY", key)
    after = build(model="m", gateway=gateway, **change)
    assert [name for name in after if after[name]._version != before[name]._version] == restarted


def test_replicas_inherit_the_jobs_environment_but_only_the_gateway_its_key(monkeypatch: pytest.MonkeyPatch) -> None:
    plan = make_plan({"model": "m", "gateway": "always"})
    job = SimpleNamespace(runtime_env={"env_vars": {"HF_TOKEN": "t", "VLLM_API_KEY": "k"}})
    monkeypatch.setattr("ray.is_initialized", lambda: True)
    monkeypatch.setattr("ray.get_runtime_context", lambda: job)
    deployments = list_deployments(build_application(plan)).values()
    variables = [deployment.ray_actor_options["runtime_env"]["env_vars"] for deployment in deployments]
    assert [(each["HF_TOKEN"], each.get("VLLM_API_KEY")) for each in variables] == [("t", "k"), ("t", None)]

"""Turns a plan into a Serve application: deployments, resources and replica environments."""

import inspect
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from raylm.cluster.connection import HEAD
from raylm.cluster.ray_internals import set_deployment_options
from raylm.config.engine import count_engine_gpus, spans_nodes
from raylm.config.serving import ModelArgs, ServeArgs, ServeConfig
from raylm.engines.vllm_engine import make_cpu_environment
from raylm.serving.middleware.api_keys import KEY_VARIABLE
from raylm.serving.plan import PlannedModel, ServePlan, compute_version, plan_server
from raylm.serving.proxy import find_host
from raylm.serving.request_cost import MAX_ENTRIES
from raylm.serving.stored_plan import dump_plan
from raylm.utils.log_level import LEVEL_VARIABLE, is_verbose

if TYPE_CHECKING:
    from ray.serve import Application, Deployment

GATEWAY_DEPLOYMENT = "gateway"
_MIN_GATEWAYS = 2
_REQUESTS_PER_GATEWAY = 100
"""At 25 chunks/s per stream, this is half of what one gateway can forward."""
_GATEWAY_DOWNSCALE_DRAIN_S = 600.0
"""How long a surplus gateway may finish its responses, since the user never asked for it to scale."""

DeploymentOptions = Mapping[str, Mapping[str, Any]]
"""Name of a deployment -> arguments of Serve's `Deployment.options`."""

_COMMON_OPTIONS: dict[str, Any] = {
    # The engine queues and batches requests itself, so Serve must not hold them back.
    "max_ongoing_requests": 100_000,
    "graceful_shutdown_wait_loop_s": 0.5,
    "health_check_period_s": 2,  # Serve replaces a replica at the third failure in a row
}
GRPC_ENVIRONMENT = {
    "RAY_SERVE_REPLICA_GRPC_MAX_MESSAGE_LENGTH": str(2**31 - 1),  # images and embeddings exceed the default of 4 MiB
    "grpc_proxy": "",  # otherwise, gRPC would send prompts and Ray's token through the machine's `http_proxy`
}
"""Environment variables for the gateway and the replicas, which talk to each other over gRPC."""


def plan_for_serve(args: ServeArgs) -> ServePlan:
    """Returns the plan for `serve run` and `serve deploy`. Raises the errors of `plan_server`.

    Doesn't require the replicas to fit yet, because KubeRay deploys as soon as the head node is up, and an autoscaler
    adds their nodes afterward.
    """
    config = ServeConfig.model_validate({**args.model_dump(exclude_unset=True), "host": find_host()})
    return plan_server(config, may_grow=True)


def build_application(
    plan: ServePlan,
    removed: Sequence[PlannedModel] = (),
    options: DeploymentOptions | None = None,
    keep_counts: Collection[str] = (),
) -> "Application":
    """Returns one deployment that clients reach directly, or a gateway with one deployment for each model behind it.

    Each deployment gets the plan, so that `raylm deploy` can later find out what's running (running_plan.py).

    Args:
        removed: Models of the running application that the plan no longer has. They keep running, but get no new
            requests.
        options: Overrides the plan's options for running deployments that must not restart.
        keep_counts: Deployments that keep their number of replicas, as far as the plan's limits allow. Any other
            starts at least one, so that a model that doesn't load fails at deployment.
    """
    from ray import serve

    running_options = options or {}

    def keep_running_options(deployment: "Deployment") -> "Deployment":
        return set_deployment_options(deployment, **running_options.get(deployment.name, {}))

    def make_engine(replica_class: type, model: PlannedModel) -> "Deployment":
        keeps_count = model.deployment in keep_counts
        return keep_running_options(_make_model_deployment(replica_class, model, keeps_count=keeps_count))

    if not plan.has_gateway:
        from raylm.serving.replica import Replica

        [model] = plan.models
        return make_engine(serve.ingress()(Replica), model).bind(model.deployment, raylm_plan=dump_plan(plan))

    from raylm.serving.gateway.forward import EngineReplica
    from raylm.serving.gateway.ingress import EngineRoute, Gateway

    running = [*plan.models, *removed]
    with_removed = dump_plan(plan.replace({"models": tuple(running)}))
    engines = {
        model.deployment: make_engine(EngineReplica, model).bind(model.deployment, raylm_plan=with_removed)
        for model in running
    }
    routes = [
        EngineRoute(model.deployment, model.names, scales_to_zero=model.args.min_replicas == 0) for model in plan.models
    ]
    scaling = _make_gateway_scaling(plan)
    drain_s = max(model.args.graceful_shutdown_timeout_s for model in running)
    if "autoscaling_config" in scaling:
        drain_s = max(drain_s, _GATEWAY_DOWNSCALE_DRAIN_S)
    gateway = serve.deployment(
        serve.ingress()(Gateway),
        name=GATEWAY_DEPLOYMENT,
        ray_actor_options={
            "num_cpus": 0,
            "resources": _choose_gateway_resources(plan),
            "runtime_env": make_runtime_env(GRPC_ENVIRONMENT, keep_key=True),
        },
        **scaling,
        graceful_shutdown_timeout_s=drain_s,
        logging_config=_make_logging_config(),
        **_COMMON_OPTIONS,
        **make_surge_options(),
    )
    version = compute_version(routes, plan.admission, sorted(engines))
    gateway = keep_running_options(set_deployment_options(gateway, version=version))
    return gateway.bind(routes, engines, plan.admission, raylm_plan=dump_plan(plan))


def make_surge_options() -> dict[str, int]:
    """Returns the deployment options that make an upgrade start new replicas before it stops old ones. Empty before
    Ray 2.60, which always stops an old replica first."""
    from ray import serve

    is_supported = "max_surge_percent" in inspect.signature(serve.deployment).parameters
    return {"max_surge_percent": 25} if is_supported else {}


def is_autoscaled(plan: ServePlan) -> bool:
    """Returns whether the number of engines or gateways changes with the load."""
    has_scaling_gateway = plan.has_gateway and "autoscaling_config" in _make_gateway_scaling(plan)
    return has_scaling_gateway or any(model.args.is_autoscaled for model in plan.models)


def _make_gateway_scaling(plan: ServePlan) -> dict[str, Any]:
    """Returns the options for one gateway if it counts requests. Otherwise there are two, or up to one per engine."""
    if plan.admission.has_shared_limits:
        return {"num_replicas": 1}
    num_engines = sum(model.args.max_replicas for model in plan.models)
    if num_engines <= _MIN_GATEWAYS:
        return {"num_replicas": _MIN_GATEWAYS}
    scaling = {"min_replicas": _MIN_GATEWAYS, "max_replicas": num_engines}
    return {"autoscaling_config": {**scaling, "target_ongoing_requests": _REQUESTS_PER_GATEWAY}}


def _choose_gateway_resources(plan: ServePlan) -> dict[str, float]:
    """Keeps a single gateway on the head, which is the one node that isn't preempted or scaled away. So too if a model
    scales to zero, since a gateway would keep its GPU node running. Otherwise, Serve spreads them over the nodes."""
    scales_to_zero = any(model.args.min_replicas == 0 for model in plan.models)
    return {HEAD: 0.001} if plan.admission.has_shared_limits or scales_to_zero else {}


def _make_logging_config() -> dict[str, Any]:
    return {"enable_access_log": False, "log_level": "DEBUG" if is_verbose() else "INFO"}


def _make_model_deployment(replica_class: type, model: PlannedModel, *, keeps_count: bool = False) -> "Deployment":
    """Returns the Serve deployment of a model."""
    from ray import serve

    args = model.args
    num_gpus = model.num_gpus
    placement = args.placement
    options: dict[str, Any] = {"num_replicas": args.num_replicas}
    if args.is_autoscaled:
        scaling = {key: getattr(args, key) for key in ("min_replicas", "max_replicas", "downscale_delay_s")}
        scaling["target_ongoing_requests"] = args.target_ongoing_requests
        if args.min_replicas == 0 and not keeps_count:
            scaling["initial_replicas"] = 1  # Serve goes back to it at every change, however busy the model is
        options = {"autoscaling_config": scaling}
    if num_gpus and spans_nodes(args.engine):
        # The engine's ranks are actors with one GPU each. The first one is on the replica's node.
        own_bundle = {"CPU": args.num_cpus, "GPU": 1, **placement.bundle}
        rank_bundle = {"GPU": 1, **replace(placement, resources={}).bundle}
        options["placement_group_bundles"] = [own_bundle, *[rank_bundle] * (count_engine_gpus(args.engine) - 1)]
        options["placement_group_strategy"] = placement.strategy
        if args.label_selector:
            options["placement_group_bundle_label_selector"] = [args.label_selector]  # Serve uses it for all bundles
        num_gpus = 0
    environment = make_replica_environment(args, on_cpu=model.num_gpus == 0)
    deployment = serve.deployment(
        replica_class,
        name=model.deployment,
        ray_actor_options={
            "num_cpus": args.num_cpus,
            "num_gpus": num_gpus,
            "runtime_env": make_runtime_env(environment | GRPC_ENVIRONMENT),
            **placement.to_options(),
        },
        max_constructor_retry_count=1,  # a retry would fail the same way, so report the reason right away
        graceful_shutdown_timeout_s=args.graceful_shutdown_timeout_s,
        **options,
        logging_config=_make_logging_config(),
        **_COMMON_OPTIONS,
        **make_surge_options(),
    )
    return set_deployment_options(deployment, version=model.version)


def make_runtime_env(variables: Mapping[str, str], *, keep_key: bool = False) -> dict[str, Any]:
    """Returns this job's `runtime_env` with extra variables and without the API key (replicas only get its digest). By
    default, replicas would inherit the packages and variables of whichever job started Serve.

    Args:
        keep_key: Keep the API key. Used for the gateway, which falls back on the job's key if the plan has none.
    """
    import ray

    runtime_env = dict(ray.get_runtime_context().runtime_env) if ray.is_initialized() else {}
    inherited = dict(runtime_env.get("env_vars", {}))
    if is_verbose():
        inherited[LEVEL_VARIABLE] = "debug"
    if not keep_key:
        inherited.pop(KEY_VARIABLE, None)
    return {**runtime_env, "env_vars": {**inherited, **variables}}


def make_replica_environment(args: ModelArgs, *, on_cpu: bool) -> dict[str, str]:
    """Returns the environment variables of a replica and its engine.

    Without a GPU, the engine runs the model in its own process instead of a worker process, which saves starting
    a process and a hop. It uses `num_cpus` threads, or every core if `PlannedModel.uses_all_cores` is set.
    """
    environment = {
        "VLLM_NO_USAGE_STATS": "1",
        "DO_NOT_TRACK": "1",
        "VLLM_MAX_N_SEQUENCES": "128",  # completions of one prompt, as in OpenAI's API; vLLM's default is 16384
        "VLLM_MAX_COMPLETION_PROMPTS": str(MAX_ENTRIES),  # the default of 1024 also caps embeddings in vLLM 0.36
        "VLLM_MEDIA_URL_ALLOW_REDIRECTS": "0",  # an allowed host could redirect to any other
    }
    if on_cpu:
        environment |= {
            "VLLM_ENABLE_V1_MULTIPROCESSING": "0",  # AsyncLLM still starts its engine process; the worker runs in it
            "OMP_NUM_THREADS": str(args.num_cpus),
            **make_cpu_environment(args.engine),
        }
    return environment

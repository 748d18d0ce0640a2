"""Asks the running application for its plan, whichever program has started it.

Each deployment gets the plan as an argument of its constructor (application.py). Serve keeps the arguments while the
version is the same, so a deployment's plan is current only for its own part: one model, or keys, limits and the list of
models. Serve's `user_config` is not used, because a replica gets no requests while that changes.
"""

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

from raylm.errors import ServingError, first_line
from raylm.serving.application import GATEWAY_DEPLOYMENT, DeploymentOptions
from raylm.serving.middleware.api_keys import KEY_VARIABLE, make_single_key
from raylm.serving.plan import DIRECT_DEPLOYMENT, ServePlan
from raylm.serving.status import APP_NAME, find_application
from raylm.utils.ray_internals import DeploymentTarget, list_route_prefixes, read_deployment_target

if TYPE_CHECKING:
    from ray.serve.schema import DeploymentStatusOverview

_REPLICA_TIMEOUT_S = 30.0


def read_running_plans() -> list[ServePlan]:
    """Returns the plan that serves requests and, during an upgrade, the one that is starting. Empty if nothing runs.

    Raises ServingError if it cannot find out what runs, or if another application has the route.
    """
    application = find_application()
    if application is None:
        _check_route_is_free()
        return []
    deployments = application.deployments

    def read_serving(name: str) -> ServePlan:
        target = _read_target(name)
        if not _has_older_replicas(deployments[name]):
            return target
        return next((plan for plan in _read_from_replicas(name) if plan != target), target)

    try:
        plans = [_assemble_plan(deployments, read_serving)]
        if application.status == "DEPLOYING":
            plans.append(_assemble_plan(deployments, _read_target))
        ingress = read_deployment_target(
            GATEWAY_DEPLOYMENT if GATEWAY_DEPLOYMENT in deployments else DIRECT_DEPLOYMENT, APP_NAME
        )
    except Exception as error:  # other code has made the arguments, so unpickling can raise anything
        problem = (
            f"cannot find out what the application {APP_NAME!r} runs ({type(error).__name__}: {first_line(error)}). "
            "It is still being built, or another version of raylm or another program has started it."
        )
        raise ServingError("cluster", problem, "Try again, or delete it first: raylm deploy --delete") from None
    return [_add_key_from_environment(plan, ingress) for plan in plans]


def read_running_options(running: ServePlan) -> DeploymentOptions:
    """Returns the options with which the deployments of the running plan keep their replicas. Omits deployments
    in the middle of an upgrade.

    The plan does not determine them: `serve deploy` gives deployments its own version, and the settings of its file.
    """
    application = find_application()
    deployments = application.deployments if application else {}
    names = {GATEWAY_DEPLOYMENT, *(model.deployment for model in running.models)} & deployments.keys()
    settled = [name for name in names if not _has_older_replicas(deployments[name])]
    return {name: read_deployment_target(name, APP_NAME).options for name in settled}


def _has_older_replicas(deployment: "DeploymentStatusOverview") -> bool:
    """Returns whether replicas of an older version than Serve's target may still serve requests."""
    return deployment.status in ("UPDATING", "DEPLOY_FAILED") and bool(deployment.replica_states.get("RUNNING"))


def _add_key_from_environment(plan: ServePlan, target: DeploymentTarget) -> ServePlan:
    """Adds a key that a Serve configuration has put into the environment of the deployment that clients reach."""
    key = target.env_vars.get(KEY_VARIABLE)
    if not key:
        return plan
    return plan.model_copy(update={"admission": plan.admission.with_fallback_key(make_single_key(key))})


def _assemble_plan(
    deployments: Mapping[str, "DeploymentStatusOverview"], read: Callable[[str], ServePlan]
) -> ServePlan:
    """Returns the plan of an application. read: returns the plan of the deployment with this name."""
    if GATEWAY_DEPLOYMENT not in deployments:
        return read(DIRECT_DEPLOYMENT)
    plan = read(GATEWAY_DEPLOYMENT)
    names = [model.deployment for model in plan.models if model.deployment in deployments]
    models = [model for name in names for model in read(name).models if model.deployment == name]
    if tuple(models) == plan.models:
        return plan
    config = plan.config.model_copy(update={"models": [model.args for model in models]})
    return plan.model_copy(update={"config": config, "models": tuple(models)})


def _read_target(deployment: str) -> ServePlan:
    """Returns the plan with which Serve starts replicas. Needs no replica: a model may be scaled to zero, or dead."""
    plan: ServePlan = read_deployment_target(deployment, APP_NAME).init_kwargs["plan"]
    return plan


def _read_from_replicas(deployment: str) -> list[ServePlan]:
    """Returns the plans of the running replicas. During and after a failed upgrade, they differ from the target."""
    from ray import serve

    handle = serve.get_deployment_handle(deployment, APP_NAME)
    return list(handle.broadcast("read_plan").results(timeout_s=_REPLICA_TIMEOUT_S))


def _check_route_is_free() -> None:
    for name, route_prefix in list_route_prefixes().items():
        if route_prefix == "/":
            remedy = f"Delete it, or give it the name {APP_NAME} in its Serve configuration."
            raise ServingError("cluster", f"runs the application {name!r} at the route /.", remedy)

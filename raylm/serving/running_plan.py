"""Reads a running application's plan, regardless of which program started it.

Each deployment gets the plan as a constructor argument (application.py). Serve keeps the old arguments until a
deployment's version changes, so each copy is only up to date about its own deployment: an engine's model, or the
gateway's keys, limits and model list. Serve's `user_config` isn't used, because updating it pauses a replica's traffic.

Another release may have pickled the plan, so it's read like a stored file (docs/architecture.md#stored-formats).
"""

from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING

from raylm.cluster.ray_internals import (
    DeploymentTarget,
    list_route_prefixes,
    read_deployment_target,
    read_pickled_kwargs,
    unpickle_results_with,
)
from raylm.errors import ServingError, first_line
from raylm.serving.application import GATEWAY_DEPLOYMENT, DeploymentOptions
from raylm.serving.middleware.api_keys import KEY_VARIABLE, make_single_key
from raylm.serving.plan import DIRECT_DEPLOYMENT, ServePlan
from raylm.serving.status import OWN_APPLICATION_REMEDY, find_application, list_applications
from raylm.stored.pickles import read_pickle
from raylm.stored.reader import Stored

if TYPE_CHECKING:
    from ray.serve.schema import DeploymentStatusOverview

SERVE_PLAN = Stored("serve plan", ServePlan)
_PLAN_MODULE = b"raylm.serving.plan"
"""Occurs in the pickle of every release's plan."""
_REPLICA_TIMEOUT_S = 30.0


def list_raylm_applications() -> list[str]:
    """Returns the sorted names of the applications created by raylm."""
    applications = list_applications()
    return sorted(name for name in applications if _has_raylm_deployments(name, applications[name].deployments))


def is_raylm_application(app_name: str) -> bool:
    """Returns whether raylm created an application, including via a Serve config. False until Serve has built it."""
    application = find_application(app_name)
    return application is not None and _has_raylm_deployments(app_name, application.deployments)


def read_running_plans(app_name: str) -> list[ServePlan]:
    """Returns the plan that's serving requests, followed by the incoming plan during an upgrade. Empty if the
    application doesn't exist.

    Raises:
        ServingError: raylm didn't create the application or can't determine what it runs.
    """
    application = find_application(app_name)
    if application is None:
        return []
    deployments = application.deployments
    if not _has_raylm_deployments(app_name, deployments):
        problem = f"runs an application {app_name!r} that raylm did not create or Serve has not built (`serve status`)."
        raise ServingError("cluster", problem, OWN_APPLICATION_REMEDY)

    def read_serving(name: str) -> ServePlan:
        target = _read_target(app_name, name)
        if not _has_older_replicas(deployments[name]):
            return target
        return next((plan for plan in _read_from_replicas(app_name, name) if plan != target), target)

    try:
        plans = [_assemble_plan(deployments, read_serving)]
        if application.status == "DEPLOYING":
            plans.append(_assemble_plan(deployments, partial(_read_target, app_name)))
        ingress = read_deployment_target(_get_ingress_name(deployments), app_name)
    except Exception as error:  # another program pickled the arguments, so unpickling can raise anything
        problem = (
            f"cannot determine what the application {app_name!r} runs ({type(error).__name__}: {first_line(error)}). "
            "It is being updated, or was started by a later version of raylm."
        )
        remedy = (
            f"Try again, or use that version. If it is yours, raylm deploy --delete app_name={app_name} removes it."
        )
        raise ServingError("cluster", problem, remedy) from None
    # With a Serve config file, `build_app` is never told the name or the route prefix, so take them from Serve.
    address = {"config.app_name": app_name, "config.route_prefix": list_route_prefixes().get(app_name) or "/"}
    return [_add_key_from_environment(plan.replace(address), ingress) for plan in plans]


def find_target_plan(app_name: str) -> ServePlan | None:
    """Returns the plan that Serve gives an application's new replicas, without contacting any replica.

    Returns None if the application does not exist, raylm didn't create it, or this version cannot read its plan.
    """
    application = find_application(app_name)
    if application is None or not _has_raylm_deployments(app_name, application.deployments):
        return None
    try:
        return _assemble_plan(application.deployments, partial(_read_target, app_name))
    except Exception:  # a later version of raylm may have pickled the plan, so unpickling can raise anything
        return None


def read_running_options(running: ServePlan) -> DeploymentOptions:
    """Returns the options that let running deployments keep their replicas. Omits deployments that are mid-upgrade.

    These can't be derived from the plan, because `serve deploy` applies its own version and its file's settings.
    """
    app_name = running.config.app_name
    application = find_application(app_name)
    deployments = application.deployments if application else {}
    names = {GATEWAY_DEPLOYMENT, *(model.deployment for model in running.models)} & deployments.keys()
    settled = [name for name in names if not _has_older_replicas(deployments[name])]
    return {name: read_deployment_target(name, app_name).options for name in settled}


def _has_raylm_deployments(app_name: str, deployments: Mapping[str, "DeploymentStatusOverview"]) -> bool:
    """Returns whether the deployments are named the way raylm names them, and the ingress was given a ServePlan."""
    ingress = _get_ingress_name(deployments)
    others = [name for name in deployments if name != ingress]
    if ingress not in deployments or not all(name.startswith(f"{DIRECT_DEPLOYMENT}-") for name in others):
        return False
    return _PLAN_MODULE in read_pickled_kwargs(ingress, app_name)


def _get_ingress_name(deployments: Mapping[str, "DeploymentStatusOverview"]) -> str:
    return GATEWAY_DEPLOYMENT if GATEWAY_DEPLOYMENT in deployments else DIRECT_DEPLOYMENT


def _has_older_replicas(deployment: "DeploymentStatusOverview") -> bool:
    """Returns whether replicas from a previous version may still be serving requests."""
    return deployment.status in ("UPDATING", "DEPLOY_FAILED") and bool(deployment.replica_states.get("RUNNING"))


def _add_key_from_environment(plan: ServePlan, target: DeploymentTarget) -> ServePlan:
    """Adds the API key from the ingress deployment's environment, where a Serve config file may have set it."""
    key = target.env_vars.get(KEY_VARIABLE)
    if not key:
        return plan
    return plan.replace({"admission": plan.admission.with_fallback_key(make_single_key(key))})


def _assemble_plan(
    deployments: Mapping[str, "DeploymentStatusOverview"], read: Callable[[str], ServePlan]
) -> ServePlan:
    """Assembles an application's plan, calling `read` with each deployment's name to get its part."""
    if GATEWAY_DEPLOYMENT not in deployments:
        return read(DIRECT_DEPLOYMENT)
    plan = read(GATEWAY_DEPLOYMENT)
    names = [model.deployment for model in plan.models if model.deployment in deployments]
    models = [model for name in names for model in read(name).models if model.deployment == name]
    return plan.replace({"models": tuple(models)})


def _read_target(app_name: str, deployment: str) -> ServePlan:
    """Returns the plan that Serve gives a deployment's new replicas. Works even if no replica is running."""
    return SERVE_PLAN.parse(read_pickle(read_pickled_kwargs(deployment, app_name))["plan"])


def _read_from_replicas(app_name: str, deployment: str) -> list[ServePlan]:
    """Returns the plans of the running replicas. During and after a failed upgrade, they differ from the target."""
    from ray import serve

    handle = serve.get_deployment_handle(deployment, app_name)
    with unpickle_results_with(read_pickle, _PLAN_MODULE):
        trees = handle.broadcast("read_plan").results(timeout_s=_REPLICA_TIMEOUT_S)
    return [SERVE_PLAN.parse(tree) for tree in trees]

"""Reads a running application's plan, regardless of which program started it.

Each deployment gets the plan as a constructor argument (application.py). Serve keeps the old arguments until a
deployment's version changes, so each copy is only up to date about its own deployment: an engine's model, or the
gateway's keys, limits and model list. Serve's `user_config` isn't used, because updating it pauses a replica's traffic.

Serve's status doesn't say which version a replica has, and calls an application RUNNING if autoscaling interrupts its
upgrade. So unless a deployment is HEALTHY, its replicas are asked.
"""

from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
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
from raylm.serving.status import (
    OWN_APPLICATION_REMEDY,
    find_application,
    has_failed,
    list_applications,
    list_deployment_states,
)
from raylm.serving.stored_plan import PICKLED_PLAN, has_plan, parse_plan, read_plan_argument
from raylm.stored.pickles import read_pickle

if TYPE_CHECKING:
    from ray.serve.schema import ApplicationStatusOverview, DeploymentStatusOverview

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
        return _find_older_plan(app_name, name, deployments[name]) or _read_target(app_name, name)

    try:
        plans = [_assemble_plan(deployments, read_serving)]
        target = _assemble_plan(deployments, partial(_read_target, app_name))
        if target != plans[0] and not has_failed(application):
            plans.append(target)
        ingress = read_deployment_target(_get_ingress_name(deployments), app_name)
    except Exception as error:  # another program may have pickled the arguments, and a replica may just have died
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
    except Exception:  # a later release may have written the plan, in any form
        return None


def read_running_options(running: ServePlan) -> DeploymentOptions:
    """Returns the options that let running deployments keep their replicas. Omits deployments that are mid-upgrade.

    These can't be derived from the plan, because `serve deploy` applies its own version and its file's settings.
    """
    app_name = running.config.app_name
    deployments = list_deployment_states(app_name)
    names = {GATEWAY_DEPLOYMENT, *(model.deployment for model in running.models)} & deployments.keys()
    options = {}
    for name in names:
        target = read_deployment_target(name, app_name)
        plan = _add_key_from_environment(_read_target(app_name, name), target)
        if _identify(plan, name) == _identify(running, name):
            options[name] = target.options
    return options


def has_switched(app_name: str, application: "ApplicationStatusOverview") -> bool:
    """Returns whether all requests reach replicas of the submitted version. Autoscaling may still be adding more."""
    from ray.exceptions import RayError
    from ray.serve.exceptions import RayServeException

    if application.status != "RUNNING":
        return False
    scaling = {name: each for name, each in application.deployments.items() if each.status != "HEALTHY"}
    if any(each.replica_states.keys() - {"STARTING"} != {"RUNNING"} for each in scaling.values()):
        return False
    try:
        return not any(_find_older_plan(app_name, name, each) for name, each in scaling.items())
    except (RayError, RayServeException, TimeoutError):  # a replica has just stopped
        return False


def _has_raylm_deployments(app_name: str, deployments: Mapping[str, "DeploymentStatusOverview"]) -> bool:
    """Returns whether the deployments are named the way raylm names them, and the ingress was given a plan."""
    ingress = _get_ingress_name(deployments)
    others = [name for name in deployments if name != ingress]
    if ingress not in deployments or not all(name.startswith(f"{DIRECT_DEPLOYMENT}-") for name in others):
        return False
    return has_plan(read_pickled_kwargs(ingress, app_name))


def _get_ingress_name(deployments: Mapping[str, "DeploymentStatusOverview"]) -> str:
    return GATEWAY_DEPLOYMENT if GATEWAY_DEPLOYMENT in deployments else DIRECT_DEPLOYMENT


def _find_older_plan(app_name: str, name: str, deployment: "DeploymentStatusOverview") -> ServePlan | None:
    """Returns the plan of a running replica that Serve hasn't replaced yet, or has failed to replace."""
    if deployment.status == "HEALTHY" or not deployment.replica_states.get("RUNNING"):
        return None
    target = _identify(_read_target(app_name, name), name)
    return next((plan for plan in _read_from_replicas(app_name, name) if _identify(plan, name) != target), None)


def _identify(plan: ServePlan, deployment: str) -> object:
    """Returns the part of a plan that a deployment's replicas are replaced for."""
    if deployment != GATEWAY_DEPLOYMENT:
        return plan.get_model(deployment).version
    return plan.admission, [model.names for model in plan.models]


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
    return plan.replace({"models": tuple(read(name).get_model(name) for name in names)})


def _read_target(app_name: str, deployment: str) -> ServePlan:
    """Returns the plan that Serve gives a deployment's new replicas. Works even if no replica is running."""
    return read_plan_argument(read_pickled_kwargs(deployment, app_name))


def _read_from_replicas(app_name: str, deployment: str) -> list[ServePlan]:
    """Returns the plans of the running replicas. During and after a failed upgrade, they differ from the target."""
    from ray import serve

    response = serve.get_deployment_handle(deployment, app_name).broadcast("read_plan")
    with unpickle_results_with(read_pickle, PICKLED_PLAN), ThreadPoolExecutor(1) as pool:
        results = pool.submit(response.results, timeout_s=_REPLICA_TIMEOUT_S)  # it refuses a notebook's event loop
        return list(map(parse_plan, results.result()))

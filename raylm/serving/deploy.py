"""`raylm deploy`: deploys, lists, rolls back and deletes long-running applications. switch.py makes each change."""

import logging
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime

from raylm.cluster.connection import connect_to_ray, is_on_cluster, would_start_ray
from raylm.cluster.discovery import LOCAL, make_no_cluster_error
from raylm.cluster.nodes import find_nodes
from raylm.cluster.ray_internals import list_route_prefixes
from raylm.config.load import Overrides, load_config
from raylm.config.serving import DEFAULT_APP_NAME, ServeConfig
from raylm.console.progress import show_phases
from raylm.errors import ClusterError, ModelError, ServingError
from raylm.runs.fingerprint import Model, fingerprint_content
from raylm.serving.application import make_surge_options
from raylm.serving.checks import check_cluster
from raylm.serving.locks import claim_application, hold_application_lock
from raylm.serving.other_applications import check_other_applications, describe_application
from raylm.serving.plan import ModelVersion, PlannedModel, ServePlan, plan_server
from raylm.serving.proxy import find_proxy, shut_down_if_empty
from raylm.serving.rollback import is_rolled_back, plan_rollback
from raylm.serving.running_plan import (
    find_target_plan,
    is_raylm_application,
    list_raylm_applications,
    read_running_plans,
)
from raylm.serving.status import OWN_APPLICATION_REMEDY, find_application, hide_serve_log
from raylm.serving.switch import finish_switch, replace_application
from raylm.serving.upgrade import check_upgrade
from raylm.storage.urls import hide_secrets
from raylm.utils.display import ReadableResult

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class ServedVersion(ReadableResult):
    """One version of a deployed model.

    Example:
        print(raylm.deploy("/shared/runs/mine").serving["mine"].step)
    """

    path: str
    """The model's folder, URI or Hub ID."""
    step: int | None
    """The training step that was exported. None unless raylm trained the model."""
    deployed_at: str | None
    """When it was deployed or restored, in ISO 8601 and UTC. None if raylm 0.9.0 deployed it."""
    fingerprint: str | None
    """A digest of the model's files at that time, or its Hub ID and commit. None if raylm 0.9.0 deployed it."""
    adapter: str | None
    """Folder or URI of its single `adapter`, if it has one."""

    def has_changed(self) -> bool:
        """Returns whether `path` is known to hold other files by now, or none. May have to read all the weights."""
        try:
            return self.fingerprint not in (None, fingerprint_content(Model(self.path)))
        except ModelError:
            return True


@dataclass(frozen=True, slots=True)
class Deployment(ReadableResult):
    """A deployed application.

    Example:
        print(raylm.deploy("/shared/runs/mine").url)
    """

    app_name: str
    """Name of the Serve application."""
    url: str
    """`http://HOST:PORT`, followed by the route prefix if it is not /. OpenAI clients use `url + "/v1"`."""
    models: list[str]
    """Each model's name, followed by its aliases. Empty if they cannot be read."""
    status: str
    """Serve's status of the application: RUNNING, DEPLOYING, UNHEALTHY, …"""
    replicas: dict[str, int]
    """Number of running replicas per deployment."""
    serving: dict[str, ServedVersion] = field(default_factory=dict)
    """Each model's name -> the version that answers its requests."""
    previous: dict[str, ServedVersion] = field(default_factory=dict)
    """Each model's name -> the version before, if it had one. `raylm.rollback` restores it, unless a rollback is what
    replaced it."""


def deploy_app(config: ServeConfig) -> Deployment:
    """Deploys the application to the cluster and leaves it running, starting Serve if needed.

    Returns once the new version has taken over all requests. On failure, raises RaylmError and leaves the previous
    version running. Other applications are unaffected.
    """
    app_name = config.app_name
    with (
        show_phases("connecting to the cluster") as begin_phase,
        _connect_to_cluster(config.cluster_address),
        hold_application_lock(app_name),
    ):
        running = read_running_plans(app_name)
        plan = _plan_next_version(config, running, waits=True)
        previous = running[0] if running else None
        replace_application(plan, previous, begin_phase)
        claim_application(app_name)
        return _describe_running(app_name)


def roll_back_app(
    cluster_address: str | None = None, app_name: str | None = None, overrides: Overrides = ()
) -> Deployment:
    """Takes back an application's latest upgrade, in the same way that `deploy_app` made it.

    If a rollback has already done so, this only waits for it to finish.

    Args:
        app_name: Required if several raylm applications are running.
        overrides: May set `start_timeout_s`.

    Raises:
        RaylmError: `plan_rollback` refuses, or the earlier version doesn't start. The running one then keeps serving.
    """
    with show_phases("connecting to the cluster") as begin_phase, _connect_to_cluster(cluster_address):
        app_name = app_name or _choose_default_name()
        target = find_target_plan(app_name)
        with hold_application_lock(app_name, waits=target is not None and is_rolled_back(target)):
            running = read_running_plans(app_name)
            if not running:
                raise make_missing_error(app_name, list_raylm_applications())
            plan = plan_rollback(running, time=time.time())
            plan = plan.replace({"config": load_config(ServeConfig, plan.config, overrides)})
            if is_rolled_back(running[-1]):
                finish_switch(plan, running[0], begin_phase)
                logger.warning("Nothing changed: the upgrade was already rolled back. To redo it, deploy that model.")
            else:
                check_cluster([(model.args, model.num_gpus) for model in plan.models], find_nodes(cluster_address))
                replace_application(plan, running[0], begin_phase)
            claim_application(app_name)
            return _describe_running(app_name)


def plan_deployment(config: ServeConfig) -> ServePlan:
    """Returns the plan that `deploy_app` would run, without starting anything.

    Raises:
        RaylmError: The cluster is unreachable, `plan_server` rejects the configuration, or the plan conflicts with the
            running version or another application.
    """
    with _connect_to_cluster(config.cluster_address):
        return _plan_next_version(config, read_running_plans(config.app_name), waits=False)


def _plan_next_version(config: ServeConfig, running: Sequence[ServePlan], *, waits: bool) -> ServePlan:
    models = running[0].models if running else ()
    return plan_server(config, running=models, check=lambda plan: _check_next_version(plan, running), waits=waits)


def _check_next_version(plan: ServePlan, running: Sequence[ServePlan]) -> None:
    """Checks a plan against the running version and the other applications.

    Raises:
        ServingError: The plan can't replace the running version, would drop something unintentionally (upgrade.py), or
            conflicts with another application (other_applications.py).
    """
    for previous in running:
        _check_same_route_prefix(plan, previous)
        check_upgrade(previous, plan)
        _check_same_topology(plan, previous)
    check_other_applications(plan)
    if running and not make_surge_options():
        logger.warning(
            "This Ray version stops old replicas before it starts new ones. To avoid downtime, use Ray 2.60 or later."
        )


def list_deployments(cluster_address: str | None = None, app_name: str | None = None) -> list[Deployment]:
    """Returns all raylm applications, or just the named one.

    Raises:
        ServingError: The named application isn't running.
    """
    with _connect_to_cluster(cluster_address):
        names = [app_name] if app_name else list_raylm_applications()
        return [_describe_running(name) for name in names]


def delete_deployment(cluster_address: str | None = None, app_name: str | None = None) -> Deployment:
    """Deletes an application and returns its last state.

    Shuts Serve down if this was its last application.

    Args:
        app_name: Required if several raylm applications are running.

    Raises:
        ServingError: The application doesn't exist or wasn't created by raylm.
    """
    from ray import serve

    with _connect_to_cluster(cluster_address):
        app_name = app_name or _choose_default_name()
        with hold_application_lock(app_name):
            deployment = _describe_running(app_name)
            logger.info("deleting the %s", describe_application(app_name))
            serve.delete(app_name)
            shut_down_if_empty()
            return deployment


def make_missing_error(app_name: str | None = None, others: Sequence[str] = ()) -> ServingError:
    """Returns the error for an application that isn't running. `others` are the raylm applications that are."""
    if others:
        return ServingError("cluster", f"has no application {app_name!r}. {_describe_applications()}")
    return ServingError("cluster", "has nothing deployed by raylm.", "Deploy a model: raylm deploy MODEL")


def _choose_default_name() -> str:
    """Returns the default application name. Raises ServingError if other raylm applications make that ambiguous."""
    if set(list_raylm_applications()) - {DEFAULT_APP_NAME}:
        raise ServingError("app_name", f"is missing. {_describe_applications()}", "Add app_name=NAME to select yours.")
    return DEFAULT_APP_NAME


def _describe_applications() -> str:
    descriptions = [f"the {describe_application(name)}" for name in list_raylm_applications()]
    return f"The cluster runs {'; '.join(descriptions)}."


def _check_same_route_prefix(plan: ServePlan, running: ServePlan) -> None:
    """Raises ServingError if the plan would move the application, whose clients would then get 404."""
    prefix = running.config.route_prefix
    if plan.config.route_prefix != prefix:
        problem = f"would move the {describe_application(running.config.app_name)} away from its clients."
        remedy = f"To upgrade it, set route_prefix={prefix}. {OWN_APPLICATION_REMEDY}"
        raise ServingError(f"route_prefix {plan.config.route_prefix}", problem, remedy)


def _check_same_topology(plan: ServePlan, running: ServePlan) -> None:
    """Raises ServingError if the upgrade would add or remove the gateway.

    Serve can't swap an application's ingress deployment in place.
    """
    if plan.has_gateway == running.has_gateway:
        return
    remedy = OWN_APPLICATION_REMEDY
    if plan.has_gateway:
        difference = "the application runs without a gateway, but the new version has one."
    else:
        difference = "the application runs with a gateway, but the new version has none."
        remedy = f"Set gateway=always. {remedy}"
    raise ServingError("gateway", f"{difference} Serve cannot change that in place.", remedy)


def _describe_running(app_name: str) -> Deployment:
    """Describes a running application. Raises ServingError if it doesn't exist or raylm didn't create it."""
    application = find_application(app_name)
    proxy = find_proxy()
    if application is None or proxy is None:
        raise make_missing_error(app_name, list_raylm_applications())
    models: Sequence[PlannedModel] = ()
    try:
        models = read_running_plans(app_name)[0].models
    except ServingError as error:
        if not is_raylm_application(app_name):
            raise ServingError(error.where, error.problem, "raylm only manages its own applications.") from None
        logger.warning("%s", error.problem)  # it must stay possible to list and delete the application
    return Deployment(
        app_name=app_name,
        url=proxy.make_url(list_route_prefixes().get(app_name) or "/"),
        models=[name for model in models for name in model.names],
        status=str(application.status.value),
        replicas={
            name: sum(count for state, count in deployment.replica_states.items() if state == "RUNNING")
            for name, deployment in application.deployments.items()
        },
        serving={model.names[0]: _describe_version(model) for model in models},
        previous={model.names[0]: _describe_version(model.previous) for model in models if model.previous},
    )


def _describe_version(version: ModelVersion) -> ServedVersion:
    deployed_at = None
    if version.deployed_at is not None:
        deployed_at = datetime.fromtimestamp(version.deployed_at, UTC).isoformat(timespec="seconds")
    return ServedVersion(
        path=hide_secrets(version.args.model),
        step=version.step,
        deployed_at=deployed_at,
        fingerprint=version.files.get("model"),
        adapter=hide_secrets(version.args.adapter),
    )


@contextmanager
def _connect_to_cluster(address: str | None) -> Iterator[None]:
    """Like `connect_to_ray`, but never starts a local Ray, which would end with this process."""
    if would_start_ray(address):
        raise make_no_cluster_error("raylm deploy")
    if address == LOCAL and is_on_cluster():
        problem = "is local, but this process is connected to a cluster."
        raise ClusterError("cluster_address", problem, "Remove it to use that cluster, or disconnect first.")
    with connect_to_ray(address):
        hide_serve_log()
        yield

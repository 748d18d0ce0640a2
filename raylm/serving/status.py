"""Reports the status and health of running Serve applications."""

import logging
from typing import TYPE_CHECKING

from raylm.cluster.ray_internals import is_serve_running
from raylm.utils.log_level import choose_log_level

if TYPE_CHECKING:
    from ray.serve.schema import ApplicationStatusOverview, DeploymentStatusOverview

OWN_APPLICATION_REMEDY = "To run alongside it, set your own app_name and route_prefix."
_HEALTH_TIMEOUT_S = 2.0


def list_applications() -> "dict[str, ApplicationStatusOverview]":
    """Returns each application's Serve status by name, including applications raylm didn't create."""
    from ray import serve

    return serve.status().applications if is_serve_running() else {}


def find_application(app_name: str) -> "ApplicationStatusOverview | None":
    """Returns Serve's status of an application, or None if it does not exist."""
    return list_applications().get(app_name)


def list_deployment_states(app_name: str) -> "dict[str, DeploymentStatusOverview]":
    """Returns the status of each of an application's deployments, by name. Empty if it doesn't exist."""
    application = find_application(app_name)
    return application.deployments if application else {}


def has_failed(application: "ApplicationStatusOverview") -> bool:
    """Returns whether new replicas don't start. If autoscaling has interrupted the upgrade, Serve only calls that
    UNHEALTHY."""
    triggers = [deployment.status_trigger for deployment in application.deployments.values()]
    is_unhealthy = application.status == "UNHEALTHY" and "REPLICA_STARTUP_FAILED" in triggers
    return is_unhealthy or application.status == "DEPLOY_FAILED"


def is_ready(url: str) -> bool:
    """Returns whether the server's health route responds with 200.

    Any certificate is accepted, because the request contains no secret.
    """
    import httpx

    try:
        response = httpx.get(f"{url}/health", verify=False, trust_env=False, timeout=_HEALTH_TIMEOUT_S)
    except httpx.HTTPError:
        return False
    return response.status_code == 200


def hide_serve_log() -> None:
    """Hides Serve's own progress messages on stderr."""
    import ray.serve  # noqa: F401  (importing it sets the log level)

    logging.getLogger("ray.serve").setLevel(choose_log_level(logging.WARNING))

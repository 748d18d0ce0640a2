"""Submits an application to Serve, and waits until its new version answers every request."""

import logging
import re
import time
from typing import TYPE_CHECKING

from raylm.cluster.placement import Demand
from raylm.cluster.waiting import ResourceWait, describe_wait, has_room
from raylm.config.serving import ServeConfig
from raylm.errors import ServingError, join_names, last_line
from raylm.serving.announcements import read_activity
from raylm.serving.plan import ServePlan
from raylm.serving.running_plan import has_switched
from raylm.serving.status import find_application, has_failed, is_ready
from raylm.utils.activity import report_activity

if TYPE_CHECKING:
    from ray.serve import Application
    from ray.serve.schema import ApplicationStatusOverview

logger = logging.getLogger(__name__)

_POLL_S = 0.5  # polling Serve uses CPU time that the starting engine needs


def describe_loading(plan: ServePlan) -> str:
    """Returns the progress text shown while a plan's engines start."""
    return f"loading {join_names([model.args.model for model in plan.models])} and starting vLLM"


def submit_application(app: "Application", config: ServeConfig) -> None:
    """Asks Serve to start or replace the application. Raises ServingError if Serve refuses it."""
    from ray import serve
    from ray.serve.exceptions import RayServeException

    target = serve.RunTarget(app, name=config.app_name, route_prefix=config.route_prefix)
    try:
        serve.run_many([target], wait_for_applications_running=False)
    except RayServeException as error:  # for example, another program has just taken the prefix
        raise ServingError(f"application {config.app_name!r}", last_line(error)) from None


def wait_for_application(plan: ServePlan, url: str) -> None:
    """Waits until the server responds, and every running replica has the submitted version.

    Logs Serve's messages while it waits, and reports the replicas' activity or the resources that they're waiting for.

    Args:
        url: Includes the route prefix.

    Raises:
        ServingError: Serve reports a failure, or `start_timeout_s` has passed without progress. The message has the
            replica's reason.
        ClusterError: A replica still has no resources after `start_timeout_s`.
    """
    config = plan.config
    where = plan.models[0].args.model if len(plan.models) == 1 else "models"
    message = ""
    missing = None
    wait = ResourceWait(config.start_timeout_s)
    activity = read_activity(plan)
    while not wait.is_overdue:
        if (latest := read_activity(plan)) != activity:
            activity = latest
            report_activity(latest)
            wait.restart()
        if application := find_application(config.app_name):
            parts = [application.message, *(deployment.message for deployment in application.deployments.values())]
            previous = message
            message = "\n".join(filter(None, parts))
            if has_failed(application):
                raise ServingError(where, extract_failure_reason(message, where))
            if has_switched(config.app_name, application) and is_ready(url):
                return
            was_missing = missing
            missing = _find_missing_replica(plan, application) if wait.is_long else None
            if missing and missing != was_missing:
                report_activity(describe_wait(missing))
            elif was_missing and not missing:
                report_activity(activity)
            is_slow_start = "to initialize" in message  # engines take over 30 s to start
            if message and message != previous and not (missing or is_slow_start):
                logger.info("%s", message)
        time.sleep(_POLL_S)
    if missing:
        raise wait.make_error(missing)
    problem = f"did not respond or make progress within {config.start_timeout_s:g} s. {message}".strip()
    raise ServingError(where, problem, "If it needs longer, for example to get a new node, raise start_timeout_s.")


def _find_missing_replica(plan: ServePlan, application: "ApplicationStatusOverview") -> Demand | None:
    """Returns a replica that's waiting for resources, if any. Serve only says so in a message, after 30 s, and uses the
    same words while a runtime environment is being installed."""
    for model in plan.models:
        deployment = application.deployments.get(model.deployment)
        if deployment and "to be scheduled" in deployment.message:
            resources = {"CPU": model.args.num_cpus, "GPU": model.num_gpus}
            replica = Demand("replica", 1, resources, model.args.placement, model.args.model, "Or use fewer replicas.")
            if not has_room(replica):
                return replica
    return None


def extract_failure_reason(message: str, where: str) -> str:
    """Returns the last ServingError in Serve's traceback without repeating `where`, or else the last line."""
    if reasons := re.findall(rf"{ServingError.__name__}: (?:{re.escape(where)}: )?(.+)", message):
        return str(reasons[-1]).strip()
    return last_line(message) or "the deployment failed."

"""Reports the status and health of running Serve applications."""

import logging
import re
import time
from typing import TYPE_CHECKING

from raylm.cluster.placement import Demand
from raylm.cluster.ray_internals import is_serve_running, read_from_cluster, write_to_cluster
from raylm.cluster.waiting import ResourceWait, describe_wait, has_room
from raylm.config.serving import ModelArgs, ServeConfig
from raylm.engines.defaults import log_context_length
from raylm.engines.precision import SHORT_NAMES
from raylm.errors import ServingError, join_names, last_line
from raylm.serving.engine_args import get_served_name
from raylm.serving.plan import ServePlan
from raylm.utils.activity import report_activity
from raylm.utils.log_level import choose_log_level

if TYPE_CHECKING:
    from ray.serve import Application
    from ray.serve.schema import ApplicationStatusOverview

logger = logging.getLogger(__name__)

OWN_APPLICATION_REMEDY = "To run alongside it, set your own app_name and route_prefix."
_POLL_S = 0.5  # polling Serve uses CPU time that the starting engine needs
_HEALTH_TIMEOUT_S = 2.0


def list_applications() -> "dict[str, ApplicationStatusOverview]":
    """Returns each application's Serve status by name, including applications raylm didn't create."""
    from ray import serve

    return serve.status().applications if is_serve_running() else {}


def find_application(app_name: str) -> "ApplicationStatusOverview | None":
    """Returns Serve's status of an application, or None if it does not exist."""
    return list_applications().get(app_name)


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
    """Waits until the submitted application is running and responding.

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
    activity = read_from_cluster(_make_activity_key(plan))
    while not wait.is_overdue:
        if (latest := read_from_cluster(_make_activity_key(plan))) != activity:
            activity = latest
            report_activity((latest or b"").decode())
            wait.restart()
        if application := find_application(config.app_name):
            parts = [application.message, *(deployment.message for deployment in application.deployments.values())]
            previous = message
            message = "\n".join(filter(None, parts))
            if application.status == "DEPLOY_FAILED":
                raise ServingError(where, extract_failure_reason(message, where))
            if application.status == "RUNNING" and is_ready(url):
                return
            was_missing = missing
            missing = _find_missing_replica(plan, application) if wait.is_long else None
            if missing and missing != was_missing:
                report_activity(describe_wait(missing))
            elif was_missing and not missing:
                report_activity((activity or b"").decode())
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


def announce_activity(plan: ServePlan, text: str) -> None:
    """Reports a starting replica's progress to `wait_for_application`, which then restarts its timeout."""
    write_to_cluster(_make_activity_key(plan), text.encode())


def _make_activity_key(plan: ServePlan) -> bytes:
    return f"activity/{plan.config.app_name}".encode()


def announce_choices(plan: ServePlan, args: ModelArgs, *, max_model_len: int, dtype: str) -> None:
    """Stores a replica's context length and its dtype, such as `float32`, for `log_choices`.

    Asking the replica would take a Serve handle, whose polling prints errors in the driver when Serve shuts down.
    """
    write_to_cluster(_make_choice_key("context-lengths", plan, args), str(max_model_len).encode())
    write_to_cluster(_make_choice_key("precisions", plan, args), SHORT_NAMES[dtype].encode())


def log_choices(plan: ServePlan) -> None:
    """Logs each engine's precision, and each context length that an engine chose automatically."""
    for model in plan.models:
        if precision := read_from_cluster(_make_choice_key("precisions", plan, model.args)):
            logger.info("%s runs in %s", model.names[0], precision.decode())
        length = read_from_cluster(_make_choice_key("context-lengths", plan, model.args))
        if length and model.args.max_model_len is None:
            log_context_length(model.names[0], int(length))


def _make_choice_key(kind: str, plan: ServePlan, args: ModelArgs) -> bytes:
    return f"{kind}/{plan.config.app_name}/{get_served_name(args)}".encode()


def extract_failure_reason(message: str, where: str) -> str:
    """Returns the last ServingError in Serve's traceback without repeating `where`, or else the last line."""
    if reasons := re.findall(rf"{ServingError.__name__}: (?:{re.escape(where)}: )?(.+)", message):
        return str(reasons[-1]).strip()
    return last_line(message) or "the deployment failed."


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

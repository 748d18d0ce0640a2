"""Switches an application to another plan without downtime, and back if that fails.

Serve starts the new replicas alongside the old ones, which stop once their replacements are ready
(`max_surge_percent`). A new gateway waits until every engine is ready, and removed models keep running until it has
taken over. If the new version fails, the old replicas are still running, so the previous plan is deployed again.
All of this needs Ray 2.60. Earlier versions stop each old replica first, so requests wait for its replacement.
"""

import logging
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager

from raylm.errors import ServingError, join_names
from raylm.serving.announcements import log_choices
from raylm.serving.application import build_application
from raylm.serving.locks import hold_serve_lock
from raylm.serving.other_applications import describe_application
from raylm.serving.plan import ServePlan
from raylm.serving.proxy import HttpProxy, find_proxy, shut_down_if_empty, start_proxy
from raylm.serving.rollback import plan_rollback
from raylm.serving.running_plan import read_running_options
from raylm.serving.startup import describe_loading, submit_application, wait_for_application
from raylm.serving.status import list_deployment_states

logger = logging.getLogger(__name__)

BeginPhase = Callable[[str], None]
"""Called with the name of each phase."""


def replace_application(plan: ServePlan, previous: ServePlan | None, begin_phase: BeginPhase) -> None:
    """Replaces the running application with the plan. If that fails, restores the previous one and raises the error."""
    options = read_running_options(previous) if previous else {}
    deployments = {model.deployment for model in plan.models}
    removed = [model for model in previous.models if model.deployment not in deployments] if previous else []
    options_of_removed = {model.deployment: options.get(model.deployment, {}) for model in removed}
    versions = {name: values["version"] for name, values in options.items()}
    changed = {model.deployment for model in plan.models if versions.get(model.deployment) != model.version}
    if previous:
        logger.info("upgrading the %s", describe_application(previous.config.app_name))
    if not changed:
        logger.info("the models' settings and files are unchanged")
    begin_phase("starting Ray Serve")
    with ExitStack() as on_failure:
        with hold_serve_lock():
            proxy = start_proxy(plan.config, detached=True)
            on_failure.enter_context(_restore(previous, proxy, begin_phase) if previous else _delete(plan, proxy))
            begin_phase(describe_loading(plan))
            kept = _list_kept_counts(plan, changed)
            submit_application(build_application(plan, removed, options_of_removed, kept), plan.config)
        url = proxy.make_url(plan.config.route_prefix)
        wait_for_application(plan, url)
        kept = _list_kept_counts(plan, changed)
        if removed or not changed <= kept:  # an idle model may have scaled to zero before its new version loaded
            submit_application(build_application(plan, keep_counts=kept), plan.config)
            wait_for_application(plan, url)
    _show_ready(plan, url, begin_phase)


def finish_switch(plan: ServePlan, serving: ServePlan, begin_phase: BeginPhase) -> None:
    """Waits for a plan that another command has submitted. If it fails, restores the one that's still serving."""
    proxy = find_proxy()
    assert proxy is not None
    url = proxy.make_url(plan.config.route_prefix)
    with ExitStack() as on_failure:
        if serving.models != plan.models:
            on_failure.enter_context(_restore(serving, proxy, begin_phase))
            begin_phase(describe_loading(plan))
        wait_for_application(plan, url)
    _show_ready(plan, url, begin_phase)


def _list_kept_counts(plan: ServePlan, changed: Collection[str]) -> set[str]:
    """Returns the deployments that keep their number of replicas: all but those with a new version and no replica."""
    states = list_deployment_states(plan.config.app_name)
    return {name for name, each in states.items() if name not in changed or each.replica_states.keys() - {"STOPPING"}}


@contextmanager
def _restore(previous: ServePlan, proxy: HttpProxy, begin_phase: BeginPhase) -> Iterator[None]:
    """Deploys the running version again if the block fails or is interrupted."""
    options = read_running_options(previous)
    states = list_deployment_states(previous.config.app_name)
    untried = {
        name
        for name, each in states.items()
        if each.status in ("UPDATING", "DEPLOY_FAILED") and "RUNNING" not in each.replica_states
    }
    try:
        yield
    except BaseException as error:
        logger.warning("the new version failed; restoring the previous one")
        begin_phase("restoring the previous version")
        restored = _take_back(previous, untried) if untried else previous
        taken_back = {model.deployment for model in restored.models if model not in previous.models}
        options = {name: values for name, values in options.items() if name not in taken_back}
        submit_application(build_application(restored, options=options, keep_counts=states), restored.config)
        wait_for_application(restored, proxy.make_url(restored.config.route_prefix))
        if isinstance(error, ServingError):
            raise ServingError(error.where, error.problem, "The previous version is still serving.") from None
        raise


def _take_back(plan: ServePlan, untried: Collection[str]) -> ServePlan:
    """Returns the plan without the versions that a killed command has left in place of ones that had no replicas.

    The other models stay as they are, even if theirs was the latest upgrade.
    """
    try:
        earlier = plan_rollback([plan], time=time.time())
    except ServingError:
        return plan
    models = (earlier.get_model(model.deployment) if model.deployment in untried else model for model in plan.models)
    return plan.replace({"models": tuple(models)})


@contextmanager
def _delete(plan: ServePlan, proxy: HttpProxy) -> Iterator[None]:
    """Deletes a new application if the block fails or is interrupted."""
    from ray import serve

    try:
        yield
    except BaseException:
        serve.delete(plan.config.app_name)
        if proxy.kind != "running":
            shut_down_if_empty()
        raise


def _show_ready(plan: ServePlan, url: str, begin_phase: BeginPhase) -> None:
    log_choices(plan)
    begin_phase(f"{join_names(plan.names)}: ready at {url}/v1")

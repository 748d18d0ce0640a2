"""`raylm deploy`: an application that keeps running on the cluster and is upgraded without losing a request.

Serve starts the new replicas next to the old ones and stops the old ones when the new ones are ready
(`max_surge_percent`). A new gateway waits until every engine is ready, and removed models keep running until it has
taken over. If the new version fails, the previous configuration is deployed again; its replicas never stopped.
"""

import logging
import os
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace

from raylm.config.load import Overrides, parse_overrides
from raylm.config.serving import ServeConfig
from raylm.errors import ClusterError, ServingError
from raylm.runs.fingerprint import File, fingerprint_content
from raylm.runs.progress import show_phases
from raylm.serving import revisions
from raylm.serving.application import GATEWAY_DEPLOYMENT, DeploymentOptions, build_application
from raylm.serving.plan import ServePlan, plan_server, warn_if_open
from raylm.serving.proxy import find_proxy, shut_down_if_empty, start_proxy
from raylm.serving.running_plan import read_running_options, read_running_plans
from raylm.serving.status import APP_NAME, describe_loading, find_application, hide_serve_log, run_application
from raylm.serving.upgrade import check_upgrade, list_explicit_overrides, list_explicit_settings
from raylm.utils.cluster import call_on_nodes, connect_to_ray, list_other_nodes
from raylm.utils.code_files import find_code_files
from raylm.utils.display import ReadableResult
from raylm.utils.formatting import join_names
from raylm.utils.ray_internals import read_started_cluster_address

logger = logging.getLogger(__name__)

_POLL_S = 0.5
_LOCK_NAME = "raylm-deploy"
_LOCK_TIMEOUT_S = 3.0


@dataclass(frozen=True, slots=True)
class Deployment(ReadableResult):
    """The deployed application.

    Example:
        print(raylm.deploy("/shared/runs/mine").revision)
    """

    url: str
    """`http://HOST:PORT`; OpenAI clients use `url + "/v1"`."""
    revision: int
    """Number of this deployment of the application, counted from 1."""
    models: list[list[str]]
    """Names of each model: `name` first, then the aliases."""
    status: str
    """Serve's status of the application: RUNNING, DEPLOYING, UNHEALTHY, …"""
    replicas: dict[str, int]
    """Number of running replicas of each deployment."""
    before: list[int]
    """Previous revisions that the cluster has stored, oldest first. A rollback returns to the last one."""


def deploy_app(config: ServeConfig) -> Deployment:
    """Deploys the application on the cluster and leaves it running. Starts Serve if it does not run.

    Returns when the new version responds and the old one gets no more requests. Uses the connected Ray, else
    `cluster_address`, RAY_ADDRESS, or the cluster that `ray start` has started or joined on this machine. Raises
    RaylmError; an application that ran before then keeps running unchanged.
    """
    with (
        show_phases("connecting to the cluster") as begin_phase,
        _connect_to_cluster(config.cluster_address),
        _hold_deploy_lock(),
    ):
        running = read_running_plans()
        plan = _plan_next_version(config, running, list_explicit_settings(config))
        previous = running[0] if running else None
        revisions.write(revisions.read_with_running(previous))  # first, for a rollback after this process was killed
        _replace_application(plan, previous, begin_phase)
        revisions.append(plan)
        return _describe_running()


def plan_deployment(config: ServeConfig) -> ServePlan:
    """Returns the plan that `deploy_app` would run, without starting anything. Raises RaylmError."""
    with _connect_to_cluster(config.cluster_address):
        return _plan_next_version(config, read_running_plans(), list_explicit_settings(config))


def _plan_next_version(
    config: ServeConfig, running: Sequence[ServePlan], explicit_settings: Collection[str]
) -> ServePlan:
    """Plans the next version.

    Raises ServingError if it cannot replace what runs, or if it would drop something that runs and that is not among
    the explicit settings (upgrade.py).
    """
    plan = plan_server(config)
    for previous in running:
        check_upgrade(previous, plan, explicit_settings)
        _check_same_topology(plan, previous)
    _check_code_on_nodes(plan)
    proxy = find_proxy()
    if proxy and proxy.host != config.host:
        warn_if_open(plan.admission, proxy.host)
    return plan


def roll_back(cluster_address: str | None = None, overrides: Overrides = ()) -> Deployment:
    """Deploys the previous configuration again, with the current contents of its files.

    If nothing is running, deploys the second newest configuration that the cluster has stored. Raises ServingError if
    there is no previous configuration, if its API key is not available on this machine, or if it lacks something that
    runs. The stored configurations then stay unchanged.

    overrides: settings that change in it. Only these can drop something that runs, not the stored ones.
    """
    changes = parse_overrides(ServeConfig, overrides)
    with (
        show_phases("connecting to the cluster") as begin_phase,
        _connect_to_cluster(cluster_address),
        _hold_deploy_lock(),
    ):
        running = read_running_plans()
        current = running[0] if running else None
        stored = revisions.read_with_running(current)
        if len(stored) < 2:
            raise ServingError("rollback", "there is no previous version.", "Deploy the version that you want.")
        config = stored[-2].load_config(changes)
        plan = _plan_next_version(config, running, list_explicit_overrides(changes))
        _replace_application(plan, current, begin_phase)
        restored = replace(stored[-2], settings=plan.model_dump(mode="json"), has_key=bool(plan.admission.keys))
        revisions.write([*stored[:-2], restored])
        logger.info("revision %d runs again in place of revision %d", stored[-2].number, stored[-1].number)
        return _describe_running()


def describe_deployment(cluster_address: str | None = None) -> Deployment:
    """Returns the deployed application. Raises ServingError if there is none."""
    with _connect_to_cluster(cluster_address):
        return _describe_running()


def delete_deployment(cluster_address: str | None = None) -> None:
    """Deletes the application and its stored configurations. Shuts Serve down if no other application runs on it."""
    from ray import serve

    with _connect_to_cluster(cluster_address), _hold_deploy_lock():
        if find_application() is None:
            raise ServingError("cluster", "has nothing deployed.")
        serve.delete(APP_NAME)
        revisions.write([])
        shut_down_if_empty()


def _replace_application(plan: ServePlan, previous: ServePlan | None, begin_phase: Callable[[str], None]) -> None:
    """Replaces the running application with the plan. If that fails, restores the previous one and raises the error.

    begin_phase: called with the name of each phase.
    """
    from ray import serve

    deployments = {model.deployment for model in plan.models}
    removed = []
    options: DeploymentOptions = {}
    if previous is not None:
        # Removed models keep running until the new gateway has replaced the old one, which still has their names.
        removed = [model for model in previous.models if model.deployment not in deployments]
        options = read_running_options(previous)
    if all(options.get(model.deployment, {}).get("version") == model.version for model in plan.models):
        logger.info("no model restarts, because their settings and files are the same")
    options_of_removed = {
        name: values for name, values in options.items() if name not in (*deployments, GATEWAY_DEPLOYMENT)
    }
    begin_phase("starting Ray Serve")
    proxy = start_proxy(plan.config, detached=True)
    begin_phase(describe_loading(plan))
    try:
        run_application(build_application(plan, removed, options_of_removed), plan, proxy.url)
        if removed:
            run_application(build_application(plan), plan, proxy.url)
    except BaseException as error:
        if previous is None:
            serve.delete(APP_NAME)
            if proxy.kind != "running":
                shut_down_if_empty()
            raise
        logger.warning("the new version failed; the previous one keeps serving")
        begin_phase("restoring the previous version")
        run_application(build_application(previous, options=options), previous, proxy.url)
        if isinstance(error, ServingError):
            raise ServingError(error.where, error.problem, "The previous version keeps serving.") from None
        raise
    begin_phase(f"{join_names(plan.names)}: ready at {proxy.url}/v1")


def _check_same_topology(plan: ServePlan, running: ServePlan) -> None:
    """Raises ServingError if only one of the plan and the running application has a gateway.

    Serve cannot replace the deployment that clients reach.
    """
    if plan.has_gateway == running.has_gateway:
        return
    remedy = "Delete the application first: raylm deploy --delete"
    if plan.has_gateway:
        difference = "the application runs without a gateway, and the new version with one."
    else:
        difference = "the application runs with a gateway, and the new version without one."
        remedy = f"Set gateway=always. Or: {remedy}"
    raise ServingError("gateway", f"{difference} Serve cannot change that in place.", remedy)


def _check_code_on_nodes(plan: ServePlan) -> None:
    """Raises ServingError if a node has another version of the files of a `record_filter`.

    Replicas read those of their node, so they would run other code than the plan's. A missing file is reported by the
    replica that needs it.
    """
    filters = [model.args.record_filter for model in plan.models if model.args.record_filter]
    paths = [str(file) for name in filters for file in find_code_files(name)]
    if not paths:
        return
    expected = _fingerprint_files(paths)
    addresses = {node["NodeID"]: node["NodeManagerAddress"] for node in list_other_nodes()}
    for node, fingerprints in call_on_nodes(addresses, _fingerprint_files, paths).items():
        for path, fingerprint in fingerprints.items():
            if fingerprint != expected[path]:
                problem = f"{path} has other content on the node {addresses[node]}."
                raise ServingError("record_filter", problem, "Copy it to every node, or use a shared folder.")


def _fingerprint_files(paths: Sequence[str]) -> dict[str, str]:
    return {path: fingerprint_content(File(path)) for path in paths if os.path.isfile(path)}


def _describe_running() -> Deployment:
    application = find_application()
    proxy = find_proxy()
    if application is None or proxy is None:
        raise ServingError("cluster", "has nothing deployed.", "Deploy a model: raylm deploy MODEL")
    running = read_running_plans()[0]
    stored = revisions.read_with_running(running)
    return Deployment(
        url=proxy.url,
        revision=stored[-1].number,
        models=[list(model.names) for model in running.models],
        status=str(application.status.value),
        replicas={
            name: sum(count for state, count in deployment.replica_states.items() if state == "RUNNING")
            for name, deployment in application.deployments.items()
        },
        before=[revision.number for revision in stored[:-1]],
    )


@contextmanager
def _connect_to_cluster(address: str | None) -> Iterator[None]:
    """Connects to `address`, RAY_ADDRESS, or the cluster that `ray start` has recorded on this machine.

    Ray's `auto` is not used, because it also finds a local Ray that another program has started for itself.
    """
    import ray

    explicit = [name for name in (address, os.environ.get("RAY_ADDRESS")) if name not in (None, "", "auto")]
    target = explicit[0] if explicit else read_started_cluster_address()
    if not target and not ray.is_initialized():
        remedy = "Start one: ray start --head, or set cluster_address."
        raise ClusterError("raylm deploy", "found no running Ray cluster.", remedy)
    with connect_to_ray(target, num_cpus=0):
        hide_serve_log()
        yield


class _LockActor:
    """An actor that serves as a lock: only one process can create it by its name. It ends with that process."""


@contextmanager
def _hold_deploy_lock() -> Iterator[None]:
    """Holds the cluster's deployment lock. Raises ServingError if another process holds it."""
    import ray

    lock = None
    deadline = time.monotonic() + _LOCK_TIMEOUT_S
    while lock is None:
        try:
            lock = ray.remote(num_cpus=0)(_LockActor).options(name=_LOCK_NAME, namespace=_LOCK_NAME).remote()
        except ValueError:  # the name is in use, and stays so for a moment after its process has ended
            if time.monotonic() > deadline:
                problem = "another raylm deploy is changing the application."
                raise ServingError("cluster", problem, "Wait until it has finished.") from None
            time.sleep(_POLL_S)
    try:
        yield
    finally:
        ray.kill(lock)

"""`raylm.serve`: runs a server for the duration of a block and leaves no process behind."""

import logging
import os
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass

from raylm.config.serving import ServeConfig
from raylm.errors import ServingError
from raylm.runs.progress import show_phases
from raylm.serving import revisions
from raylm.serving.application import build_application
from raylm.serving.checks import check_port
from raylm.serving.example_request import make_curl_command
from raylm.serving.plan import ServePlan, plan_server
from raylm.serving.processes import ChildProcesses, clean_up_processes
from raylm.serving.proxy import run_proxy
from raylm.serving.status import APP_NAME, describe_loading, find_application, hide_serve_log, is_ready, run_application
from raylm.utils.cluster import connect_to_ray, describe_connecting, is_local
from raylm.utils.display import ReadableResult
from raylm.utils.formatting import join_names

logger = logging.getLogger(__name__)

_POLL_S = 2.0


@dataclass(frozen=True, slots=True)
class Endpoint(ReadableResult):
    """A running server.

    Example:
        with raylm.serve("runs/mine") as endpoint:
            print(endpoint.example)
            endpoint.wait()
    """

    url: str
    """`http://HOST:PORT`, or https with TLS; OpenAI clients use `url + "/v1"`. In a browser, it is a chat page."""
    model: str
    """Name that clients send as `model`. With several models, the name of the first."""
    proxy: str
    """`haproxy`, `python`, or `running` if Serve was already running."""
    adapter: str | None = None
    """Name that clients send as `model` to use the single `adapter`, if one is set."""
    models: tuple[str, ...] = ()
    """All names that clients can send as `model` when the server starts: models, aliases and adapters."""
    example: str = ""
    """A curl command for a first request."""

    def wait(self) -> None:
        """Blocks until interrupted. Raises ServingError if the application is deleted or fails permanently."""
        while True:
            time.sleep(_POLL_S)
            application = find_application()
            # After an upgrade that failed, the previous replicas still respond.
            has_failed = application and application.status == "DEPLOY_FAILED" and not is_ready(self.url)
            if application is None or application.status == "DELETING" or has_failed:
                raise ServingError(self.model, "is no longer served: the application was deleted or has failed.")


def plan_endpoint(config: ServeConfig) -> ServePlan:
    """Returns the plan that `run_server` would run, without starting anything. Raises RaylmError."""
    address = config.cluster_address
    if is_local(address):
        return plan_server(config)
    with connect_to_ray(address, num_cpus=0):
        return plan_server(config)


@contextmanager
def run_server(config: ServeConfig) -> Iterator[Endpoint]:
    """Serves models with OpenAI's routes until the block ends. Listens on loopback unless `host` is set.

    Uses the connected Ray, else `cluster_address` or RAY_ADDRESS, else starts a local Ray. Ctrl-C and SIGTERM end the
    block, the application and every process that it started. Raises ConfigError, ModelError, ClusterError or
    ServingError; if an engine fails to start, the error has its reason.
    """
    has_own_ray = is_local(config.cluster_address)
    early_plan = None
    if has_own_ray:  # reports errors before Ray starts, which takes seconds
        check_port(config.host, config.port)
        early_plan = plan_server(config)
    startup = ExitStack()
    begin_phase = startup.enter_context(show_phases(describe_connecting(config.cluster_address)))
    with (
        startup,  # ends the progress if Ray does not start
        clean_up_processes(has_own_ray=has_own_ray) as children,
        connect_to_ray(config.cluster_address, num_cpus=os.cpu_count() or 1),
    ):
        begin_phase("starting Ray Serve")
        hide_serve_log()
        plan = early_plan or plan_server(config)
        if find_application() is not None:
            remedy = "Delete it first: raylm deploy --delete"
            raise ServingError("cluster", f"already runs an application {APP_NAME!r}.", remedy)
        with run_proxy(config) as proxy, _delete_at_exit(children), startup:
            children.temporary_folder = proxy.private_folder
            begin_phase(describe_loading(plan))
            run_application(build_application(plan), plan, proxy.url)
            begin_phase(f"{join_names(plan.names)}: ready at {proxy.url}/v1")
            startup.close()
            first = plan.models[0]
            adapter = first.adapter_names[0] if first.args.adapter else None
            name = adapter or first.names[0]
            with _store_revision(plan):
                example = make_curl_command(first.args, config.api_key_file, proxy.url, name)
                models = tuple(plan.names)
                yield Endpoint(proxy.url, first.names[0], proxy.kind, adapter, models, example)


@contextmanager
def _store_revision(plan: ServePlan) -> Iterator[None]:
    """Stores the plan on the cluster during the block.

    `raylm deploy` can then replace the server, restore it if the new version fails, and roll back to it.
    """
    revisions.write([])  # removes the revisions of an earlier application
    revisions.append(plan)
    try:
        yield
    finally:
        revisions.write([])


@contextmanager
def _delete_at_exit(children: ChildProcesses) -> Iterator[None]:
    """Deletes the application at the end of the block. Records its processes first."""
    from ray import serve

    try:
        yield
    finally:
        children.record()
        logger.info("stopping the server")
        serve.delete(APP_NAME)
        children.record()  # each change starts a new HAProxy process

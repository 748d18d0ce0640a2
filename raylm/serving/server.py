"""`raylm.serve`: runs a server for the duration of a block and leaves no process behind."""

import logging
import os
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, nullcontext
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
from raylm.utils.cluster import connect_to_ray, is_local
from raylm.utils.formatting import join_names

logger = logging.getLogger(__name__)

_WATCH_S = 2.0


@dataclass(frozen=True, slots=True)
class Endpoint:
    """A running server."""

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
        """Blocks until interrupted. Raises ServingError if the application is deleted or fails for good."""
        while True:
            time.sleep(_WATCH_S)
            application = find_application()
            # After an upgrade that failed, the previous replicas still answer.
            has_failed = application and application.status == "DEPLOY_FAILED" and not is_ready(self.url)
            if application is None or application.status == "DELETING" or has_failed:
                raise ServingError(self.model, "is no longer served: the application was deleted or has failed.")


def plan_endpoint(config: ServeConfig) -> ServePlan:
    """Returns the plan that `serve` would run, without starting anything. Raises RaylmError."""
    address = config.cluster_address
    with nullcontext() if is_local(address) else connect_to_ray(address, num_cpus=0):
        return plan_server(config)


@contextmanager
def serve(config: ServeConfig) -> Iterator[Endpoint]:
    """Serves models with OpenAI's routes until the block ends. Listens on loopback unless `host` is set.

    Uses the connected Ray, else `cluster_address` or RAY_ADDRESS, else starts a local Ray. Ctrl-C and SIGTERM end the
    block, the application and every process that it started. Raises ConfigError, ModelError, ClusterError or
    ServingError; if an engine fails to start, the error has its reason.
    """
    has_own_ray = is_local(config.cluster_address)
    if has_own_ray:
        check_port(config.host, config.port)
    planned = plan_server(config) if has_own_ray else None  # reports errors before Ray starts, which takes seconds
    startup = ExitStack()
    begin = startup.enter_context(show_phases("starting Ray"))
    with (
        startup,  # ends the progress if Ray does not start
        clean_up_processes(has_own_ray=has_own_ray) as descendants,
        connect_to_ray(config.cluster_address, num_cpus=os.cpu_count() or 1),
    ):
        begin("starting Ray Serve")
        hide_serve_log()
        plan = planned or plan_server(config)
        if find_application() is not None:
            remedy = "Delete it first: raylm deploy --delete"
            raise ServingError("cluster", f"already runs an application {APP_NAME!r}.", remedy)
        with run_proxy(config) as proxy, _deleted_at_the_end(descendants), startup:
            descendants.folder = proxy.scratch
            begin(describe_loading(plan))
            run_application(build_application(plan), plan, proxy.url)
            begin(f"{join_names(plan.names)}: ready at {proxy.url}/v1")
            startup.close()
            first = plan.models[0]
            adapter = first.adapter_names[0] if first.args.adapter else None
            name = adapter or first.names[0]
            with _recorded(plan):
                example = make_curl_command(first.args, config.api_key_file, proxy.url, name)
                models = tuple(plan.names)
                yield Endpoint(proxy.url, first.names[0], proxy.kind, adapter, models, example)


@contextmanager
def _recorded(plan: ServePlan) -> Iterator[None]:
    """Records the plan on the cluster during the block.

    `raylm deploy` can then replace the server, restore it if the new version fails, and roll back to it.
    """
    revisions.store([])  # removes the revisions of an earlier application
    revisions.append(plan)
    try:
        yield
    finally:
        revisions.store([])


@contextmanager
def _deleted_at_the_end(descendants: ChildProcesses) -> Iterator[None]:
    """Deletes the application at the end of the block. Records its processes first."""
    from ray import serve

    try:
        yield
    finally:
        descendants.note()
        logger.info("stopping the server")
        serve.delete(APP_NAME)
        descendants.note()  # each change starts a new HAProxy process

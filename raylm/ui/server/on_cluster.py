"""`raylm ui` on a cluster: a Ray Serve application next to the others, for as long as the command runs.

Its one replica reserves no CPU. It runs on the node of the command, so paths and loopback URLs in the configuration
mean the same in both. The command holds the lock of the application until it ends. So an application without a lock is
left from a command that was killed, and can be replaced.
"""

import logging
import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING

from raylm.config.serving import DEFAULT_SERVE_PORT
from raylm.config.ui import UiConfig
from raylm.errors import ServingError
from raylm.runs.progress import show_phases
from raylm.serving.application import make_runtime_env
from raylm.serving.locks import hold_application_lock, hold_serve_lock
from raylm.serving.middleware.api_keys import ApiKey
from raylm.serving.middleware.asgi import App
from raylm.serving.proxy import HttpProxy, run_proxy
from raylm.serving.running_plan import UI_DEPLOYMENT, is_ui_application, list_raylm_applications
from raylm.serving.sharing import check_route_prefix, describe_application, warn_about_unused_address
from raylm.serving.status import (
    OWN_APPLICATION_REMEDY,
    find_application,
    hide_serve_log,
    submit_application,
    wait_until_responding,
)
from raylm.ui.app import create_app
from raylm.ui.server.guard import CHALLENGE, AccessGuard
from raylm.utils.cluster import CONNECTING_TO_RAY, connect_to_ray
from raylm.utils.ray_internals import list_route_prefixes
from raylm.utils.urls import ALL_INTERFACES

if TYPE_CHECKING:
    from ray.serve import Application

logger = logging.getLogger(__name__)

_PROBE_TIMEOUT_S = 2.0


@contextmanager
def run_on_cluster(config: UiConfig, key: ApiKey) -> Iterator[tuple[str, Callable[[], bool]]]:
    """Yields the URL of the page, and a function that returns whether it still runs. Starts Serve if it does not run.

    Raises ClusterError or ServingError. Other applications and Ray jobs keep running after the block.
    """
    with ExitStack() as cleanup:
        with show_phases(CONNECTING_TO_RAY) as begin_phase:
            cleanup.enter_context(connect_to_ray(config.cluster_address, num_cpus=0))
            begin_phase("starting Ray Serve")
            hide_serve_log()
            cleanup.enter_context(_reserve_name(config.app_name))
            check_route_prefix(config.route_prefix, list_route_prefixes(), list_raylm_applications())
            with hold_serve_lock():
                proxy = cleanup.enter_context(run_proxy(_use_serve_port(config)))
                warn_about_unused_address(config, proxy)
                cleanup.callback(_delete_application, config.app_name)
                submit_application(_build_application(config, key, proxy), config)
            begin_phase("starting the page")
            url = proxy.make_url(config.route_prefix)
            wait_until_responding(config, "raylm ui", lambda: _responds(url))
        yield url, lambda: is_ui_application(config.app_name)


class UiReplica:
    """The Serve replica of the page.

    folder_inode: of `config.folder` in the command. It differs if Ray's workers have another file system.
    """

    def __init__(self, config: UiConfig, key: ApiKey, folder_inode: int) -> None:
        if not os.access(config.folder, os.R_OK | os.X_OK) or os.stat(config.folder).st_ino != folder_inode:
            raise ServingError(config.folder, "is not visible to Ray's workers.", "Use a folder on shared storage.")
        self._app = AccessGuard(create_app(config), config, key)

    async def __serve_build_asgi_app__(self) -> App:
        """Returns the application behind its access control."""
        return self._app


@contextmanager
def _reserve_name(app_name: str) -> Iterator[None]:
    """Holds the lock of the application, and deletes the page of a killed command. Raises ServingError if another
    program uses the name."""
    with ExitStack() as lock:
        try:
            lock.enter_context(hold_application_lock(app_name))
        except ServingError:
            problem = f"is in use by another raylm command for the application {app_name!r}."
            raise ServingError("cluster", problem, OWN_APPLICATION_REMEDY) from None
        if is_ui_application(app_name):
            logger.info("replacing the %s, whose command has ended", describe_application(app_name))
            _delete_application(app_name)
        elif find_application(app_name) is not None:
            raise ServingError("cluster", f"already runs an {describe_application(app_name)}.", OWN_APPLICATION_REMEDY)
        yield


def _use_serve_port(config: UiConfig) -> UiConfig:
    """Serve has one port for all applications. If the page starts Serve, later servers must get their default port."""
    return config if "port" in config.model_fields_set else config.model_copy(update={"port": DEFAULT_SERVE_PORT})


def _build_application(config: UiConfig, key: ApiKey, proxy: HttpProxy) -> "Application":
    import ray
    from ray import serve

    context = ray.get_runtime_context()
    allowed_hosts = config.allowed_hosts
    if proxy.host not in ALL_INTERFACES:  # the URL of the page has this host
        allowed_hosts += (proxy.host.lower(),)
    deployment = serve.deployment(
        serve.ingress()(UiReplica),
        name=UI_DEPLOYMENT,
        ray_actor_options={
            "num_cpus": 0,
            "label_selector": {"ray.io/node-id": context.get_node_id()},
            "runtime_env": make_runtime_env({}),
        },
        max_ongoing_requests=1000,  # with Serve's default of 5, a few streams would block the page
        max_constructor_retry_count=1,
        graceful_shutdown_wait_loop_s=0.5,
        graceful_shutdown_timeout_s=2,
        logging_config={"enable_access_log": False},
    )
    # The replica has another working directory.
    models = tuple(os.path.abspath(model) if os.path.exists(model) else model for model in config.models)
    update = {"cluster_address": context.gcs_address, "allowed_hosts": allowed_hosts, "models": models}
    resolved = config.model_copy(update=update)
    return deployment.bind(config=resolved, key=key, folder_inode=os.stat(config.folder).st_ino)


def _responds(url: str) -> bool:
    """Returns whether the page responds. Until the proxy knows its prefix, an application at `/` gets the request, so
    it contains no token. For the same reason, any certificate can be accepted."""
    import httpx

    try:
        response = httpx.get(f"{url}/openapi.json", verify=False, trust_env=False, timeout=_PROBE_TIMEOUT_S)
    except httpx.HTTPError:
        return False
    return response.headers.get("www-authenticate") == CHALLENGE


def _delete_application(app_name: str) -> None:
    from ray import serve

    if find_application(app_name) is not None:
        serve.delete(app_name)

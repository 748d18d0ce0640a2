"""Checks that an application can share a Serve instance with the others on it.

Each application has its own name and route prefix, and the longest matching prefix gets the request. The host, port and
proxy are shared, and are set by whichever program started Serve.
"""

import logging
from collections.abc import Collection, Mapping

from raylm.cluster.ray_internals import list_route_prefixes
from raylm.config.serving import ServeConfig
from raylm.errors import ServingError, join_names
from raylm.serving.plan import ServePlan, check_open_access
from raylm.serving.proxy import HttpProxy, find_proxy
from raylm.serving.running_plan import find_target_plan, is_raylm_application, list_raylm_applications
from raylm.serving.status import OWN_APPLICATION_REMEDY

logger = logging.getLogger(__name__)

SERVER_ROUTES = frozenset(
    {
        *("v1", "v2", "health", "ping", "load", "version", "metrics", "docs", "redoc", "openapi.json"),
        *("tokenize", "detokenize", "tokenizer_info", "inference", "generative_scoring", "cohere"),
        *("pooling", "classify", "score", "rerank", "kv_event_sources", "fault_tolerance", "static"),
    }
)
"""The first path segment of each server route."""


def describe_application(app_name: str) -> str:
    """Describes a running application for messages: its name, route prefix and models."""
    description = f"application {app_name!r}"
    if route_prefix := list_route_prefixes().get(app_name):
        description += f" at {route_prefix}"
    if plan := find_target_plan(app_name):
        return f"{description} (serves {join_names(plan.names)})"
    if is_raylm_application(app_name):
        return description
    return f"{description} (not created by raylm)"


def check_other_applications(plan: ServePlan) -> None:
    """Raises ServingError if the plan would take requests from another application or lose requests to one, or if
    Serve's address needs an API key. Warns if Serve's address differs from the plan's."""
    config = plan.config
    route_prefixes = list_route_prefixes()
    if config.app_name not in route_prefixes:  # an upgrade keeps its prefix, whatever has been deployed since
        _check_route_prefix(config.route_prefix, route_prefixes, list_raylm_applications())
    proxy = find_proxy()
    if proxy is None:
        return
    _warn_about_unused_address(config, proxy)
    check_open_access(plan, proxy.host)


def hides_routes(inner_prefix: str, server_prefix: str) -> bool:
    """Returns whether an application at `inner_prefix` would shadow a raylm server's routes at `server_prefix`."""
    parent = server_prefix.removesuffix("/") + "/"
    return inner_prefix.startswith(parent) and inner_prefix.removeprefix(parent).partition("/")[0] in SERVER_ROUTES


def _warn_about_unused_address(config: ServeConfig, proxy: HttpProxy) -> None:
    """Warns if Serve is already running on a different host or port than the user set, or may route differently."""
    for key, value in (("host", proxy.host), ("port", proxy.port)):
        if key in config.model_fields_set and getattr(config, key) != value:
            logger.warning("%s is ignored: Serve is already running with %s=%s for all applications", key, key, value)
    if "chat_affinity" in config.model_fields_set:
        logger.warning("chat_affinity only takes effect when Serve starts. To change it, delete all applications first")


def _check_route_prefix(prefix: str, route_prefixes: Mapping[str, str | None], raylm_names: Collection[str]) -> None:
    """Raises ServingError if an application at `prefix` would take requests from another one, or lose requests to it.

    Args:
        route_prefixes: The other applications' prefixes, by name. An application may have none.
        raylm_names: The names of the applications that raylm created.
    """
    for name, other_prefix in route_prefixes.items():
        if other_prefix is None:
            continue
        if prefix == other_prefix:
            problem = "is in use by"
        elif name in raylm_names and hides_routes(prefix, other_prefix):
            problem = "would take requests from"
        elif hides_routes(other_prefix, prefix):
            problem = "would lose requests to"
        else:
            continue
        remedy = "Set a different route_prefix, such as /NAME."
        if name in raylm_names and prefix == other_prefix:
            remedy = f"{OWN_APPLICATION_REMEDY} If it is yours, raylm deploy upgrades it with app_name={name}."
        raise ServingError(f"route_prefix {prefix}", f"{problem} the {describe_application(name)}.", remedy)

"""Checks the `Host` and `Origin` headers so that other websites in the user's browser can't reach the server.

Other pages, even on another port of this machine, send their own `Origin`, so it must match `Host` including the port.
"""

from starlette.datastructures import Headers

from raylm.config.ui import UiConfig
from raylm.serving.middleware.hosts import describe_host_problem
from raylm.storage.urls import ALL_INTERFACES


def describe_address_problem(headers: Headers, config: UiConfig) -> str | None:
    """Returns why a request is refused, and which setting would allow it. None if it is allowed."""
    allowed_hosts = (config.host.lower(), *config.allowed_hosts)
    if problem := describe_host_problem(headers, allowed_hosts, any_interface=config.host in ALL_INTERFACES):
        return problem
    host = headers["host"].lower()
    # Both schemes, because a reverse proxy may add TLS. Clients other than browsers send no origin.
    allowed_origins = (f"http://{host}", f"https://{host}", *config.allowed_origins)
    for origin in headers.getlist("origin"):
        if origin.lower() not in allowed_origins:
            return (
                f"The origin {origin} is not allowed. If it's your reverse proxy's address, add it to allowed_origins."
            )
    return None

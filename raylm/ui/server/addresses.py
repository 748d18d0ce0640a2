"""The checks of the headers `Host` and `Origin`, which keep other websites in the user's browser away from the server.

A website can point its own name at this machine (DNS rebinding), so `Host` must be a name that the operator has chosen.
Its port is not checked, because an SSH tunnel changes it. Other pages, also those on another port of this machine,
send their own `Origin`, so it must match `Host` including the port.
"""

import ipaddress
import socket

from starlette.datastructures import Headers

from raylm.config.ui import AUTHORITY, UiConfig
from raylm.utils.urls import ALL_INTERFACES, LOOPBACK


def describe_address_problem(headers: Headers, config: UiConfig) -> str | None:
    """Returns why a request is refused, and which setting would allow it. None if it is allowed."""
    host = ", ".join(headers.getlist("host")).lower()
    authority = AUTHORITY.fullmatch(host)
    if authority is None:
        return "The request needs one valid Host header."
    name = authority["name"].strip("[]")
    if not _is_allowed_host(name, config):
        return f"The host {name} is not allowed. If it is a name of this server, start it with allowed_hosts={name}"
    # Both schemes, because a reverse proxy may add TLS. Clients other than browsers send no origin.
    allowed_origins = (f"http://{host}", f"https://{host}", *config.allowed_origins)
    for origin in headers.getlist("origin"):
        if origin.lower() not in allowed_origins:
            return (
                f"The origin {origin} is not allowed. If a reverse proxy has this address, add it to allowed_origins."
            )
    return None


def _is_allowed_host(name: str, config: UiConfig) -> bool:
    if name in (*LOOPBACK, config.host.lower(), *config.allowed_hosts):
        return True
    # DNS rebinding needs a name, so an IP address is safe.
    return config.host in ALL_INTERFACES and (_is_ip_address(name) or name == socket.gethostname().lower())


def _is_ip_address(name: str) -> bool:
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return False
    return True

"""Checks the `Host` header for `raylm ui` and for servers without an API key.

A website can point its own name at this machine (DNS rebinding) and then read responses in the user's browser, so
`Host` must be a name that the operator has chosen. The port isn't checked, because an SSH tunnel changes it.
Starlette's TrustedHostMiddleware can't allow every IP address or say which setting to change.
"""

import ipaddress
import socket
from collections.abc import Collection

from starlette.datastructures import Headers

from raylm.config.serving import AUTHORITY
from raylm.serving.middleware.asgi import Scope
from raylm.storage.urls import LOOPBACK


def describe_host_problem(headers: Headers, allowed_hosts: Collection[str], *, any_interface: bool) -> str | None:
    """Returns why a request's `Host` is refused, or None if it's allowed. Loopback is always allowed.

    Args:
        any_interface: Also allow this machine's name, and every IP address, since DNS rebinding needs a name.
    """
    authority = AUTHORITY.fullmatch(", ".join(headers.getlist("host")).lower())
    if authority is None:
        return "The request needs one valid Host header."
    name = authority["name"].strip("[]")
    if name in (*LOOPBACK, *allowed_hosts):
        return None
    if any_interface and (_parse_address(name) is not None or name == socket.gethostname().lower()):
        return None
    return f"The host {name} is not allowed. If it belongs to this server, restart with allowed_hosts={name}"


def arrived_on_loopback(scope: Scope) -> bool:
    """Returns whether the client connected to a loopback address.

    The `host` setting isn't reliable here: `serve run` doesn't have it, and an already running Serve ignores it.
    """
    server = scope.get("server")
    address = _parse_address(server[0]) if server else None
    return address is not None and address.is_loopback


def _parse_address(name: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        return ipaddress.ip_address(name)
    except ValueError:
        return None

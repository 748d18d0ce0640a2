"""Decides which Ray cluster a command uses, and checks that this machine can reach it.

Clusters are tried in the same order as in Ray, so that `ray.data` and raylm agree. Unlike Ray, raylm trusts the address
that `ray start` recorded only while this user has a node running in that cluster. That rules out stale records and
other users' clusters without any network traffic.
"""

import os
import socket

from raylm.cluster.ray_internals import fetch_session_name, list_raylets, read_started_cluster_address
from raylm.errors import ClusterError, ClusterTokenError

LOCAL = "local"
"""The address that ignores running clusters."""
ADDRESS_VARIABLE = "RAY_ADDRESS"
LOCAL_REMEDY = "To run without the cluster, set RAY_ADDRESS=local and give no other address."
_TOKEN_ERRORS = ("AuthenticationError", "Unauthenticated", "InvalidAuthToken", "Unauthorized", "Forbidden")
"""Substrings of the errors that Ray raises when a cluster rejects the token, over Ray's protocol or HTTP."""
JOB_REMEDY = "Submit the command as a job: ray job submit --address http://HOST:8265 --working-dir . -- raylm ..."


def find_cluster(address: str | None) -> str | None:
    """Returns the address of the cluster to use, or None if there's none or the address is `local`.

    Tries `address`, then RAY_ADDRESS (set in every Ray job), then the cluster that this user started or joined with
    `ray start`. `auto` requires a cluster, and also finds clusters started with a custom `--temp-dir`. Never chooses
    a Ray instance that another program started for itself.

    Raises:
        ClusterError: The address is `auto`, and no cluster is running.
    """
    variable = os.environ.get(ADDRESS_VARIABLE)
    if not address or (address == "auto" and variable != LOCAL):
        address = variable or address
    if address == LOCAL:
        return None
    if address and address != "auto":
        return address
    raylets = [raylet for raylet in list_raylets() if raylet.is_own]
    for raylet in raylets:
        if raylet.address == read_started_cluster_address():
            return raylet.address
    if not address:
        return None
    for raylet in raylets:
        if raylet.address == read_started_cluster_address(raylet.temp_dir):
            return raylet.address
    raise make_no_cluster_error("address auto")


def reach_cluster(address: str) -> str:
    """Returns the `HOST:PORT` to connect to.

    Raises:
        ClusterError: The cluster doesn't respond, or this machine isn't one of its nodes. Ray itself would need a
            minute to notice.
    """
    import psutil

    address = _resolve_dashboard_url(address)
    if address.startswith("ray://"):
        raise ClusterError(f"Ray cluster {address}", "raylm does not support Ray Client.", JOB_REMEDY)
    host, _, port = address.rpartition(":")
    if not port.isdigit():
        raise ClusterError(f"Ray cluster {address}", "is not a valid address.", "Use HOST:PORT, auto or local.")
    try:
        socket.create_connection((host.strip("[]"), int(port)), timeout=10).close()
    except OSError as error:
        raise make_connection_error(address, error) from None
    if not any(process.info["name"] == "raylet" for process in psutil.process_iter(["name"])):
        raise ClusterError(f"Ray cluster {address}", "this machine is not one of its nodes.", JOB_REMEDY)
    return address


def make_no_cluster_error(where: str) -> ClusterError:
    """Returns the error for a command that needs a running cluster."""
    remedy = "Start one: ray get-auth-token --generate && ray start --head, or set RAY_ADDRESS=HOST:PORT."
    return ClusterError(where, "found no running Ray cluster.", remedy)


def make_connection_error(address: str, error: BaseException) -> ClusterError:
    """Returns the error for a failed connection. A rejected token shows up only in the chain of causes."""
    cause: BaseException | None = error
    while cause is not None:
        if any(sign in f"{type(cause).__name__}: {cause}" for sign in _TOKEN_ERRORS):
            return ClusterTokenError(
                f"Ray cluster {address}",
                "token authentication failed.",
                "Set RAY_AUTH_MODE=token, and store the cluster's token in RAY_AUTH_TOKEN or ~/.ray/auth_token. "
                f"If the cluster has no token, set RAY_AUTH_MODE=disabled. {LOCAL_REMEDY}",
            )
        cause = cause.__cause__ or cause.__context__
    problem = " ".join(str(error).split()[:30]).rstrip(".")
    remedy = "Install matching versions here." if "Version mismatch" in problem else "Start it."
    return ClusterError(f"Ray cluster {address}", f"does not respond: {problem}.", f"{remedy} {LOCAL_REMEDY}")


def _resolve_dashboard_url(address: str) -> str:
    """Converts a dashboard URL to its cluster's `HOST:PORT`. Returns other addresses unchanged.

    Raises:
        ClusterError: This machine isn't a node of that cluster. Even a localhost URL can lead to a remote cluster,
            through a forwarded port.
    """
    if not address.startswith(("http://", "https://")):
        return address
    clusters = {raylet.session_name: raylet.address for raylet in list_raylets()}
    try:
        session_name = fetch_session_name(address) if clusters else ""
    except (OSError, ValueError, KeyError) as error:
        raise make_connection_error(address, error) from None
    if session_name not in clusters:
        problem = "is a dashboard address, and this machine is not a node of its cluster."
        remedy = f"{JOB_REMEDY} {LOCAL_REMEDY}"
        raise ClusterError(f"Ray cluster {address}", problem, remedy)
    return clusters[session_name]

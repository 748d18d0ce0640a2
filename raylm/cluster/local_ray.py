"""Starts a Ray instance on this machine. connection.py decides when one is needed, and stops it."""

import importlib.metadata
import logging
import os
import secrets
import shlex
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from types import ModuleType

from raylm.cluster.gpus import hide_busy_gpus
from raylm.cluster.ray_internals import (
    ignore_uv_run,
    keep_sigterm_handler,
    size_object_store,
    skip_cloud_detection,
    skip_log_monitor,
    stop_failed_node,
)
from raylm.errors import ClusterError, first_line
from raylm.utils.cores import read_free_host_bytes
from raylm.utils.environment import set_variables
from raylm.utils.log_level import choose_log_level
from raylm.utils.sockets import create_short_link, shorten_for_socket

logger = logging.getLogger(__name__)

_LONGEST_SOCKET = "ray/session_2026-12-24_18-00-00_000000_4194304/sockets/plasma_store"
"""The longest socket path that Ray creates without a dashboard, relative to RAY_TMPDIR. The last number is a PID."""
QUIET_ENVIRONMENT = {
    # Statistics about tasks, event loops and processes, which only a dashboard would show.
    "RAY_task_events_report_interval_ms": "0",
    "RAY_event_stats": "0",
    "REPORTER_UPDATE_INTERVAL_MS": "60000",
    # The default is 0.1. Starting or stopping a replica takes several rounds, so a longer wait would be noticeable.
    "RAY_SERVE_CONTROL_LOOP_INTERVAL_S": "0.5",
    "RAY_SERVE_METRICS_EXPORT_INTERVAL_MS": "2000",  # Ray only collects them every 10 s
}
"""Cuts the housekeeping that would take CPU time from a server or a run. Metrics collection stays on."""


def start_local_ray(ray: ModuleType, num_cpus: int) -> None:
    """Starts Ray locally. Tries twice, because a busy machine can exceed Ray's 30-second startup timeout.

    Raises:
        ClusterError: Both attempts fail.
    """
    user_folder = os.environ.get("RAY_TMPDIR") or os.environ.get("TMPDIR") or "/tmp"  # Ray's own order
    temp_dir = shorten_for_socket(user_folder, _LONGEST_SOCKET)
    python = make_shell_safe_python()
    variables = {"RAY_TMPDIR": temp_dir}
    num_gpus = count_usable_gpus()
    if num_gpus and (hiding := hide_busy_gpus()):
        variables |= hiding
        num_gpus = len(hiding["CUDA_VISIBLE_DEVICES"].split(","))
    for attempt in (1, 2):
        try:
            with (
                keep_sigterm_handler(),
                ignore_uv_run(),
                skip_cloud_detection(),
                skip_log_monitor(),
                _keep_token_private(),
                _set_executable(python),
                set_variables(variables),
            ):
                ray.init(
                    address="local",
                    num_cpus=num_cpus,
                    num_gpus=num_gpus,
                    object_store_memory=size_object_store(read_free_host_bytes()),
                    include_dashboard=False,
                    log_to_driver=False,
                    logging_level=choose_log_level(logging.WARNING),
                )
            return
        except Exception as error:  # Ray raises a bare Exception here
            stop_failed_node(error)
            ray.shutdown()
            if attempt == 2:
                problem = f"failed to start: {first_line(error)}"
                raise ClusterError("local Ray", problem, "Free up memory, disk or CPU.") from error
            logger.warning("The local Ray instance did not start in time, retrying: %s", error)


def count_usable_gpus() -> int:
    """Returns the number of local GPUs that PyTorch can use. Unlike Ray's count, it excludes outdated GPUs and drivers.

    Skips importing a CPU-only PyTorch, which would take seconds and hold 200 MiB for as long as a server runs.
    """
    if importlib.metadata.version("torch").endswith("+cpu"):
        return 0
    import torch

    from raylm.utils.device import has_usable_gpu

    return torch.cuda.device_count() if has_usable_gpu() else 0


def make_shell_safe_python() -> str:
    """Returns a path to this Python that needs no quoting, through a link to its environment if necessary.

    As of 2.61, Ray passes the path to bash unquoted, so no worker starts if it contains a space. Setting
    `py_executable` wouldn't fix Ray's own actors, or the library paths that vLLM puts in LD_PRELOAD.
    """
    if shlex.quote(sys.executable) == sys.executable:
        return sys.executable
    python = Path(sys.executable)
    environment = python.parent.parent
    return str(create_short_link(str(environment)) / python.relative_to(environment))


@contextmanager
def _set_executable(python: str) -> Iterator[None]:
    previous = sys.executable
    sys.executable = python
    try:
        yield
    finally:
        sys.executable = previous


@contextmanager
def _keep_token_private() -> Iterator[None]:
    """Keeps other users from reading the token that `ray.init` creates. Before Ray 2.60.1, it's world-readable."""
    folder = Path(os.path.expanduser("~/.ray"))
    try:
        folder.mkdir(exist_ok=True)
        folder.chmod(0o700)
    except OSError:  # a read-only home, where Ray can't create a token either
        if "RAY_AUTH_TOKEN_PATH" not in os.environ and not os.access(folder / "auth_token", os.R_OK):
            os.environ.setdefault("RAY_AUTH_TOKEN", secrets.token_hex(32))  # it stays set, because Ray caches it
    yield
    with suppress(OSError):
        (folder / "auth_token").chmod(0o600)

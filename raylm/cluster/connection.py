"""Connects to a Ray cluster, or starts Ray locally for the duration of a call."""

import logging
import os
import signal
import socket
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from contextvars import ContextVar
from functools import cache
from types import ModuleType, TracebackType
from typing import NoReturn

from raylm.cluster.discovery import (
    ADDRESS_VARIABLE,
    JOB_REMEDY,
    LOCAL,
    find_cluster,
    make_connection_error,
    reach_cluster,
)
from raylm.cluster.local_ray import QUIET_ENVIRONMENT, start_local_ray
from raylm.cluster.ray_internals import has_started_ray, keep_sigterm_handler, require_token
from raylm.errors import ClusterError
from raylm.utils.cores import count_cores
from raylm.utils.environment import set_default_variables, set_variables
from raylm.utils.log_level import LEVEL_VARIABLE, choose_log_level, is_verbose

logger = logging.getLogger(__name__)

HEAD = "node:__internal_head__"
"""The resource that marks a Ray cluster's head node. Its amount is 1."""
_OWN_RAY = "RAYLM_OWN_RAY"
_USAGE = "RAY_USAGE_STATS_ENABLED"
LOCAL_ENVIRONMENT = {
    _OWN_RAY: "1",
    "RAY_worker_niceness": "0",  # default: 15, so other processes would slow down workers
    "RAY_enable_worker_prestart": "0",  # an idle worker per core would exceed `ulimit -u` on a large server
    "RAY_prestart_worker_first_driver": "0",
    "RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO": "0",
    "RAY_TRAIN_V2_ENABLED": "1",
    "RAY_TRAIN_ENABLE_PREEMPTION_WATCHER": "0",  # would start a process per run to watch for preemption
    _USAGE: "0",
    **QUIET_ENVIRONMENT,
}
WORKER_ENVIRONMENT = {
    "OMP_WAIT_POLICY": "PASSIVE",  # spinning threads make a shared machine many times slower
    "GOMP_SPINCOUNT": "10000",  # but they first spin for about 0.3 ms, which bridges the gap to the next operator
    "HF_HUB_DISABLE_PROGRESS_BARS": "1",  # applies to Transformers too
}
"""Environment variables for training processes. They must be set before PyTorch is imported."""
_FALSE_ALARMS = (
    "PYTHON worker processes have been started on node",  # several runs on a machine with few cores
    "Task ServeController.graceful_shutdown failed",  # every `serve.shutdown()`
)
"""Harmless messages that Ray would print on stdout. The filter is set now because Ray reads it at import time."""
# Needed with Ray 2.61. Drop a message once Ray no longer prints it in normal use.
os.environ.setdefault("RAY_DEDUP_LOGS_SKIP_REGEX", "|".join(_FALSE_ALARMS))

_GRACE_S = 10
"""Seconds this process gets to exit on its own after its local Ray dies. serving/processes.py gives servers less."""


@contextmanager
def connect_to_ray(address: str | None, *, num_cpus: int | None = None) -> Iterator[ModuleType]:
    """Yields the connected `ray` module.

    Reuses an open connection, or connects to the cluster that `find_cluster` chooses. Otherwise, starts Ray
    locally with `num_cpus` logical CPUs (default: one per core) and stops it when the last block using it exits.

    Raises:
        ClusterError: The cluster doesn't respond.
    """
    import ray

    if not is_connected():
        num_cpus = count_cores() if num_cpus is None else num_cpus
        _CONNECTIONS.append(_Connection(_connect(ray, address, num_cpus)))
    elif address and address not in ("auto", LOCAL) and has_started_ray():
        logger.warning(
            "This process already started its own Ray instance, so the cluster at %s is not used. Call "
            "raylm.connect(address) or ray.init(address) before you create a Dataset.",
            address,
        )
    elif address == LOCAL and is_on_cluster():
        logger.warning(
            "This process is already connected to a cluster, so the address local is ignored. Call "
            'raylm.connect("local") before you create a Dataset.'
        )
    with _CONNECTIONS[-1] if _CONNECTIONS else nullcontext():  # empty if the user called ray.init
        yield ray


@contextmanager
def connect_when_needed(address: str | None, *, num_cpus: int | None = None) -> Iterator[None]:
    """Like `connect_to_ray`, but connects only when this thread first calls `require_ray`."""
    with ExitStack() as stack:
        connect = cache(lambda: stack.enter_context(connect_to_ray(address, num_cpus=num_cpus)))
        stack.callback(_CONNECT.reset, _CONNECT.set(connect))
        yield


def require_ray() -> None:
    """Opens the connection that `connect_when_needed` deferred, if any.

    Raises:
        ClusterError: The cluster is unreachable, or a local Ray instance fails to start.
    """
    _CONNECT.get()()


_CONNECT: ContextVar[Callable[[], object]] = ContextVar("connect", default=lambda: None)


class _Connection:
    """A connection shared by several `with` blocks, possibly in different threads. The last block to exit closes it."""

    def __init__(self, context: AbstractContextManager[None]) -> None:
        self._context = context
        self._num_users = 0
        context.__enter__()

    def __enter__(self) -> None:
        self._num_users += 1

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._num_users -= 1
        if not self._num_users:
            _CONNECTIONS.remove(self)
            self._context.__exit__(kind, error, trace)


_CONNECTIONS: list[_Connection] = []
"""This process's open connections. There's more than one only if `ray.shutdown()` was called inside a block."""


@contextmanager
def _connect(ray: ModuleType, address: str | None, num_cpus: int) -> Iterator[None]:
    quiet_ray()
    remote = find_cluster(address)
    with nullcontext() if remote else require_token(), _hold_connection(ray, address, remote, num_cpus):
        yield


@contextmanager
def _hold_connection(ray: ModuleType, address: str | None, remote: str | None, num_cpus: int) -> Iterator[None]:
    """Connects to the cluster at `remote`, which `address` stands for, or else starts a local Ray."""
    if remote:
        remote = reach_cluster(remote)
        runtime_env = {"env_vars": {LEVEL_VARIABLE: "debug"}} if is_verbose() else None
        level = choose_log_level(logging.WARNING)
        try:
            # Without the override, Ray refuses a variable that `ray job submit` has set too.
            with keep_sigterm_handler(), set_variables({"RAY_OVERRIDE_JOB_RUNTIME_ENV": "1"}):
                ray.init(address=remote, runtime_env=runtime_env, log_to_driver=False, logging_level=level)
        except (ConnectionError, RuntimeError, ValueError, ray.exceptions.AuthenticationError) as error:
            raise make_connection_error(remote, error) from None
        origin = "" if address or os.environ.get(ADDRESS_VARIABLE) else " (from ray start; RAY_ADDRESS=local opts out)"
        logger.info("connected to the Ray cluster at %s%s", remote, origin)
        if origin and "CUDA_VISIBLE_DEVICES" in os.environ:
            logger.warning(
                "The cluster's workers ignore this shell's CUDA_VISIBLE_DEVICES, and may use any GPU that ray start "
                "could see. To run without the cluster, set RAY_ADDRESS=local."
            )
    else:
        logger.info("starting a local Ray instance")
        with set_default_variables(LOCAL_ENVIRONMENT):
            start_local_ray(ray, num_cpus)
    # Ray Data also reads _USAGE in this process, and would start an actor that collects usage statistics.
    variables = {_OWN_RAY: "0"} if remote else {_OWN_RAY: "1", _USAGE: "0"}  # a parent process may have a local Ray
    is_over = threading.Event()
    gcs_address = ray.get_runtime_context().gcs_address
    if not remote:
        threading.Thread(target=_exit_after_ray, args=(ray, gcs_address, is_over), daemon=True).start()
    try:
        with set_default_variables(variables):
            yield
    except ray.exceptions.RayError:
        if not remote and has_died(gcs_address):
            _terminate()
        raise
    finally:
        is_over.set()
        ray.shutdown()


def _exit_after_ray(ray: ModuleType, gcs_address: str, is_over: threading.Event) -> None:
    """Ends this process a few seconds after its local Ray has died. Otherwise, each call to Ray would wait for a minute
    and then abort. Ray dies if systemd sends SIGTERM to all processes of a unit."""
    gone_s = 0
    while gone_s < _GRACE_S:
        if is_over.wait(1) or not ray.is_initialized():  # the caller may call ray.shutdown() within the block
            return
        gone_s += has_died(gcs_address)
    _terminate()


def _terminate() -> NoReturn:
    sys.stderr.write("terminated: the local Ray instance exited. Checkpoints and finished parts are kept.\n")
    os._exit(128 + signal.SIGTERM)


def has_died(gcs_address: str) -> bool:
    """Returns whether Ray's GCS has closed its port. After SIGTERM, that happens before its process exits."""
    host, _, port = gcs_address.rpartition(":")
    try:
        socket.create_connection((host.strip("[]"), int(port)), timeout=5).close()
    except OSError as error:
        return isinstance(error, ConnectionRefusedError)  # a busy machine causes other errors
    return False


def check_address(address: str | None) -> None:
    """Raises ClusterError if `connect_to_ray` would fail to reach its cluster."""
    if not is_connected() and (cluster := find_cluster(address)):
        reach_cluster(cluster)


def is_connected() -> bool:
    """Returns whether this process is connected to Ray, without importing it. Raises ClusterError for Ray Client."""
    refuse_ray_client()
    ray = sys.modules.get("ray")
    return bool(ray and ray.is_initialized())


def refuse_ray_client() -> None:
    """Raises ClusterError if this process has called `ray.init("ray://…")`."""
    ray = sys.modules.get("ray")
    if ray and ray.util.client.ray.is_connected():
        remedy = f"{JOB_REMEDY} To run on this machine instead, call ray.shutdown() first."
        raise ClusterError('ray.init("ray://…")', "raylm does not support Ray Client.", remedy)


def would_start_ray(address: str | None) -> bool:
    """Returns whether `connect_to_ray` would start a local Ray."""
    return not (is_connected() or find_cluster(address))


def uses_cluster(address: str | None) -> bool:
    """Returns whether `connect_to_ray` would use a cluster that outlives this process."""
    return is_on_cluster() if is_connected() else find_cluster(address) is not None


def describe_connecting(address: str | None) -> str:
    """Returns the progress text shown while `connect_to_ray` runs."""
    return "starting Ray" if would_start_ray(address) else "connecting to Ray"


def uses_local_ray() -> bool:
    """Returns whether this process uses a local Ray instance (without a dashboard) started by `connect_to_ray`."""
    return os.environ.get(_OWN_RAY) == "1"


def is_on_cluster() -> bool:
    """Returns whether this process is connected to a cluster that it didn't start itself."""
    return is_connected() and not uses_local_ray() and not has_started_ray()


def quiet_ray() -> None:
    """Silences Ray's routine logging, such as the line for each dataset execution, except with --verbose."""
    import ray.data  # noqa: F401  (the import sets its log level)

    for name in ("ray.data", "ray.train", "ray.tune"):
        logging.getLogger(name).setLevel(choose_log_level(logging.ERROR))

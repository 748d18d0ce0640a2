"""Locks that let several programs share a cluster's Serve instance.

Each application has its own lock, because deploying takes minutes and must not block another team. The Serve lock is
held for seconds, and keeps one program from shutting Serve down while another adds the first application.

On a cluster, a lock is an actor's name. That starts a process, so a Ray that raylm started for itself, which only this
program's threads share, uses plain locks.
"""

import threading
import time
import uuid
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager

from raylm.cluster.connection import uses_local_ray
from raylm.cluster.ray_internals import has_started_ray, read_from_cluster, write_to_cluster
from raylm.errors import ServingError

_NAMESPACE = "raylm-deploy"
_POLL_S = 0.1
_APPLICATION_TIMEOUT_S = 3.0
_SERVE_TIMEOUT_S = 180.0
_REMEDY = "Wait for it to finish."
_THREAD_LOCKS: dict[str, threading.Lock] = {}


def hold_application_lock(app_name: str, *, waits: bool = False) -> AbstractContextManager[None]:
    """Locks an application for changes. Unless it `waits`, raises ServingError if another process holds the lock."""
    problem = f"another raylm command is changing the application {app_name!r}."
    return _hold_lock(f"application/{app_name}", threading.TIMEOUT_MAX if waits else _APPLICATION_TIMEOUT_S, problem)


def hold_serve_lock() -> AbstractContextManager[None]:
    """Locks Serve for startup or shutdown. Raises ServingError if waiting for another process times out."""
    return _hold_lock("serve", _SERVE_TIMEOUT_S, "another raylm command is starting or stopping Ray Serve.")


def claim_application(app_name: str) -> bytes:
    """Makes the caller the application's owner and returns its owner id.

    `raylm serve` deletes its application on exit only if it's still the owner. Comparing versions isn't enough, because
    `raylm deploy` can take an application over without changing any model.
    """
    owner = uuid.uuid4().bytes
    write_to_cluster(f"owners/{app_name}".encode(), owner)
    return owner


def read_owner(app_name: str) -> bytes | None:
    """Returns the id from the application's latest `claim_application`, or None."""
    return read_from_cluster(f"owners/{app_name}".encode())


def _hold_lock(name: str, timeout_s: float, problem: str) -> AbstractContextManager[None]:
    hold = _hold_thread_lock if uses_local_ray() and has_started_ray() else _hold_actor_lock
    return hold(name, timeout_s, problem)


@contextmanager
def _hold_thread_lock(name: str, timeout_s: float, problem: str) -> Iterator[None]:
    lock = _THREAD_LOCKS.setdefault(name, threading.Lock())
    if not lock.acquire(timeout=timeout_s):
        raise ServingError("cluster", problem, _REMEDY)
    try:
        yield
    finally:
        lock.release()


class _LockActor:
    """An actor that serves as a lock: only one process can hold its name, and it exits with that process."""


@contextmanager
def _hold_actor_lock(name: str, timeout_s: float, problem: str) -> Iterator[None]:
    import ray

    lock = None
    deadline = time.monotonic() + timeout_s
    while lock is None:
        try:
            lock = ray.remote(num_cpus=0)(_LockActor).options(name=name, namespace=_NAMESPACE).remote()
        except ValueError:  # the name is taken, possibly by a process that has only just exited
            if time.monotonic() > deadline:
                raise ServingError("cluster", problem, _REMEDY) from None
            time.sleep(_POLL_S)
    try:
        yield
    finally:
        ray.kill(lock)

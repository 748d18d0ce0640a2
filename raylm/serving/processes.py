"""Ends the processes that a server has started and left behind."""

import logging
import os
import shutil
import signal
import subprocess
import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, NoReturn

import psutil

from raylm.utils.cluster import has_died

logger = logging.getLogger(__name__)

_GRACE_S = 5.0
_LOOK_S = 0.25


class ChildProcesses:
    """Processes that this one has started, directly or indirectly, since the object was created."""

    def __init__(self) -> None:
        self.folder = ""
        """A folder that is deleted if this process has to exit immediately."""
        self._before = set(psutil.Process().children(recursive=True))
        self._parents: dict[psutil.Process, psutil.Process | None] = {}
        self._unwound = threading.Event()

    def note(self) -> None:
        """Records the running processes and their parents.

        Once a parent has ended, its children cannot be found any more.
        """
        for process in set(psutil.Process().children(recursive=True)) - self._before:
            with suppress(psutil.NoSuchProcess):
                self._parents.setdefault(process, process.parent())

    def end_orphans(self) -> None:
        """Waits a few seconds for recorded processes whose parent has ended, then kills them by their ids.

        The engine and HAProxy normally exit after their replica or proxy actor. This call is for those that do not.
        """
        self._unwound.set()
        orphans = [process for process, parent in self._parents.items() if parent is None or not _runs(parent)]
        if left := _wait(orphans):
            logger.warning("killing processes that outlived the server: %s", [process.pid for process in left])
            _send(signal.SIGKILL, left)
            _wait(left)

    def end_after_ray(self, gcs_address: str) -> None:
        """Kills all recorded processes and exits, a few seconds after Ray has ended. Returns if the block ends first.

        This handles a SIGTERM that Ray has received too, for example because systemd sends it to all processes of a
        unit. Each call to Ray would then block for a minute.
        """
        gone_s = 0.0
        while gone_s < _GRACE_S:
            if self._unwound.wait(_LOOK_S):
                return
            self.note()
            gone_s += _LOOK_S * has_died(gcs_address)
        logger.warning("Ray has ended before the server: killing the processes of both")
        for number in (signal.SIGSTOP, signal.SIGKILL):  # stop them first, so that no proxy starts another HAProxy
            self.note()
            _send(number, self._parents)
        _wait(self._parents)
        shutil.rmtree(self.folder, ignore_errors=True)
        os._exit(128 + signal.SIGTERM)  # the main thread may be blocked in a call to Ray


@contextmanager
def clean_up_processes(*, has_own_ray: bool = False) -> Iterator[ChildProcesses]:
    """Ends the processes that a Ray session in the block leaves behind. SIGTERM ends the block as ctrl-c does.

    has_own_ray: whether the block starts a local Ray.
    """
    descendants = ChildProcesses()

    def unwind(*_: Any) -> NoReturn:
        import ray

        if has_own_ray and ray.is_initialized():
            descendants.note()
            address = ray.get_runtime_context().gcs_address
            threading.Thread(target=descendants.end_after_ray, args=(address,), daemon=True).start()
        raise SystemExit(128 + signal.SIGTERM)

    is_main = threading.current_thread() is threading.main_thread()
    previous = signal.signal(signal.SIGTERM, unwind) if is_main else None
    try:
        yield descendants
    finally:
        if is_main:
            signal.signal(signal.SIGTERM, previous)
        descendants.end_orphans()


def _send(number: int, processes: Iterable[psutil.Process]) -> None:
    for process in list(processes):
        with suppress(psutil.NoSuchProcess):
            process.send_signal(number)


def _wait(processes: Iterable[psutil.Process]) -> list[psutil.Process]:
    """Returns the processes that still run after a few seconds."""
    deadline = time.monotonic() + _GRACE_S
    while (running := [process for process in processes if _runs(process)]) and time.monotonic() < deadline:
        time.sleep(0.05)
    return running


def _runs(process: psutil.Process) -> bool:
    """Returns whether the process runs. A zombie has ended; in a container, its parent may never collect it."""
    try:
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def kill_group_at_exit() -> None:
    """Kills this process's group as soon as this process ends, for whatever reason. It must lead the group.

    Without this, vLLM's engine would survive its replica, wait for requests forever and keep its memory. Ray 2.60 kills
    the group of a killed worker, but not if the raylet is killed too, as by `ray stop --force`.
    """
    if os.getpgrp() != os.getpid():
        return  # the group belongs to another process
    reader, _ = os.pipe()  # the other end is closed by the kernel when this process ends
    command = ["sh", "-c", f"read -r _; kill -9 -{os.getpid()}"]
    subprocess.Popen(command, stdin=reader, stdout=subprocess.DEVNULL, start_new_session=True)
    os.close(reader)

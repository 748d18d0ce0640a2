"""Cleans up the processes that a server leaves behind."""

import logging
import math
import os
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from types import FrameType
from typing import NoReturn

import psutil

from raylm.cluster.connection import has_died

logger = logging.getLogger(__name__)

_GRACE_S = 5.0
_POLL_S = 0.25


class ChildProcesses:
    """Tracks the descendant processes that start after this object is created."""

    def __init__(self) -> None:
        self.temporary_folder = ""
        """A folder that is deleted if this process has to exit immediately."""
        self._preexisting = set(psutil.Process().children(recursive=True))
        self._parents: dict[psutil.Process, psutil.Process | None] = {}
        self._block_has_ended = threading.Event()

    def record(self) -> None:
        """Records the running processes and their parents, since children can't be found once their parent exits."""
        for process in set(psutil.Process().children(recursive=True)) - self._preexisting:
            with suppress(psutil.NoSuchProcess):
                self._parents.setdefault(process, process.parent())

    def kill_orphans(self) -> None:
        """Gives recorded orphans a few seconds to exit, then kills them by PID.

        This is a fallback: the engine and HAProxy normally exit after their replica or proxy actor.
        """
        self._block_has_ended.set()
        orphans = [process for process, parent in self._parents.items() if parent is None or not _is_running(parent)]
        survivors = _wait_for_exit(orphans)
        if survivors:
            logger.warning("killing processes that outlived the server: %s", [process.pid for process in survivors])
            _send_signal(signal.SIGKILL, survivors)
            _wait_for_exit(survivors)

    def exit_if_ray_has_died(self, gcs_address: str) -> None:
        """Kills all recorded processes and exits a few seconds after Ray dies. Returns if normal cleanup begins first.

        This handles a SIGTERM that also reaches Ray, as when systemd signals every process in a unit. Each call to Ray
        would then block for a minute.
        """
        deadline = math.inf
        while time.monotonic() < deadline:
            if self._block_has_ended.wait(_POLL_S):
                return
            self.record()
            if has_died(gcs_address):
                deadline = min(deadline, time.monotonic() + _GRACE_S)
        logger.warning("Ray exited before the server: killing their remaining processes")
        for signal_number in (
            signal.SIGSTOP,
            signal.SIGKILL,
        ):  # stop them first, so that no proxy starts another HAProxy
            self.record()
            _send_signal(signal_number, self._parents)
        # Delete before waiting, since `connect_to_ray` may end this process meanwhile. Killed processes can't write.
        shutil.rmtree(self.temporary_folder, ignore_errors=True)
        _wait_for_exit(self._parents)
        os._exit(128 + signal.SIGTERM)  # the main thread may be blocked in a call to Ray


@contextmanager
def clean_up_processes(*, has_own_ray: bool = False) -> Iterator[ChildProcesses]:
    """Kills any processes that Ray and Serve leave behind after the block. Treats SIGTERM like Ctrl-C.

    Args:
        has_own_ray: Whether the block starts a local Ray.
    """
    children = ChildProcesses()

    def handle_sigterm(_signal_number: int, _frame: FrameType | None) -> NoReturn:
        ray = sys.modules.get("ray")  # if it is not imported, it is not connected
        if has_own_ray and ray and ray.is_initialized():
            children.record()
            address = ray.get_runtime_context().gcs_address
            threading.Thread(target=children.exit_if_ray_has_died, args=(address,), daemon=True).start()
        raise SystemExit(128 + signal.SIGTERM)

    is_main_thread = threading.current_thread() is threading.main_thread()
    if is_main_thread:
        previous_handler = signal.signal(signal.SIGTERM, handle_sigterm)
    try:
        yield children
    finally:
        if is_main_thread:
            signal.signal(signal.SIGTERM, previous_handler)
        children.kill_orphans()


def _send_signal(signal_number: int, processes: Iterable[psutil.Process]) -> None:
    for process in list(processes):
        with suppress(psutil.NoSuchProcess):
            process.send_signal(signal_number)


def _wait_for_exit(processes: Iterable[psutil.Process]) -> list[psutil.Process]:
    """Waits a few seconds for the processes to exit, and returns any that are still running."""
    deadline = time.monotonic() + _GRACE_S
    while True:
        running = [process for process in processes if _is_running(process)]
        if not running or time.monotonic() >= deadline:
            return running
        time.sleep(0.05)


def _is_running(process: psutil.Process) -> bool:
    """Returns whether a process is running. Zombies don't count, because in a container they may never be reaped."""
    try:
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def kill_group_at_exit() -> None:
    """Arranges for this process's group to be killed when it exits for any reason. Only works for a group leader.

    Without this, vLLM's engine would survive its replica, wait for requests forever and keep its memory. Ray kills
    the group of a killed worker, but not if the raylet is killed too, as by `ray stop --force`.
    """
    if os.getpgrp() != os.getpid():
        return  # the group belongs to another process
    reader, _ = os.pipe()  # the other end is closed by the kernel when this process ends
    command = ["sh", "-c", f"read -r _; kill -9 -{os.getpid()}"]
    subprocess.Popen(command, stdin=reader, stdout=subprocess.DEVNULL, start_new_session=True)
    os.close(reader)

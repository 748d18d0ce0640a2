"""When a rank gives up, and when it doesn't."""

import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from raylm.runs.run_dir import RunDir
from raylm.trainer.callbacks.heartbeat import Heartbeat
from raylm.trainer.channel import open_channel
from raylm.trainer.supervisor import Batch, Request
from raylm.training.supervisor import RunSupervisor
from tests.support.waiting import wait_until


class BusySupervisor(RunSupervisor):
    """Gets its events from threads, as an actor does, and only answers while `is_free` is set."""

    is_remote = True

    def __init__(self, run: RunDir) -> None:
        super().__init__(run)
        self.is_free = threading.Event()
        self.is_free.set()

    def receive(self, batch: Batch) -> Request:
        self.is_free.wait()
        return super().receive(batch)


class Survivor(Heartbeat):
    has_ended = False

    def end_process(self) -> None:
        self.has_ended = True


Start = Callable[..., tuple[Survivor, Any]]


@pytest.fixture
def supervisor(tmp_path: Path) -> BusySupervisor:
    return BusySupervisor(RunDir(tmp_path))


@pytest.fixture
def start(supervisor: BusySupervisor) -> Iterator[Start]:
    """Starts a rank's watchdog, and returns it with the attributes of a run that it uses."""
    group = supervisor.begin_group(0, 0)

    def start_rank(timeout_s: float, rank: int = 0, world_size: int = 1) -> tuple[Survivor, Any]:
        channel = stack.enter_context(open_channel(supervisor, rank=rank))
        channel.group = group
        run: Any = SimpleNamespace(
            config=SimpleNamespace(cluster=SimpleNamespace(stuck_timeout_s=timeout_s)),
            strategy=SimpleNamespace(rank=rank, world_size=world_size),
        )
        heartbeat = Survivor(channel)
        heartbeat.start(run)
        stack.callback(heartbeat.close, run)
        return heartbeat, run

    with ExitStack() as stack:
        yield start_rank
        supervisor.is_free.set()


def keep_stepping(run: Any, seconds: float) -> None:
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        run.heartbeat("computes")
        time.sleep(0.05)


@pytest.mark.integration
def test_moving_ranks_are_left_alone_and_the_one_behind_is_named(start: Start, tmp_path: Path) -> None:
    (first, first_run), (_, second_run) = (start(3.0, rank, 3) for rank in (0, 1))
    for _ in range(16):  # for longer than the limit
        first_run.heartbeat("computes")
        second_run.heartbeat("waits for data")
        time.sleep(0.25)
    assert not first.has_ended
    first_run.heartbeat("takes step 9")
    wait_until(lambda: first.has_ended, "rank 0 gives up")
    problem = RunDir(tmp_path).stuck.read_text()
    assert f"rank 1 (process {os.getpid()} on " in problem
    assert "rank 2 never reported its status" in problem
    assert "rank 0 (" not in problem


def test_workers_end_when_newer_ones_have_started(start: Start, supervisor: BusySupervisor, tmp_path: Path) -> None:
    heartbeat, run = start(5.0)
    supervisor.begin_group(0, 0)
    wait_until(lambda: run.heartbeat("computes") or heartbeat.has_ended, "the older worker ends")
    assert not RunDir(tmp_path).stuck.exists()


@pytest.mark.slow
def test_a_busy_supervisor_ends_a_worker_only_at_the_limit(start: Start, supervisor: BusySupervisor) -> None:
    heartbeat, run = start(4.0)
    supervisor.is_free.clear()
    keep_stepping(run, 1.5)
    supervisor.is_free.set()
    keep_stepping(run, 3)
    assert not heartbeat.has_ended
    supervisor.is_free.clear()
    wait_until(lambda: run.heartbeat("computes") or heartbeat.has_ended, "the worker gives up")

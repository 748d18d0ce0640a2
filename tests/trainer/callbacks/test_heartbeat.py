import os
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from raylm.runs.run_dir import RunDir
from raylm.trainer.callbacks.heartbeat import EXIT_CODE, Heartbeat, RankStatus, describe_stuck_ranks, read_statuses
from tests.support.waiting import wait_until

ROOT = Path(__file__).parents[3]


def _status(rank: int, progress: int, doing: str, age_s: float = 0.0) -> RankStatus:
    return RankStatus(rank, progress, doing, time.time() - age_s, "host", 100 + rank)


def test_the_rank_that_is_behind_is_named() -> None:
    statuses = [_status(0, 9, "computes"), _status(1, 7, "waits for the data of step 3"), _status(2, 9, "computes")]
    assert describe_stuck_ranks([*statuses], 60) == (
        "no progress for 60 s; rank 1 (process 101 on host) is stuck: it waits for the data of step 3. "
        "Each remaining rank computes"
    )


def test_a_process_that_does_not_run_is_named_however_far_it_is() -> None:
    found = describe_stuck_ranks([_status(0, 3, "computes"), _status(1, 4, "computes", 50.4), None], 60)
    assert "rank 1 (process 101 on host) is stuck: it computes; its process has been unresponsive for 50 s" in found
    assert "rank 2 never reported its status" in found
    assert "rank 0 (" not in found


def run_of(folder: Path, rank: int, world_size: int, timeout_s: float) -> Any:
    """Returns the attributes of a run that Heartbeat uses."""
    return SimpleNamespace(
        job=SimpleNamespace(run_dir=RunDir(folder)),
        config=SimpleNamespace(cluster=SimpleNamespace(stuck_timeout_s=timeout_s)),
        strategy=SimpleNamespace(rank=rank, world_size=world_size, broadcast=lambda value: value),
    )


@pytest.mark.integration
def test_a_rank_that_moves_is_left_alone_and_one_that_does_not_gives_up(tmp_path: Path) -> None:
    gave_up = threading.Event()
    found: list[str] = []

    class Recorder(Heartbeat):
        def end_process(self, run: Any, problem: str) -> None:
            found.append(problem)
            gave_up.set()

    heartbeat = Recorder()
    run = run_of(tmp_path, 0, 2, 3.0)
    heartbeat.start(run)
    for _ in range(16):  # for longer than the limit
        run.heartbeat("computes")
        time.sleep(0.25)
    assert not found
    run.heartbeat("takes step 9")
    assert gave_up.wait(20)
    heartbeat.close(run)
    assert "rank 0" in found[0]
    assert "it takes step 9" in found[0]
    assert "rank 1 never reported its status" in found[0]
    status = read_statuses(run.job.run_dir.ranks, 1)[0]
    assert status is not None
    assert (status.pid, status.progress) == (os.getpid(), 17)


def test_workers_of_a_lost_node_end_when_newer_ones_have_started(tmp_path: Path) -> None:
    """Not because of the time limit, which comes with a description of the problem."""
    problems: list[str] = []

    class Recorder(Heartbeat):
        def end_process(self, run: Any, problem: str) -> None:
            problems.append(problem)

    older = Recorder()
    newer = Heartbeat()
    older_run = run_of(tmp_path, 0, 1, 10.0)
    newer_run = run_of(tmp_path, 0, 1, 600.0)
    older.start(older_run)
    newer.start(newer_run)
    wait_until(lambda: problems, "the older worker ends")
    older.close(older_run)
    newer.close(newer_run)
    assert problems == [""]


STUCK = """
import sys
from pathlib import Path
import torch
import torch.distributed as dist
from raylm.trainer.callbacks.heartbeat import Heartbeat
from tests.trainer.callbacks.test_heartbeat import run_of

folder, rank = Path(sys.argv[1]), int(sys.argv[2])
dist.init_process_group("gloo", store=dist.FileStore(str(folder / "store"), 2), rank=rank, world_size=2)
run = run_of(folder, rank, 2, 4.0)
run.strategy.broadcast = lambda value: 1  # the group, which is the same on both ranks
Heartbeat().start(run)
for step in range(10_000):
    run.heartbeat(f"takes step {step}")
    dist.all_reduce(torch.ones(1))
    if step == 5:
        print("going", flush=True)
"""


@pytest.mark.integration
def test_a_frozen_process_is_found_by_the_one_that_waits_for_it(tmp_path: Path) -> None:
    """A collective that never ends: rank 1 is stopped. Rank 0 waits for it, names rank 1 in the log and exits."""
    ranks = [
        subprocess.Popen(
            [sys.executable, "-c", STUCK, str(tmp_path), str(rank)], stdout=subprocess.PIPE, text=True, cwd=ROOT
        )
        for rank in range(2)
    ]
    try:
        for process in ranks:
            assert process.stdout is not None
            assert process.stdout.readline() == "going\n"
        ranks[1].send_signal(signal.SIGSTOP)
        assert ranks[0].wait(timeout=60) == EXIT_CODE
        output = RunDir(tmp_path).stuck.read_text()
        assert f"rank 1 (process {ranks[1].pid} on " in output
        assert "rank 0 (" not in output
    finally:
        for process in ranks:
            process.kill()
            process.wait()


def test_restarted_workers_forget_the_last_hang(tmp_path: Path) -> None:
    run = run_of(tmp_path, 0, 1, 600)
    run.job.run_dir.stuck.write_text("rank 1 is stuck")
    heartbeat = Heartbeat()
    heartbeat.start(run)
    heartbeat.close(run)
    assert not run.job.run_dir.stuck.exists()

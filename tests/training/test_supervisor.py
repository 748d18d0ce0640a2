"""The supervisor writes each event once, whatever happens to it or to the workers."""

import json
import resource
import signal
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import flask
import numpy as np
import psutil
import pytest

from raylm.errors import RunDirError
from raylm.runs.control import STOP_FILE
from raylm.runs.events import Message, read_events
from raylm.runs.metrics import METRICS_FILE, read_metrics
from raylm.runs.row_log import TRAINED
from raylm.runs.run_dir import RunDir
from raylm.runs.storage import restore_history
from raylm.trainer.channel import open_channel
from raylm.trainer.supervisor import Batch, RankEvent, RankStatus, Request, RowLosses, StepMetrics
from raylm.training.supervisor import RunSupervisor, describe_stuck_ranks, open_supervisor
from tests.support.waiting import wait_until


def make_step(step: int) -> list[RankEvent]:
    rows = np.zeros(2, TRAINED)
    rows["step"] = step
    metrics = StepMetrics(json.dumps({"step": step, "time": step, "train/loss": 1.0}))
    return [metrics, RowLosses(rows.tobytes()), Message(info=f"step {step}", time=step)]


def assert_history_has(run: RunDir, steps: Sequence[int]) -> None:
    assert [line["step"] for line in read_metrics(run.path)] == list(steps)
    assert [event["info"] for event in read_events(run.path)] == [f"step {step}" for step in steps]
    rows = np.frombuffer(b"".join(file.read_bytes() for file in sorted(run.rows.glob("*/*"))), TRAINED)
    assert rows["step"].tolist() == np.repeat(steps, 2).tolist()


@pytest.fixture
def run(tmp_path: Path) -> RunDir:
    return RunDir(tmp_path)


@pytest.mark.parametrize("num_written", range(7))
def test_a_batch_that_a_killed_supervisor_had_begun_is_written_once(run: RunDir, num_written: int) -> None:
    killed = RunSupervisor(run)
    group = killed.begin_group(0, 0)
    events = [*make_step(1), *make_step(2)]
    killed.receive(Batch("rank 0", 0, group, events[:num_written]))
    restarted = RunSupervisor(run)
    for batch in (Batch("rank 0", 0, group, events), Batch("rank 0", 1, group, make_step(3))):
        restarted.receive(batch)
        restarted.receive(batch)  # the answer was lost
    restarted.receive(Batch("rank 0", 0, group, events))  # a late copy
    assert_history_has(run, [1, 2, 3])


def test_a_line_that_was_cut_off_is_written_again(run: RunDir) -> None:
    group = RunSupervisor(run).begin_group(0, 0)
    (run.path / METRICS_FILE).write_text('{"step": 1, "ti')
    RunSupervisor(run).receive(Batch("rank 0", 0, group, make_step(1)))
    assert_history_has(run, [1])


def test_rows_that_a_full_disk_cut_off_are_written_again(run: RunDir) -> None:
    supervisor = RunSupervisor(run)
    group = supervisor.begin_group(0, 0)
    rows = np.zeros(100, TRAINED)
    rows["step"] = np.arange(100)
    batch = Batch("rank 0", 0, group, [RowLosses(rows.tobytes())])
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    with ExitStack() as restore, pytest.raises(OSError, match="too large"):  # noqa: PT012
        restore.callback(resource.setrlimit, resource.RLIMIT_FSIZE, limits)
        resource.setrlimit(resource.RLIMIT_FSIZE, (50 * TRAINED.itemsize + 3, limits[1]))
        supervisor.receive(batch)
    supervisor.receive(batch)
    assert [file.read_bytes() for file in run.rows.glob("*/*")] == [rows.tobytes()]


@pytest.mark.parametrize("restarts", [False, True])
def test_newer_workers_take_over(run: RunDir, restarts: bool) -> None:
    supervisor = RunSupervisor(run)
    older = supervisor.begin_group(0, 0)
    supervisor.receive(Batch("older", 0, older, [*make_step(1), *make_step(2)]))
    run.stuck.write_text("rank 1 is stuck")
    newer = supervisor.begin_group(1, 0)
    if restarts:
        supervisor = RunSupervisor(run)
    assert supervisor.receive(Batch("older", 1, older, make_step(3))) is Request.EXIT
    with pytest.raises(RunDirError):
        supervisor.store_history(older)
    assert supervisor.receive(Batch("newer", 0, newer, [])) is Request.CONTINUE
    assert [line["step"] for line in supervisor.read_metrics()] == [1]
    assert not run.stuck.exists()


def test_a_group_is_newer_even_if_the_last_driver_had_a_fast_clock(run: RunDir) -> None:
    future = f"{9 * 10**18}-0-0"
    (run.rows / future).mkdir(parents=True)
    assert RunSupervisor(run).begin_group(0, 1) > future


def test_the_stop_file_reaches_the_ranks(run: RunDir) -> None:
    with open_channel(RunSupervisor(run)) as channel:
        assert channel.poll() is Request.CONTINUE
        (run.path / STOP_FILE).touch()
        assert channel.poll() is Request.STOP


def test_rows_are_uploaded_once(tmp_path: Path, bucket: Any) -> None:
    run = RunDir(tmp_path, uri="s3://data/run")
    restore_history(run)
    supervisor = RunSupervisor(run)
    group = supervisor.begin_group(0, 0)
    uploads = []

    def record(app: flask.Flask, response: flask.Response) -> None:
        path = flask.request.path
        if flask.request.method == "PUT" and path.startswith("/data/run/rows/") and not path.endswith("/"):
            uploads.append(path)

    with flask.request_finished.connected_to(record):
        for step in (1, 2, 3):
            supervisor.receive(Batch("rank 0", step, group, make_step(step)))
            supervisor.store_history(group)
    assert len(uploads) == len(set(uploads)) == 3
    restore_history(run)
    assert_history_has(run, [1, 2, 3])


def make_statuses(*ranks: tuple[int, str, float]) -> dict[int, tuple[RankStatus, float]]:
    return {
        rank: (RankStatus(rank, progress, doing, f"host-{rank // 8}", 100 + rank), arrived_s)
        for rank, (progress, doing, arrived_s) in enumerate(ranks)
    }


def test_only_the_rank_that_is_behind_is_named() -> None:
    ranks = [(7, "waits for data", 0.0) if rank == 40 else (9, "computes", 0.0) for rank in range(64)]
    assert describe_stuck_ranks(make_statuses(*ranks), 64, 60) == (
        "no progress for 60 s; rank 40 (process 140 on host-5) is stuck: it waits for data. "
        "Each remaining rank computes"
    )


def test_a_process_that_does_not_run_is_named_however_far_it_is() -> None:
    found = describe_stuck_ranks(make_statuses((3, "computes", 50.4), (4, "computes", 0.0)), 3, 60)
    assert "rank 1 (process 101 on host-0) is stuck: it computes; its process has been unresponsive for 50 s" in found
    assert "rank 2 never reported its status" in found
    assert "rank 0 (" not in found


class InspectedSupervisor(RunSupervisor):
    def inspect(self) -> tuple[int, bool]:
        return psutil.Process().pid, "torch" in sys.modules


@pytest.mark.usefixtures("ray_cluster")
def test_sending_never_waits_for_a_frozen_actor_and_survives_its_death(run: RunDir) -> None:
    import ray.cloudpickle

    ray.cloudpickle.register_pickle_by_value(sys.modules[__name__])  # or the actor would import the tests
    with (
        open_supervisor(InspectedSupervisor, run, is_actor=True) as supervisor,
        open_channel(supervisor, timeout_s=300) as channel,
    ):
        channel.group = supervisor.begin_group(0, 0)
        for first_step in (1, 4):
            pid, has_torch = supervisor.inspect()
            assert not has_torch
            psutil.Process(pid).send_signal(signal.SIGSTOP)
            for step in range(first_step, first_step + 3):
                for event in make_step(step):
                    channel.send(event)
                assert channel.poll() is Request.CONTINUE
            wait_until(lambda: channel.silent_s > 1, "a batch is under way")
            psutil.Process(pid).kill()
            channel.flush()
        (run.path / STOP_FILE).touch()
        wait_until(lambda: channel.poll() is Request.STOP, "the request arrives")
    assert_history_has(run, range(1, 7))

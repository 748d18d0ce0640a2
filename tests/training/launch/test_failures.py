"""Errors of workers: which of them end a run, and the message for the user."""

import errno
from pathlib import Path

import pytest
import torch
from ray.core.generated.common_pb2 import ActorDiedErrorContext
from ray.exceptions import ActorDiedError, ActorUnavailableError, RaySystemError, WorkerCrashedError
from ray.train.v2._internal.exceptions import WorkerHealthCheckFailedError

from raylm.errors import CheckpointError, ClusterError, DataError, FirstStepError, RunDirError, TrainingError
from raylm.runs.events import (
    Phase,
    PhaseStart,
    append_event,
)
from raylm.runs.run_dir import RunDir
from raylm.trainer.job import WorkerJob
from raylm.training.launch.failures import (
    describe_lost_worker,
    describe_lost_workers,
    explain_error,
    find_first_step_crash,
    find_non_retryable_error,
    is_disk_full,
)
from tests.trainer.support import make_config


@pytest.fixture
def job(tmp_path: Path) -> WorkerJob:
    return WorkerJob(make_config(tmp_path, tmp_path), RunDir(tmp_path), 1, (1,), None)


def test_a_restart_helps_after_lost_processes_and_connections() -> None:
    nccl = torch.distributed.DistBackendError("NCCL error in: ProcessGroupNCCL.cpp:3690, remote process exited")
    assert find_non_retryable_error([nccl]) is None
    gloo = RuntimeError("[gloo/transport/tcp/pair.cc:544] Connection closed by peer [127.0.0.1]:43210")
    assert find_non_retryable_error([ActorDiedError(), gloo, ConnectionResetError(errno.ECONNRESET, "reset")]) is None
    damaged = CheckpointError("step-1", "is damaged.")
    assert find_non_retryable_error([gloo, KeyError("x"), damaged]) is damaged
    for text in (
        "CUDA error: unspecified launch failure",
        "CUDA error: uncorrectable ECC error encountered",
        "CUDA error: CUDA-capable device(s) is/are busy or unavailable",
        "NCCL error: ncclRemoteError: A call failed possibly due to a network error or a remote process exiting",
        "NCCL error: unhandled system error",
    ):
        assert find_non_retryable_error([RuntimeError(text)]) is None, text
    shapes = RuntimeError("mat1 and mat2 shapes cannot be multiplied (2x3 and 2x3)")
    for error in (
        shapes,
        RuntimeError("Expected all tensors to be on the same device, but found at least two devices, cuda:0 and cpu!"),
        RuntimeError("CUDA error: no kernel image is available for execution on the device"),
        RuntimeError("CUDA error: device-side assert triggered"),
        torch.distributed.DistBackendError("NCCL error: invalid usage, Duplicate GPU detected : rank 1 and rank 0"),
        KeyError("x"),
        AssertionError(),
        PermissionError(errno.EACCES, "no"),
        TrainingError("a", "b"),
    ):
        assert find_non_retryable_error([gloo, error]) is error


def test_errors_that_the_user_can_fix(job: WorkerJob) -> None:
    full = explain_error(OSError(errno.ENOSPC, "No space left on device"), job, where="rank 1 on b")
    assert isinstance(full, RunDirError)
    assert "rank 1 on b: [Errno 28] No space left on device. Free up disk space" in str(full)
    missing = explain_error(ModuleNotFoundError("No module named 'peft'"), job, where="rank 1 on b")
    assert isinstance(missing, ClusterError)
    assert "No module named 'peft'. Install the same packages on all nodes" in str(missing)
    without_raylm = RaySystemError("System error", "Traceback\nModuleNotFoundError: No module named 'raylm.training'\n")
    assert "a worker: No module named 'raylm.training'. Install" in str(
        explain_error(without_raylm, job, where="a worker")
    )
    append_event(job.run_dir.path, PhaseStart(Phase.EVALUATING))
    append_event(job.run_dir.path, PhaseStart("a phase of a callback"))
    memory = explain_error(torch.OutOfMemoryError("CUDA out of memory."), job, where="rank 1 on b")
    assert "rank 1 on b: out of GPU memory while evaluating" in str(memory)
    unknown = ValueError("a shape")
    assert explain_error(unknown, job, where="rank 1 on b") is unknown


def test_the_reason_of_a_loss_is_one_line() -> None:
    first = "A worker health check failed.\nWorker info: Worker(\n  rank=0)\n"
    died = f"{first}The actor died unexpectedly before finishing this task.\n\tpid: 7"
    assert describe_lost_worker(RuntimeError(died)) == "The actor died unexpectedly before finishing this task"
    assert (
        describe_lost_worker(RuntimeError(f"{died}\nkilled due to the node running low on memory"))
        == "its node was low on memory"
    )
    gloo = "[/pytorch/third_party/gloo/gloo/transport/tcp/pair.cc:537] Read error [10.0.0.3]:9448: Connection reset by"
    assert describe_lost_worker(RuntimeError(f"{gloo} peer. Check the logs")) == "the connection to 10.0.0.3 was lost"


def test_only_a_process_that_vanishes_gets_a_hint_about_host_memory(job: WorkerJob) -> None:
    peer = RuntimeError("Connection closed by peer")
    worker = WorkerHealthCheckFailedError("failed", ActorDiedError())
    trial = ActorDiedError()
    export = WorkerCrashedError()
    for errors in ([peer, worker], [trial], [export]):
        assert "host memory" in describe_lost_workers(errors, job.run_dir)
    assert "host memory" in str(find_first_step_crash({0: peer, 1: worker}, job.run_dir))

    node = ActorDiedErrorContext(actor_id=bytes(16), error_message="The actor died because its node has died.")
    for failure in (ActorDiedError(node), ActorUnavailableError("no route", None)):
        assert "memory" not in describe_lost_workers([WorkerHealthCheckFailedError("failed", failure)], job.run_dir)
    job.run_dir.stuck.write_text("rank 1 is stuck")
    assert describe_lost_workers([worker], job.run_dir) == "rank 1 is stuck"


def test_a_crash_is_retried_only_after_a_step_or_with_a_lost_node(job: WorkerJob) -> None:
    peer = RuntimeError("Connection closed by peer")

    def find_crash(failure: Exception) -> Exception | None:
        return find_first_step_crash({0: peer, 1: WorkerHealthCheckFailedError("failed", failure)}, job.run_dir)

    crash = find_crash(ActorDiedError())
    assert isinstance(crash, FirstStepError)
    assert crash.where == "rank 1"
    assert find_first_step_crash({0: peer}, job.run_dir) is peer
    assert find_first_step_crash({0: ConnectionResetError()}, job.run_dir) is None
    assert find_first_step_crash({0: RuntimeError("killed due to the node running low on memory")}, job.run_dir) is None
    node = ActorDiedErrorContext(actor_id=bytes(16), error_message="The actor died because its node has died.")
    assert find_crash(ActorDiedError(node)) is None
    assert find_crash(ActorUnavailableError("no route", None)) is None
    job.run_dir.ranks.mkdir()
    job.run_dir.stepped.touch()
    assert find_crash(ActorDiedError()) is None


def test_a_full_disk_is_recognized_by_the_cause_of_our_own_errors() -> None:
    error = DataError("a.csv", "line 3 is not valid JSON: No space left on device.")
    assert not is_disk_full(error)
    error.__context__ = OSError(errno.ENOSPC, "No space left on device")
    assert is_disk_full(error)

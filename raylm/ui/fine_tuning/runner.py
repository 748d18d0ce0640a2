"""Runs one attempt of a job: waits its turn, runs `raylm train` and records the outcome.

This is the entry point of a Ray job or detached process (launch.py). It watches the job's history for stop requests, so
any server on any node can stop it. Training is stopped with SIGTERM, which triggers a checkpoint.
"""

import argparse
import json
import math
import signal
import sys
import time
from pathlib import Path

from raylm.storage.locks import is_locked, lock_file
from raylm.ui.fine_tuning.job_folder import JobFolder, JobHistory
from raylm.ui.fine_tuning.job_state import find_outcome
from raylm.ui.fine_tuning.state_folder import GPU_LOCK
from raylm.ui.process import start_command

_POLL_S = 0.5


def main() -> None:
    """Runs the attempt that the command line names."""
    parser = argparse.ArgumentParser()
    parser.add_argument("folder", type=Path)
    parser.add_argument("attempt", type=int)
    parser.add_argument("--lock", type=int, help="file descriptor of the job's lock; omitted in a Ray job")
    options = parser.parse_args()
    job = JobFolder(options.folder)
    if options.lock is not None:
        _wait_for_turn(job)
        _run_attempt(job, options.attempt, options.lock)
        return
    with lock_file(job.lock, wait_s=math.inf) as lock:
        exit_code = _run_attempt(job, options.attempt, lock.fileno())
    sys.exit(128 - exit_code if exit_code < 0 else exit_code)  # for Ray's dashboard, with signals as in a shell


def _wait_for_turn(job: JobFolder) -> None:
    """Waits until earlier jobs have ended and the GPUs are free, or until this one is asked to stop."""
    gpu_lock = job.locate_run(job.read_record()).path.parent / GPU_LOCK
    while (job.has_earlier_job() or is_locked(gpu_lock)) and not _should_stop(job.read_history()):
        time.sleep(_POLL_S)


def _run_attempt(job: JobFolder, attempt: int, lock: int) -> int:
    """Returns the training's exit code if it failed, or else 0. `lock` is the descriptor of the job's lock."""
    history = job.read_history()
    if history.attempt != attempt or history.end:  # a Ray job that starts after its attempt has counted as failed
        return 0
    exit_code = 0 if _should_stop(history) else _train(job, attempt, lock)
    end = find_outcome(job.locate_run(job.read_record()), job.read_history(), job.describe_exit(exit_code))
    job.append(end.phase, error=end.error)
    return exit_code if end.phase == "failed" else 0


def _train(job: JobFolder, attempt: int, lock: int) -> int:
    run = job.locate_run(job.read_record())  # differs from the YAML file's if the runs folder was copied
    command = ["raylm.cli", "train", "--json", str(job.yaml), f"run.output={json.dumps(str(run.path))}"]
    if attempt > 1:
        command.append("training.resume=auto")
    job.append("running")
    with job.locate_log(attempt).open("ab") as log, job.locate_result(attempt).open("ab") as stdout:
        # The training inherits the lock, so the job still counts as running if only this process is killed.
        process = start_command(command, stdout=stdout, log=log, cwd=job.path, lock=lock)
    signal.signal(signal.SIGTERM, lambda number, frame: process.terminate())
    while process.poll() is None:
        if _should_stop(job.read_history()):
            process.terminate()
            break
        time.sleep(_POLL_S)
    return process.wait()


def _should_stop(history: JobHistory) -> bool:
    return history.find("stopping", "cancelled") is not None


if __name__ == "__main__":
    main()

"""Starts a job's runner (runner.py) as a Ray job on a cluster, or otherwise as a detached process."""

import shlex
import sys
import threading
from collections.abc import Callable
from typing import IO, TYPE_CHECKING, TypeVar

from raylm.cluster.connection import HEAD
from raylm.cluster.discovery import ADDRESS_VARIABLE, LOCAL
from raylm.cluster.ray_jobs import STOP_WAIT_VARIABLE
from raylm.errors import ClusterError, first_line
from raylm.serving.application import make_runtime_env
from raylm.storage.urls import bypass_proxy
from raylm.ui.fine_tuning.job_folder import JobFolder
from raylm.ui.process import start_command

if TYPE_CHECKING:
    from ray.job_submission import JobSubmissionClient

T = TypeVar("T")

_STOP_WAIT_S = 600
"""Time for a step and a checkpoint after `ray job stop`."""
_TIMEOUT_S = 120


def start_process(job: JobFolder, attempt: int, lock: IO[str]) -> None:
    """Starts a process that outlives the server.

    Args:
        lock: The job's lock file, which the process inherits so that it's never released in between.

    Raises:
        OSError: The process can't be started.
    """
    with job.locate_log(attempt).open("ab") as log:
        command = [*_build_command(job, attempt), f"--lock={lock.fileno()}"]
        variables = {ADDRESS_VARIABLE: LOCAL}  # the web UI has already chosen this machine
        process = start_command(
            command, stdout=log, log=log, cwd=job.path, variables=variables, lock=lock.fileno(), is_detached=True
        )
    threading.Thread(target=process.wait, name="raylm-job", daemon=True).start()  # else it would become a zombie


def submit_ray_job(job: JobFolder, attempt: int) -> None:
    """Submits a job to the cluster that this process is connected to.

    Raises:
        ClusterError: Ray isn't connected, or the request to its job server fails.
    """
    entrypoint = shlex.join([sys.executable, "-m", *_build_command(job, attempt)])
    _call_on_head(_submit, _name_ray_job(job, attempt), entrypoint)


def find_ray_job_end(job: JobFolder, attempt: int) -> str | None:
    """Returns a Ray job's final message, or None while it's pending or running.

    Raises:
        ClusterError: Ray isn't connected, or the request to its job server fails.
    """
    return _call_on_head(_find_end, _name_ray_job(job, attempt))


def _build_command(job: JobFolder, attempt: int) -> list[str]:
    return ["raylm.ui.fine_tuning.runner", str(job.path), str(attempt)]


def _name_ray_job(job: JobFolder, attempt: int) -> str:
    return f"{job.path.name}-{attempt}"


def _call_on_head(function: Callable[..., T], *arguments: str) -> T:
    """Calls a function in a task on the head node. By default, Ray's job server accepts no requests of other nodes.
    The task also has the cluster's token."""
    import ray

    if not ray.is_initialized():  # Ray would start a cluster
        raise ClusterError("Ray cluster", "this process is not connected to it.")
    task = ray.remote(num_cpus=0, resources={HEAD: 0.001}, max_retries=0)(function)
    try:
        result: T = ray.get(task.remote(*arguments), timeout=_TIMEOUT_S)
    except ray.exceptions.RayError as error:
        problem = f"its job server does not respond: {first_line(getattr(error, 'cause', error))}"
        raise ClusterError("Ray cluster", problem, "Ray jobs need a head node with the dashboard.") from None
    return result


def _submit(name: str, entrypoint: str) -> None:
    runtime_env = make_runtime_env({STOP_WAIT_VARIABLE: str(_STOP_WAIT_S)})
    _connect_to_job_server().submit_job(entrypoint=entrypoint, submission_id=name, runtime_env=runtime_env)


def _find_end(name: str) -> str | None:
    jobs = _connect_to_job_server().list_jobs()
    job = next((job for job in jobs if job.submission_id == name), None)
    if job is None:
        return "The cluster has no record of this job and may have been restarted."
    return str(job.message or job.status) if job.status.is_terminal() else None


def _connect_to_job_server() -> "JobSubmissionClient":
    import ray
    from ray.job_submission import JobSubmissionClient

    bypass_proxy(ray.util.get_node_ip_address())
    return JobSubmissionClient(ray.get_runtime_context().gcs_address)

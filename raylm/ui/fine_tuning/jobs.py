"""Creates, reads, pauses, resumes and cancels jobs. All functions block, and none keeps job state in memory."""

import itertools
import os
import re
import time
from contextlib import suppress
from pathlib import Path

from raylm.config.ui import UiConfig
from raylm.errors import ClusterError, RunDirError, join_names
from raylm.models.files.folder import derive_model_name
from raylm.runs.attempts import ATTEMPTS_FILE
from raylm.runs.control import STOP_FILE
from raylm.runs.run_dir import MARKER
from raylm.storage.files import write_atomically
from raylm.storage.locks import is_locked, lock_file
from raylm.ui.fine_tuning.job_folder import (
    ACTIVE_STATES,
    RECORD_FILE,
    JobFolder,
    JobRecord,
    JobState,
    list_job_folders,
)
from raylm.ui.fine_tuning.job_state import FineTuneJob, read_job
from raylm.ui.fine_tuning.launch import find_ray_job_end, start_process, submit_ray_job
from raylm.ui.fine_tuning.recipes import list_models
from raylm.ui.fine_tuning.request import JobRequest
from raylm.ui.fine_tuning.settings import Settings, format_yaml
from raylm.ui.fine_tuning.state_folder import (
    EVALUATIONS_FOLDER,
    STATE_FOLDER,
    create_id,
    has_no_link,
    is_id,
    lock_state,
)
from raylm.ui.fine_tuning.uploads import UploadStore
from raylm.ui.folder import InUseError, NotFoundError, RequestError

_ID_PREFIX = "ftjob"
_RESERVED_NAMES = ("export", "adapter", "best")
"""Names that mean a part of a run or a sweep to other commands."""
_EXIT_WAIT_S = 10
"""Time for a runner to exit after its last event."""


def list_jobs(config: UiConfig) -> list[FineTuneJob]:
    """Returns all jobs, newest first."""
    jobs = [_read_job(config, folder) for folder in _list_folders(config)]
    return sorted(jobs, key=lambda job: job.record.created_at, reverse=True)


def find_job(config: UiConfig, job_id: str) -> FineTuneJob:
    """Returns the job with this ID. Raises NotFoundError if it doesn't exist."""
    if is_id(job_id, _ID_PREFIX):
        folder = JobFolder(_locate_jobs(config) / job_id)
        if (folder.path / RECORD_FILE).is_file() and has_no_link(folder.path, Path(config.folder)):
            return _read_job(config, folder)
    raise NotFoundError(job_id, "there is no such job.")


def find_job_of_run(config: UiConfig, run_name: str) -> FineTuneJob | None:
    """Returns the job that owns a run directory, or None if the run was started some other way."""
    folders = (folder for folder in _list_folders(config) if folder.read_record().run_name == run_name)
    return next((_read_job(config, folder) for folder in folders), None)


def choose_run_dir(config: UiConfig, request: JobRequest) -> Path:
    """Returns an unused run directory. Its name doubles as the model name, so it mustn't clash with another job or a
    base model."""
    wanted = request.safe_suffix
    wanted = wanted or re.sub(r"[^a-z0-9]+", "-", f"{derive_model_name(request.model)}-{request.objective}".lower())
    taken = {folder.read_record().run_name for folder in _list_folders(config)}
    taken |= {*_RESERVED_NAMES, EVALUATIONS_FOLDER, *map(derive_model_name, (request.model, *list_models(config)))}
    names = itertools.chain([wanted], (f"{wanted}-{number}" for number in itertools.count(2)))
    paths = (Path(config.folder) / name for name in names if name not in taken)
    return next(path for path in paths if not path.exists() and not path.is_symlink())


def create_job(config: UiConfig, request: JobRequest, settings: Settings) -> FineTuneJob:
    """Creates and starts a job with the request's settings from `check_job` or `build_settings`.

    Raises:
        NotFoundError: One of the request's uploads has since been deleted.
        RunDirError: The runs folder isn't writable.
    """
    with lock_state(Path(config.folder)):
        for file_id in request.file_ids:
            UploadStore(Path(config.folder)).find(file_id)  # it may have been deleted during the check
        run_dir = choose_run_dir(config, request)
        record = JobRecord(
            id=create_id(_ID_PREFIX),
            created_at=time.time(),
            run_name=run_dir.name,
            request=request,
        )
        folder = JobFolder(_locate_jobs(config) / record.id)
        try:
            run_dir.mkdir()
            folder.path.mkdir(parents=True)
            write_atomically(folder.yaml, format_yaml(settings, run_dir))
            _start_attempt(config, folder, record)
        except OSError as error:
            raise RunDirError(config.folder, f"cannot be written: {error.strerror}.") from None
    return _read_job(config, folder)


def pause_job(config: UiConfig, job_id: str) -> FineTuneJob:
    """Asks a job to stop after the current step, with a checkpoint. Raises RequestError if it has finished."""
    with lock_state(Path(config.folder)):
        job = find_job(config, job_id)
        _check_state(job, "paused", (*ACTIVE_STATES, "paused"))
        if job.state in ("queued", "running"):
            _request_stop(job, "stopping")
    return find_job(config, job_id)


def cancel_job(config: UiConfig, job_id: str) -> FineTuneJob:
    """Stops a job like `pause_job`, but it cannot be resumed. Raises RequestError if it has succeeded."""
    with lock_state(Path(config.folder)):
        job = find_job(config, job_id)
        _check_state(job, "cancelled", (*ACTIVE_STATES, "paused", "failed", "cancelled"))
        if job.state != "cancelled":
            _request_stop(job, "cancelled")
    return find_job(config, job_id)


def resume_job(config: UiConfig, job_id: str) -> FineTuneJob:
    """Continues a paused or failed job from its last checkpoint. Raises RequestError for other states."""
    with lock_state(Path(config.folder)):
        job = find_job(config, job_id)
        _check_state(job, "resumed", ("paused", "failed"))
        if not job.has_run:
            raise RequestError(job_id, f"cannot be resumed. {job.error}", "Create a new job.")
        _start_attempt(config, job.folder, job.record)
    return find_job(config, job_id)


def delete_upload(config: UiConfig, file_id: str) -> list[str]:
    """Deletes an upload, and returns the names of the runs that have used it, and so keep some or all of its rows.

    Raises:
        NotFoundError: The ID is unknown.
        InUseError: A job is training on it, or could resume from it.
    """
    folder = Path(config.folder)
    store = UploadStore(folder)
    with lock_state(folder):
        upload = store.find(file_id)
        users = [job for job in list_jobs(config) if file_id in job.record.request.file_ids and job.needs_files]
        if users:
            names = join_names([f"{job.record.id} ({job.record.run_name}, {job.state})" for job in users])
            raise InUseError(upload.filename, f"is still needed by {names}.", "Cancel or finish each job first.")
        runs = _find_runs_that_used(folder, file_id)
        store.delete(upload)
    return runs


def _find_runs_that_used(folder: Path, file_id: str) -> list[str]:
    """Asks the runs rather than the jobs, since a run may have been renamed, or started from the command line."""
    files = (file for file in folder.rglob(ATTEMPTS_FILE) if os.access(file, os.R_OK) and has_no_link(file, folder))
    return sorted(file.parent.relative_to(folder).as_posix() for file in files if file_id.encode() in file.read_bytes())


def _locate_jobs(config: UiConfig) -> Path:
    return Path(config.folder) / STATE_FOLDER / "jobs"


def _list_folders(config: UiConfig) -> list[JobFolder]:
    return [job for job in list_job_folders(_locate_jobs(config)) if has_no_link(job.path, Path(config.folder))]


def _read_job(config: UiConfig, folder: JobFolder) -> FineTuneJob:
    history = folder.read_history()
    if history.end or is_locked(folder.lock):
        return read_job(folder, history, history.end)
    ray_message: str | None = ""
    if config.cluster_address and history.attempt_events[0].is_ray_job:
        ray_message = None  # without an answer, a job must not become resumable
        with suppress(ClusterError):
            ray_message = find_ray_job_end(folder, history.attempt)
    if ray_message is None:
        return read_job(folder, history, None)
    if folder.read_history() != history:  # the runner has ended normally after the first read
        return _read_job(config, folder)
    exit_event = folder.describe_exit(exit_code=None)
    if ray_message:
        exit_event.error += f" Ray reports: {ray_message}"
    return read_job(folder, history, exit_event)


def _check_state(job: FineTuneJob, action: str, allowed: tuple[str, ...]) -> None:
    if job.state not in allowed:
        remedy = "Wait until it has written its checkpoint." if job.state == "stopping" else ""
        raise RequestError(job.record.id, f"cannot be {action}, because its state is {job.state}.", remedy)


def _request_stop(job: FineTuneJob, phase: JobState) -> None:
    job.folder.append(phase)
    if job.state == "running" and (job.run.path / MARKER).is_file():  # the training may have outlived its runner
        (job.run.path / STOP_FILE).touch()


def _start_attempt(config: UiConfig, folder: JobFolder, record: JobRecord) -> None:
    """Queues an attempt and starts its runner. If the runner does not start, the job has failed."""
    with lock_file(folder.lock, wait_s=_EXIT_WAIT_S) as lock:
        folder.append("queued", is_ray_job=config.cluster_address is not None)
        write_atomically(folder.path / RECORD_FILE, record.model_dump_json(indent=1))  # a new job becomes visible
        attempt = folder.read_history().attempt
        try:
            if config.cluster_address:
                submit_ray_job(folder, attempt)
            else:
                start_process(folder, attempt, lock)
        except (ClusterError, OSError) as error:
            folder.append("failed", error=f"The job could not be started. {error}")

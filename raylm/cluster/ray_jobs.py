"""Support for running under `ray job submit`, where the working directory is temporary and shutdown has a deadline.

Ray unpacks `--working-dir` into a folder whose name is a hash of all files, and deletes it after the job. Workers need
absolute paths into this folder. Files that outlive the job store relative paths instead, which also work in the next
job and in the folder that the job was submitted from.
"""

import logging
import os
import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from raylm.errors import RunDirError
from raylm.utils.display import is_ray_job

logger = logging.getLogger(__name__)

IGNORE_FILE = ".rayignore"
STOP_WAIT_VARIABLE = "RAY_JOB_STOP_WAIT_TIME_S"
DEFAULT_STOP_WAIT_S = 3
"""Ray's default time between SIGTERM and SIGKILL in `ray job stop`."""
_JOB_PATH = re.compile(r"/.*?/runtime_resources/working_dir_files/[^/]+(?:/(?P<relative>.*))?")


def read_stop_wait_s() -> int | None:
    """Returns the seconds after which `ray job stop` kills this process, or None if it is not the driver of a job.

    The job's supervisor enforces this timeout, and the driver inherits the supervisor's environment variable.
    """
    if not is_ray_job():
        return None
    value = os.environ.get(STOP_WAIT_VARIABLE, "").strip()
    return int(value) if value.isdecimal() else DEFAULT_STOP_WAIT_S


def is_in_job_folder(path: str | Path) -> bool:
    """Returns whether a path is in the temporary working directory of a job."""
    return _JOB_PATH.fullmatch(os.path.abspath(path)) is not None


def exclude_from_uploads(folder: Path) -> None:
    """Keeps one of raylm's output folders out of `--working-dir`, which Ray limits to 100 MiB.

    A .gitignore would work too, but Git and `hf upload` would then skip the model and any files that the user adds.
    """
    # An existing file may have been edited. On a full disk, the caller's own writes report the problem.
    with suppress(OSError), (folder / IGNORE_FILE).open("x") as file:
        file.write("# Written by raylm. To upload this folder with `ray job submit`, remove the next line.\n*\n")


def suggest_upload(path: str | Path) -> str:
    """Returns a hint about upload rules for a file that's missing from a job's working directory, or "" otherwise."""
    local = os.path.expanduser(path)
    if "://" in local or not is_in_job_folder(local):
        return ""
    return (
        f"Ray doesn't upload what a .gitignore or {IGNORE_FILE} excludes, such as raylm's output folders. "
        "Check the path and those rules, or use an absolute path on shared storage."
    )


def make_job_paths_relative(value: Any) -> Any:
    """Rewrites any paths into a job's working directory as relative paths, throughout a JSON value. Also handles
    `file.py:name`, and works in the job's workers too."""
    if isinstance(value, Mapping):
        return {key: make_job_paths_relative(inner) for key, inner in value.items()}
    if isinstance(value, list | tuple):
        return type(value)(make_job_paths_relative(inner) for inner in value)
    match = _JOB_PATH.fullmatch(value) if isinstance(value, str) else None
    if match is None:
        return value
    return match["relative"] or "."


def check_outlasts_job(output: str | Path, setting: str, *, is_default: bool = False) -> None:
    """Raises RunDirError if an output is inside a job's working directory, which Ray deletes afterward.

    Args:
        setting: The setting to name in the message.
        is_default: Whether the files are written by default, like evaluation results. If so, it only warns.
    """
    path = os.path.abspath(Path(output).expanduser())
    if "://" in str(output) or not is_in_job_folder(path):
        return
    error = RunDirError(
        setting,
        f"{make_job_paths_relative(path)} is in a Ray job's temporary folder and would be deleted with it.",
        "Use an absolute path on shared storage.",
    )
    if not is_default:
        raise error
    logger.warning("%s", error)


def check_shared_folder(folder: str, remedy: str) -> None:
    """Raises RunDirError if a job's workers would write to a relative or temporary folder. Even without
    `--working-dir`, a job's folder exists on only one node."""
    if is_ray_job() and not Path(folder).expanduser().is_absolute():
        raise RunDirError("output", f"{folder} is a relative path, but a Ray job runs in a temporary folder.", remedy)
    check_outlasts_job(folder, "output")


def warn_about_job_files(paths: Iterable[str]) -> None:
    """Warns about a run's relative paths, which may refer to different files in another working directory."""
    for path in paths:
        if "://" not in path and not os.path.isabs(path):
            logger.warning("The run read %s from its Ray job's folder. Using %s.", path, os.path.abspath(path))

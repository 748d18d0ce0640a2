"""Decides which job may write to a run or sweep in object storage, where there are no locks.

A job takes over by writing its token to a marker, and only then reads what it continues. Checking that marker before a
write isn't enough, since the write can be delayed for minutes. So a job uploads to a folder of its own, checks, and has
the storage copy the files into place. A newer job deletes that folder, and late copies fail. It costs a copy per file.
Deletions can't be staged, so they run within `check_before_writes`, which leaves only one request's time for a race.
"""

import secrets
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial

from raylm.errors import TakenOverError
from raylm.storage.paths import AnyPath, delete_path
from raylm.storage.remote_path import RemotePath
from raylm.storage.retries import check_before_writes
from raylm.utils.threads import map_in_threads

UPLOAD_PREFIX = ".raylm-upload-"


def claim(marker: AnyPath, token: str) -> None:
    """Makes the job with this token the only writer of the marker's folder."""
    marker.write_bytes(token.encode())
    with check_before_writes(partial(check_claim, marker, token)):
        cancel_uploads(marker.parent)


def check_claim(marker: AnyPath, token: str) -> None:
    """Raises TakenOverError if another job has claimed the marker's folder since."""
    if not (marker.is_file() and marker.read_text() == token):
        raise explain_takeover(marker.parent)


def explain_takeover(folder: AnyPath) -> TakenOverError:
    """Returns the error for a replaced job. It must not suggest resuming, which would stop the newer job in turn."""
    remedy = "Let that job finish, or give each job its own output."
    return TakenOverError(str(folder), "was deleted or taken over by a newer job.", remedy)


def cancel_uploads(folder: AnyPath) -> None:
    """Deletes what other jobs have uploaded to a folder but not yet put in place."""
    for staging in folder.glob(f"{UPLOAD_PREFIX}*"):
        delete_path(staging)


@contextmanager
def open_staging(folder: RemotePath, suffix: str = "") -> Iterator[RemotePath]:
    """Yields a new hidden folder in `folder` to upload to. After an interruption, it's left for the next job."""
    staging = folder / f"{UPLOAD_PREFIX}{secrets.token_hex(8)}{suffix}"
    try:
        yield staging
    except TakenOverError:
        staging.delete()
        raise
    staging.delete()


def write_as_owner(folder: RemotePath, contents: Mapping[str, bytes], check: Callable[[], None]) -> None:
    """Writes small files by relative path, the last one after all others, unless `check` raises TakenOverError."""
    if not contents:
        check()
        return
    *names, last = contents
    with open_staging(folder) as staging:
        list(map_in_threads(lambda name: (staging / name).write_bytes(contents[name]), contents))
        check()
        list(map_in_threads(lambda name: publish(staging / name, folder / name), names))
        publish(staging / last, folder / last)


def publish(staged: RemotePath, target: RemotePath) -> None:
    """Copies an uploaded file into place. Raises TakenOverError if a newer job has deleted it."""
    try:
        staged.copy_to(target)
    except FileNotFoundError:
        raise explain_takeover(target.parent) from None

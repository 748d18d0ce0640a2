"""File locks, so that only one process writes to a run, a sweep or the output of `raylm generate`.

The operating system releases a lock when its process ends, even after SIGKILL, so there are no stale locks.
"""

import fcntl
import glob
import logging
import os
import platform
import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO

from raylm.cluster.ray_jobs import exclude_from_uploads
from raylm.errors import RunDirError

logger = logging.getLogger(__name__)

_POLL_S = 0.2
_OPEN_FLAGS = os.O_RDWR | os.O_APPEND | os.O_CREAT | os.O_NOFOLLOW


def lock_file(path: Path, *, wait_s: float = 0.0) -> IO[str]:
    """Locks a file and writes this process's id to it, creating the file and its folder if needed.

    Args:
        wait_s: Maximum time to wait for another process.

    Returns:
        The open file; closing it releases the lock.

    Raises:
        RunDirError: Another process holds the lock, or the file is a link or cannot be written.
    """
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        file = os.fdopen(os.open(path, _OPEN_FLAGS, 0o666), "a+", encoding="utf-8")
    except OSError as error:
        if os.path.islink(path):
            raise RunDirError(str(path), "is a link, so locking it would overwrite its target.", "Delete it.") from None
        raise RunDirError(str(path.parent), f"cannot be written: {error.strerror}.", "Choose another folder.") from None
    deadline = time.monotonic() + wait_s
    while True:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            break
        except BlockingIOError:
            # `is_locked` holds a shared lock for a moment, and `raylm ui` calls it every few seconds.
            if time.monotonic() < deadline or not is_locked(path):
                time.sleep(_POLL_S)
                continue
            file.seek(0)
            holder = file.read().strip() or "another process"
            file.close()
            raise RunDirError(
                str(path.parent), f"is in use by {holder}.", "Wait for it, stop it, or choose another folder."
            ) from None
        except OSError as error:  # some shared file systems have no locks
            logger.warning(
                "%s cannot be locked (%s): make sure that no other process writes to it", path.parent, error.strerror
            )
            break
    file.truncate(0)
    file.write(f"process {os.getpid()} on {platform.node()}, started {time.strftime('%Y-%m-%d %H:%M:%S %Z')}\n")
    file.flush()
    return file


def is_locked(path: Path) -> bool:
    """Returns whether another process holds the lock of a file. True if the file system has no locks."""
    try:
        with path.open() as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except FileNotFoundError:
        return False
    except OSError:
        return True
    return False


@contextmanager
def work_folder(target: Path, before_removal: Callable[[Path], None] = lambda folder: None) -> Iterator[Path]:
    """Yields a new hidden folder next to `target` for incomplete files, and removes it at the end.

    First removes unlocked folders left by killed processes on any node.

    Args:
        before_removal: Called with each folder.
    """
    for leftover in target.parent.glob(f".{glob.escape(target.name)}.*/lock"):
        if not is_locked(leftover):
            before_removal(leftover.parent)
            shutil.rmtree(leftover.parent, ignore_errors=True)
    folder = target.with_name(f".{target.name}.{time.time_ns()}")
    lock = lock_file(folder / "lock")
    exclude_from_uploads(folder)
    try:
        yield folder
    finally:
        before_removal(folder)
        lock.close()  # on network file systems, an open file would keep the folder
        shutil.rmtree(folder, ignore_errors=True)

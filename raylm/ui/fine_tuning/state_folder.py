"""Paths, IDs and locking for the hidden folder that holds uploads and jobs."""

import math
import re
import secrets
from pathlib import Path
from typing import IO

from raylm.errors import RunDirError
from raylm.storage.locks import lock_file

STATE_FOLDER = ".raylm-ui"
GPU_LOCK = f"{STATE_FOLDER}/gpu.lock"
"""Locked while a chat or an evaluation has this machine's GPUs. Jobs stay queued until it's free."""
EVALUATIONS_FOLDER = "evals"
"""Holds the Evaluate button's results. For the folder `runs`, that's where `raylm evaluate` writes by default."""


def create_id(prefix: str) -> str:
    """Returns a new id, such as `file-0123456789abcdef`."""
    return f"{prefix}-{secrets.token_hex(8)}"


def is_id(text: str, prefix: str) -> bool:
    """Returns whether a string has `create_id`'s format, and so is safe to use in a path."""
    return re.fullmatch(rf"{prefix}-[0-9a-f]{{16}}", text) is not None


def has_no_link(path: Path, folder: Path) -> bool:
    """Returns whether a path in the runs folder is free of symlinks, which could point outside it."""
    return path.resolve() == folder.resolve() / path.relative_to(folder)


def check_no_link(path: Path, folder: Path) -> None:
    """Raises RunDirError unless `has_no_link` is true."""
    if not has_no_link(path, folder):
        raise RunDirError(str(path), "is a link, which the web UI doesn't follow.", "Replace it with a copy.")


def lock_state(folder: Path) -> IO[str]:
    """Waits until no other thread or server changes the jobs of a folder. Closing the result releases the lock."""
    check_no_link(folder / STATE_FOLDER, folder)
    return lock_file(folder / STATE_FOLDER / "lock", wait_s=math.inf)

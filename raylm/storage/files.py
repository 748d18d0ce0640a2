"""Writes small files atomically, locates the user's cache and detects Git LFS pointers."""

import os
import uuid
from pathlib import Path

LFS_POINTER = (
    "is a Git LFS pointer, not the file itself.",
    "Run `git lfs install` and `git lfs pull` in its repository, or download the file.",
)
"""Problem and remedy of a file that Git has checked out without its content."""
LFS_START = b"version https://git-lfs."
"""First bytes of a Git LFS pointer."""


def get_user_cache(kind: str = "models") -> Path:
    """Returns the user's cache folder for one kind of file."""
    base = os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache"
    return Path(base) / "raylm" / kind


def is_lfs_pointer(start: bytes) -> bool:
    """Returns whether a file's first bytes mark it as a Git LFS pointer. Pass at least `len(LFS_START)` bytes."""
    return start.startswith(LFS_START)


def write_atomically(path: Path, data: str | bytes) -> None:
    """Writes a temporary file and renames it, so that other processes read either the old or the complete new content.

    Several threads, processes and nodes may write the same file. Text is encoded as UTF-8.

    Raises:
        OSError: The file can't be written.
    """
    partial = path.with_name(f".{path.name}.{uuid.uuid4().hex}")
    try:
        partial.write_bytes(data.encode() if isinstance(data, str) else data)
        partial.replace(path)
    except OSError as error:
        partial.unlink(missing_ok=True)
        error.filename = error.filename or str(path)  # a full disk is noticed after opening the file
        raise

"""Writes small files atomically, locates the user's cache and detects Git LFS pointers."""

import os
import tempfile
import uuid
from contextlib import suppress
from pathlib import Path

from raylm.errors import RunDirError

LFS_POINTER = (
    "is a Git LFS pointer, not the file itself.",
    "Run `git lfs install` and `git lfs pull` in its repository, or download the file.",
)
"""Problem and remedy of a file that Git has checked out without its content."""
LFS_START = b"version https://git-lfs."
"""First bytes of a Git LFS pointer."""


def name_user_cache() -> str:
    """Returns the name of this user's cache folder."""
    return f"raylm-{os.geteuid()}"


def locate_user_cache() -> Path:
    """Returns the cache's path on this node, without creating it. Users get one each, because labs share HF_HOME."""
    for base in filter(None, (os.environ.get("HF_HOME"), os.environ.get("XDG_CACHE_HOME") or "~/.cache")):
        root = Path(os.path.expandvars(os.path.expanduser(base)), name_user_cache()).absolute()
        existing = next(path for path in (root, *root.parents) if os.path.exists(path))
        if os.access(existing, os.W_OK):  # not a trial write, or a full disk would move the cache mid-run
            break
    return root


CACHE_VARIABLES = ("HF_HOME", "XDG_CACHE_HOME")
"""The environment variables that decide where the cache is."""


def get_user_cache(kind: str = "models") -> Path:
    """Returns the cache folder for one kind of file, after closing the cache to other users.

    Raises:
        RunDirError: The cache can't be written, or another user has created it.
    """
    root = locate_user_cache()
    remedy = "Set HF_HOME to a folder that you can write to. To keep using shared models, set HF_HUB_CACHE too."
    try:
        root.mkdir(mode=0o700, parents=True, exist_ok=True)
        with tempfile.TemporaryFile(dir=root) as probe:
            owner = os.fstat(probe.fileno()).st_uid  # network file systems may map this user to another ID
    except OSError as error:
        raise RunDirError(str(root), f"cannot be used for raylm's cache: {error.strerror}.", remedy) from None
    for path in (root, root / kind):
        if os.path.lexists(path) and path.lstat().st_uid != owner:
            raise RunDirError(str(path), "belongs to another user, so it can't hold your cache.", remedy)
    with suppress(OSError):  # mounted buckets have no permissions
        root.chmod(0o700)  # `chmod -R` and Kubernetes' fsGroup reopen it
    return root / kind


def is_lfs_pointer(start: bytes) -> bool:
    """Returns whether a file's first bytes mark it as a Git LFS pointer. Pass at least `len(LFS_START)` bytes."""
    return start.startswith(LFS_START)


def flush_to_disk(path: Path) -> None:
    """Makes a file's content, or a folder's list of names, survive a power loss."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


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

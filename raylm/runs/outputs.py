"""Lets a command's output be a URI: it's written to a local folder, then uploaded.

Object storage can't rename a folder, so a model's configuration goes last, and a partial upload can't be loaded. The
cost is room for the output in the node's cache.
"""

import socket
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from raylm.cluster.ray_jobs import IGNORE_FILE
from raylm.errors import ConfigError, StorageError
from raylm.models.files.download import MODEL_CONFIGS
from raylm.storage.files import get_user_cache
from raylm.storage.filesystem import RUN_SCHEMES, format_path, get_scheme
from raylm.storage.locks import work_folder
from raylm.storage.remote_path import AnyPath, RemotePath, copy_file, list_names
from raylm.storage.urls import hide_secrets, to_local_path


def parse_output(output: str | Path) -> AnyPath:
    """Returns a path or URI from the user. Raises RaylmError for a URI that can't hold an output."""
    location = str(output)
    if not get_scheme(location):
        return to_local_path(location)
    if get_scheme(location) not in RUN_SCHEMES:
        raise ConfigError(format_path(location), "can't hold an output.", "Use a path, or an s3:// or gs:// URI.")
    if hide_secrets(location) != location:
        remedy = "Remove it: credentials come from the environment."
        raise ConfigError(format_path(location), "has a password or an option that may be a secret.", remedy)
    return RemotePath.from_url(location)


def is_occupied(target: AnyPath) -> bool:
    """Returns whether there's a file at `target`, or a folder that isn't empty."""
    return target.is_file() or any(name != IGNORE_FILE for name in list_names(target))


def check_uploads(folder: AnyPath) -> None:
    """Raises StorageError if a folder is in object storage, and this node can't write to it."""
    if isinstance(folder, RemotePath):
        probe = folder / f".raylm-{uuid.uuid4().hex}"
        probe.write_bytes(b"")
        probe.delete()


@contextmanager
def stage_output(target: AnyPath, *, may_exist: bool = False) -> Iterator[Path]:
    """Yields the local path to write a file or folder to. For a URI, it's uploaded when the block succeeds.

    Raises:
        StorageError: The upload failed, or something else has taken the URI. The message says where the result is.
    """
    if isinstance(target, Path):
        yield target
        return
    cache = get_user_cache("outputs")
    with work_folder(cache / "staged") as work:
        staged = work / "output" / (target.name.strip(".") or "output")
        staged.parent.mkdir()
        yield staged
        try:
            if not may_exist and is_occupied(target):
                raise StorageError(str(target), "has files that this command must not replace.")
            upload_output(staged, target)
        except StorageError as error:
            kept = staged.rename(cache / f"{time.time_ns()}-{staged.name}")
            remedy = f"The result is in {kept} on {socket.gethostname()}: copy it from there. {error.remedy}"
            raise StorageError(error.where, error.problem, remedy.strip()) from None


def upload_output(source: Path, target: RemotePath, check: Callable[[], None] = lambda: None) -> None:
    """Uploads a file or folder. Raises StorageError if that keeps failing.

    Args:
        check: Called before each of a folder's files.
    """
    if source.is_file():
        _upload_file(source, target)
        return
    files = [path for path in source.rglob("*") if path.is_file() and path.name != IGNORE_FILE]
    for file in sorted(files, key=lambda path: path.name in MODEL_CONFIGS):
        check()
        _upload_file(file, target / file.relative_to(source).as_posix())


def _upload_file(file: Path, target: RemotePath) -> None:
    earlier = target.read_version() if target.is_file() else None
    try:
        copy_file(file, target)
    except BaseException:
        # Arrow can't abort an upload, and publishes what it has so far.
        if target.is_file() and target.read_version() != earlier:
            target.delete()
        raise

"""Lets a command's output be a URI: it's written to a local folder, then uploaded.

Object storage can't rename a folder, so its files are uploaded beside the old ones, and then copied into place
(runs/ownership.py). A model's configuration is removed first and written last, so a mixture can't be loaded. The cost
is room for the output in the node's cache, and briefly for a second copy in the bucket.
"""

import socket
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from raylm.cluster.ray_jobs import IGNORE_FILE
from raylm.errors import ConfigError, StorageError, TakenOverError
from raylm.models.files.download import MODEL_CONFIGS
from raylm.models.files.folder import list_model_files
from raylm.models.files.licenses import list_licenses
from raylm.runs.ownership import UPLOAD_PREFIX, explain_takeover, open_staging, publish
from raylm.storage.files import get_user_cache
from raylm.storage.filesystem import RUN_SCHEMES, format_path, get_scheme
from raylm.storage.locks import work_folder
from raylm.storage.paths import AnyPath, copy_file, list_names, parse_as_given
from raylm.storage.remote_path import RemotePath
from raylm.storage.retries import check_before_writes
from raylm.storage.urls import hide_secrets
from raylm.utils.threads import map_in_threads

_MAX_COPY_BYTES = 5 * 2**30
_NEW = ".new"
"""Ends the name of an upload to an empty folder. As long as it's there, the folder holds nothing worth keeping."""


def parse_output(output: str | Path) -> AnyPath:
    """Returns a path or URI from the user. Raises RaylmError for a URI that can't hold an output."""
    location = str(output)
    if get_scheme(location) not in ("", *RUN_SCHEMES):
        raise ConfigError(format_path(location), "can't hold an output.", "Use a path, or an s3:// or gs:// URI.")
    if hide_secrets(location) != location:
        remedy = "Remove it: credentials come from the environment."
        raise ConfigError(format_path(location), "has a password or an option that may be a secret.", remedy)
    return parse_as_given(location)


def is_occupied(target: AnyPath) -> bool:
    """Returns whether there's a file at `target`, or a folder with more than an interrupted command's leftovers."""
    if target.is_file():
        return True
    names = set(list_names(target))
    uploads = {name for name in names if name.startswith(UPLOAD_PREFIX)}
    return bool(names - uploads - {IGNORE_FILE}) and not any(name.endswith(_NEW) for name in uploads)


def check_uploads(folder: AnyPath) -> None:
    """Raises StorageError if a folder is in object storage, and this node can't write to it."""
    if isinstance(folder, RemotePath):
        probe = folder / f"{UPLOAD_PREFIX}{uuid.uuid4().hex}"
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
            if staged.is_file():
                upload_file(staged, target)
            else:
                upload_folder(staged, target, is_new=not may_exist)
        except (StorageError, TakenOverError) as error:
            kept = staged.rename(cache / f"{time.time_ns()}-{staged.name}")
            remedy = f"The result is in {kept} on {socket.gethostname()}: copy it from there. {error.remedy}"
            raise StorageError(error.where, error.problem, remedy.strip()) from None


def upload_folder(
    source: Path, target: RemotePath, *, is_new: bool = False, check: Callable[[], None] = lambda: None
) -> None:
    """Uploads a folder, which replaces any model at `target`. The user's own files there are kept.

    Args:
        is_new: Whether the next command may replace the files if this one is interrupted.
        check: Called before each try of a change. Raises TakenOverError if this job was replaced.

    Raises:
        StorageError: The upload keeps failing.
        TakenOverError: Another job has uploaded to `target` in the meantime.
    """
    files = [path for path in source.rglob("*") if path.is_file() and path.name != IGNORE_FILE]
    sizes = {file.relative_to(source).as_posix(): file.stat().st_size for file in files}
    with open_staging(target, _NEW if is_new else "") as staging, check_before_writes(check):
        for name in sizes:
            copy_file(source / name, staging / name)
        _swap(source, staging, sizes)


def _swap(source: Path, staging: RemotePath, sizes: dict[str, int]) -> None:
    target = staging.parent
    stored = target.list_sizes()
    model = {path.name for path in list_model_files(target)}
    edited = {"README.md", *(path.name for path in list_licenses(target))}.intersection(stored) - model
    other_uploads = {name.partition("/")[0] for name in stored if name.startswith(UPLOAD_PREFIX)} - {staging.name}
    # A newer job can't cancel an upload whose first file is still on its way.
    was_filled = bool(model) and staging.name.endswith(_NEW) and not any(name.endswith(_NEW) for name in other_uploads)
    if was_filled or any(f"{staging.name}/{name}" not in stored for name in sizes):
        raise explain_takeover(target)
    for name in (*other_uploads, *model.intersection(MODEL_CONFIGS)):
        (target / name).delete()

    def place(name: str) -> None:
        if sizes[name] <= _MAX_COPY_BYTES:
            publish(staging / name, target / name)
        else:
            upload_file(source / name, target / name)

    list(map_in_threads(place, sizes.keys() - edited.union(MODEL_CONFIGS)))
    for name in stored.keys() - sizes.keys():
        if name.partition("/")[0] in model:
            (target / name).delete()
    for name in sizes.keys() & MODEL_CONFIGS:
        place(name)


def upload_file(file: Path, target: RemotePath) -> None:
    """Uploads a file. Raises StorageError if that keeps failing."""
    earlier = target.read_version() if target.is_file() else None
    try:
        copy_file(file, target)
    except BaseException:
        # Arrow can't abort an upload, and publishes what it has so far.
        if target.is_file() and target.read_version() != earlier:
            target.delete()
        raise

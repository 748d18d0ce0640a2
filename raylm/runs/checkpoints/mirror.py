"""Copies checkpoints to a second folder or to object storage (`checkpoint.mirror`).

checkpoint.json is written last and deleted first, so incomplete copies are recognized. When the run deletes a
checkpoint, its copy is deleted too. Other copies are kept: after a disk failure, the mirror may have the only copy of
the best checkpoint.
"""

import logging
import re
import shutil
import socket
import time
import uuid
from pathlib import Path
from typing import TYPE_CHECKING

from raylm.errors import CheckpointError, RaylmError, RunDirError
from raylm.runs.checkpoints.layout import (
    META_FILE,
    CheckpointMeta,
    list_checkpoints,
    open_state,
    parse_meta,
    read_meta,
    remove_checkpoint,
)
from raylm.utils.filesystem import format_path, get_basename, get_scheme, join_url, resolve_filesystem

if TYPE_CHECKING:
    from pyarrow.fs import FileSystem

logger = logging.getLogger(__name__)

ATTEMPTS = 6  # they take half a minute, in which a server can restart
_COPY_BYTES = 8 * 2**20
_CHECK_ACCESS = "Check the URI and the credentials."


def check_unused(uri: str) -> None:
    """Raises CheckpointError if a mirror already has checkpoints, because a new run would mix with them."""
    if (newest := find_newest_in_mirror(uri)) is not None:
        raise CheckpointError(
            format_path(uri),
            f"contains checkpoints of another run, the newest {Path(newest).name.partition('?')[0]}.",
            "Choose another checkpoint.mirror, delete them, or continue their run with training.resume=auto.",
        )


def check_writable(uri: str) -> None:
    """Raises CheckpointError if a mirror cannot be written. A missing bucket looks empty when it is read."""
    try:
        filesystem, base = _resolve(uri)
        probe = f"{base}/.raylm-{uuid.uuid4().hex}"
        filesystem.create_dir(base, recursive=True)
        filesystem.open_output_stream(probe).close()
        filesystem.delete_file(probe)
    except OSError as error:
        raise CheckpointError(format_path(uri), f"cannot be written: {error}.", _CHECK_ACCESS) from None


class Mirror:
    """Copies each new checkpoint. Training continues if a copy fails. The next checkpoint, and finally the end of the
    run, retries it."""

    def __init__(self, uri: str, root: Path) -> None:
        """uri: destination, a folder or a URI of object storage. root: folder with the checkpoints of the run."""
        self._uri = uri
        self._root = root
        self._known = {path.name for path in list_checkpoints(root)}
        self._newest = max(list_checkpoints(root), default=None)
        self._problem = "it was not copied"  # the previous attempt may have ended before the copy

    def update(self, path: Path) -> None:
        """Copies a new checkpoint and all others that are missing. path: the newest checkpoint."""
        self._newest = path
        self._problem = ""
        try:
            self._copy_all(path)
        except (OSError, RaylmError) as error:
            self._problem = str(error)
            logger.warning("%s is not in %s yet: %s", path.name, format_path(self._uri), error)

    def close(self) -> None:
        """Called at the end of the run. Raises CheckpointError if the newest checkpoint could not be copied."""
        if self._newest is not None and self._problem:
            self.update(self._newest)
        if self._newest is not None and self._problem:
            raise CheckpointError(
                format_path(self._uri),
                f"does not hold the newest checkpoint: {self._problem}.",
                f"It is stored in {self._newest} on {socket.gethostname()}: copy it, unless nodes share the folder.",
            )

    def _copy_all(self, newest: Path) -> None:
        local_paths = list_checkpoints(self._root)
        self._known |= {path.name for path in local_paths}
        for attempt in range(ATTEMPTS):
            try:
                filesystem, base = _resolve(self._uri)
                mirrored_names = _list_complete(filesystem, base)
                # A run that continues from an earlier step writes the later checkpoints again.
                for name in {name for name in mirrored_names if name >= newest.name}:
                    if name != newest.name or not is_copy(newest, join_url(self._uri, name)):
                        _delete(filesystem, f"{base}/{name}")
                        mirrored_names.remove(name)
                for path in local_paths:
                    if path.name not in mirrored_names:
                        _upload(filesystem, f"{base}/{path.name}", path)
                for name in (mirrored_names & self._known) - {path.name for path in local_paths}:
                    _delete(filesystem, f"{base}/{name}")
                return
            except OSError:
                if attempt + 1 == ATTEMPTS:
                    raise
                time.sleep(2**attempt)


def find_newest_in_mirror(uri: str) -> str | None:
    """Returns the URI of the newest complete checkpoint in a mirror, or None. Raises CheckpointError."""
    names = _list_names(uri)
    return join_url(uri, names[-1]) if names else None


def list_mirrored_metas(uri: str) -> list[CheckpointMeta]:
    """Returns the descriptions of the complete checkpoints in a mirror, oldest first. Raises CheckpointError."""
    return [read_mirrored_meta(join_url(uri, name)) for name in _list_names(uri)]


def _list_names(uri: str) -> list[str]:
    try:
        return sorted(_list_complete(*_resolve(uri)))
    except OSError as error:
        raise CheckpointError(format_path(uri), f"cannot be read: {error}.", _CHECK_ACCESS) from None


def is_copy(path: Path, uri: str) -> bool:
    """Returns whether a local checkpoint is complete and equals the one at a URI. checkpoint.json has the digests
    of all files."""
    filesystem, base = _resolve(uri)
    try:
        with filesystem.open_input_stream(f"{base}/{META_FILE}") as source:
            return path in list_checkpoints(path.parent) and source.read() == (path / META_FILE).read_bytes()
    except FileNotFoundError:
        return False


def read_mirrored_meta(uri: str) -> CheckpointMeta:
    """Reads checkpoint.json of a checkpoint in a mirror. Raises CheckpointError."""
    try:
        filesystem, base = _resolve(uri)
        with filesystem.open_input_stream(f"{base}/{META_FILE}") as source:
            return parse_meta(source.read(), format_path(uri))
    except FileNotFoundError:
        raise CheckpointError(format_path(uri), "is not a complete checkpoint.", "Choose another one.") from None
    except OSError as error:
        raise CheckpointError(format_path(uri), f"cannot be read: {error}.", _CHECK_ACCESS) from None


def is_stored(uri: str) -> bool:
    """Returns whether object storage has a file. Raises CheckpointError."""
    from pyarrow import fs

    try:
        filesystem, path = _resolve(uri)
        return bool(filesystem.get_file_info(path).type == fs.FileType.File)
    except OSError as error:
        raise CheckpointError(format_path(uri), f"cannot be read: {error}.", _CHECK_ACCESS) from None


def fetch_checkpoint(uri: str, root: Path) -> Path:
    """Copies a checkpoint from a mirror to `root` and verifies it. Raises CheckpointError."""
    from pyarrow import fs

    name = get_basename(uri)
    target = root / name
    scratch = root / f".{name}.fetched"
    shutil.rmtree(scratch, ignore_errors=True)
    try:
        filesystem, base = _resolve(uri)
        if filesystem.get_file_info(f"{base}/{META_FILE}").type != fs.FileType.File:
            raise CheckpointError(format_path(uri), "is not a complete checkpoint.", "Choose another one.")
        scratch.mkdir(parents=True)
        fs.copy_files(base, str(scratch), source_filesystem=filesystem, destination_filesystem=fs.LocalFileSystem())
        open_state(scratch, read_meta(scratch))
        remove_checkpoint(target)
        scratch.rename(target)
    except OSError as error:
        raise CheckpointError(format_path(uri), f"cannot be copied to {root}: {error}.") from None
    finally:
        shutil.rmtree(scratch, ignore_errors=True)
    return target


def copy_results(folder: Path, uri: str, *, pattern: str = "**/*") -> None:
    """Copies results of a run to object storage: the files in a folder that match a pattern. Raises RunDirError."""
    filesystem, base = _resolve(uri)
    files = [path for path in folder.glob(pattern) if path.is_file() and path.name[0] != "."]
    try:
        for file in sorted(files, key=lambda path: path.name == "config.json"):  # last, so that the model is complete
            with file.open("rb") as source, filesystem.open_output_stream(f"{base}/{file.relative_to(folder)}") as copy:
                shutil.copyfileobj(source, copy, _COPY_BYTES)
    except OSError as error:
        location = f"{folder} on {socket.gethostname()}."
        raise RunDirError(format_path(uri), f"cannot be written: {error}.", f"The files are in {location}") from None


def _resolve(uri: str) -> "tuple[FileSystem, str]":
    from pyarrow import fs

    if get_scheme(uri):
        return resolve_filesystem(uri)
    return fs.LocalFileSystem(), str(Path(uri).expanduser().absolute())


def _list_complete(filesystem: "FileSystem", base: str) -> set[str]:
    """Returns the names of the complete checkpoints in a folder. Those in subfolders belong to other runs."""
    from pyarrow import fs

    files = filesystem.get_file_info(fs.FileSelector(base, recursive=True, allow_not_found=True))
    paths = [info.path.rsplit("/", 2) for info in files if info.base_name == META_FILE]
    return {folder for parent, folder, _ in paths if re.fullmatch(r"step-\d+", folder) and parent == base.rstrip("/")}


def _upload(filesystem: "FileSystem", target: str, path: Path) -> None:
    filesystem.create_dir(target, recursive=True)
    # In a folder, unlike in object storage, a file exists before it is complete.
    unfinished = f"{target}/.{META_FILE}"
    for file in sorted(path.iterdir(), key=lambda file: file.name == META_FILE):
        destination = unfinished if file.name == META_FILE else f"{target}/{file.name}"
        with file.open("rb") as source, filesystem.open_output_stream(destination) as copy:
            shutil.copyfileobj(source, copy, _COPY_BYTES)
    filesystem.move(unfinished, f"{target}/{META_FILE}")


def _delete(filesystem: "FileSystem", target: str) -> None:
    filesystem.delete_file(f"{target}/{META_FILE}")
    filesystem.delete_dir(target)

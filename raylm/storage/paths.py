"""Parses a location into a path on disk or in object storage, and has the operations that differ between the two.

Parse where a location comes in, and pass the path on. It only becomes text again (`to_location`) for settings, results
and nodes that may be unable to connect.
"""

import os
import shutil
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import TypeVar

from raylm.storage.files import flush_to_disk, write_atomically
from raylm.storage.filesystem import get_scheme
from raylm.storage.remote_path import CHUNK_BYTES, Chunks, RemotePath
from raylm.storage.urls import to_local_path

AnyPath = Path | RemotePath
PathT = TypeVar("PathT", bound=AnyPath)


def parse_path(location: str | AnyPath) -> AnyPath:
    """Returns a URL as a RemotePath, and anything else as an absolute local path without links."""
    return parse_as_given(location).resolve()


def parse_as_given(location: str | AnyPath) -> AnyPath:
    """Like `parse_path`, but a local path stays relative and keeps its links."""
    if isinstance(location, RemotePath):
        return location
    return RemotePath.from_url(str(location)) if get_scheme(str(location)) else to_local_path(location)


def to_location(path: AnyPath) -> str:
    """Returns a string for `parse_path`. Unlike `str`, it keeps a URL's options."""
    return path.url if isinstance(path, RemotePath) else str(path)


def relate_paths(folder: AnyPath, start: AnyPath) -> str:
    """Returns a folder's path from another, so that both can move together, or "" if either is in a bucket."""
    if isinstance(folder, Path) and isinstance(start, Path):
        return os.path.relpath(folder.resolve(), start.resolve())
    return ""


def read_file_version(file: AnyPath) -> str:
    """Returns a string that changes when a file is replaced."""
    if isinstance(file, RemotePath):
        return file.read_version()
    status = file.stat()
    return f"{status.st_size}:{status.st_mtime_ns}"


def read_file_size(file: AnyPath) -> int:
    """Returns a file's size in bytes."""
    return file.read_size() if isinstance(file, RemotePath) else file.stat().st_size


def list_names(folder: AnyPath) -> list[str]:
    """Returns the sorted names of a folder's entries, or none if it's missing."""
    try:
        entries = folder.glob("*") if isinstance(folder, RemotePath) else folder.iterdir()
        return sorted(entry.name for entry in entries)
    except FileNotFoundError:
        return []


def list_sizes(folder: AnyPath) -> dict[str, int]:
    """Returns the bytes in every file below a folder, by relative path. Only links directly in the folder are followed,
    since a run's `checkpoints` may lead to a larger disk."""
    if isinstance(folder, RemotePath):
        return folder.list_sizes()
    sizes = {}
    for entry in folder.glob("*"):
        nested = (Path(parent, name) for parent, _, names in os.walk(entry) for name in names)
        for file in nested if os.path.isdir(entry) else [entry]:
            with suppress(OSError):  # a running job deletes its old checkpoints
                sizes[file.relative_to(folder).as_posix()] = file.lstat().st_size
    return sizes


def write_file(file: AnyPath, data: bytes) -> None:
    """Writes a file so that other processes read either its old or its complete new content."""
    if isinstance(file, RemotePath):
        file.write_bytes(data)
    else:
        write_atomically(file, data)


def write_chunks(file: AnyPath, chunks: Chunks, *, durable: bool = False) -> None:
    """Writes a file that needn't fit in memory. A `durable` one survives a power loss."""
    if isinstance(file, RemotePath):
        file.write_chunks(chunks)
    else:
        with file.open("wb") as stream:
            stream.writelines(chunks())
        if durable:
            flush_to_disk(file)


def move_file(source: AnyPath, target: AnyPath) -> None:
    """Moves a file within a disk or bucket. Even after a power loss, the target is never incomplete."""
    if isinstance(source, RemotePath):
        assert isinstance(target, RemotePath)
        source.copy_to(target)
        source.delete()
    else:
        assert isinstance(target, Path)
        flush_to_disk(source)
        source.replace(target)


def copy_file(source: AnyPath, target: AnyPath) -> None:
    """Uploads, downloads or copies a file."""

    def read_chunks() -> Iterator[bytes]:  # a generator, so that the source isn't blamed for a full disk
        with source.open("rb") as file:
            while chunk := file.read(CHUNK_BYTES):
                yield chunk

    write_chunks(target, read_chunks)


def delete_path(path: AnyPath) -> None:
    """Deletes a file, a link or a folder, if it exists."""
    if isinstance(path, RemotePath):
        path.delete()
    elif path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)

"""A path in object storage with the methods of `pathlib.Path` that raylm uses, so the same code handles both.
Runs, datasets and caches all go through it, and it hides the differences between providers. Every request is
repeated if it fails (retries.py), so callers never retry.

A missing file raises FileNotFoundError, as it does on disk. Any other failure raises StorageError, which is not an
OSError, so an outage is never mistaken for a missing or incomplete file.
"""

import errno
import fnmatch
import io
import os
import posixpath
import re
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, BinaryIO, Literal, TypeVar, cast

from raylm.errors import StorageError
from raylm.storage.filesystem import (
    ARROW_SCHEMES,
    BUFFER_BYTES,
    describe_io_error,
    format_path,
    get_basename,
    get_object_key,
    get_scheme,
    join_url,
    resolve_filesystem,
    sign_in,
    with_key,
)
from raylm.storage.range_reader import RangeReader
from raylm.storage.retries import send, write_check

if TYPE_CHECKING:
    from pyarrow import NativeFile
    from pyarrow.fs import FileInfo, FileSystem

CHUNK_BYTES = 64 * 2**20
"""How much is transferred at a time."""

_SETTLED_S = 60
_settled_versions: dict[tuple[str, int, int], str] = {}
"""(URL, size, modification time) -> version, for objects too old to be replaced without getting a new time."""

T = TypeVar("T")
Chunks = Callable[[], Iterable[bytes | memoryview]]
"""Returns a file's content from its start, each time it's called."""


@dataclass(frozen=True, slots=True)
class RemotePath:
    """A file or folder in object storage. `str` leaves out the URL's options."""

    url: str = field(repr=False)
    _filesystem: "FileSystem" = field(compare=False, repr=False)
    _path: str

    @classmethod
    def from_url(cls, url: str) -> "RemotePath":
        """Returns the path for a URL. Paths that are derived from it share its connections."""
        if get_scheme(url) not in ARROW_SCHEMES:
            raise StorageError(
                format_path(url), "is not in object storage.", f"Use a folder, or {', '.join(ARROW_SCHEMES)}."
            )
        return cls(with_key(url, get_object_key(url).rstrip("/")), *resolve_filesystem(url))

    def __reduce__(self) -> tuple[Callable[[str], "RemotePath"], tuple[str]]:
        return RemotePath.from_url, (self.url,)  # each node connects with its own endpoint and credentials

    def __str__(self) -> str:
        return format_path(self.url)

    def __truediv__(self, name: str) -> "RemotePath":
        return RemotePath(join_url(self.url, name), self._filesystem, f"{self._path}/{name}")

    @property
    def name(self) -> str:
        """The last part of the path."""
        return get_basename(self.url)

    @property
    def parent(self) -> "RemotePath":
        """The folder that contains this path."""
        url = with_key(self.url, posixpath.dirname(get_object_key(self.url)))
        return RemotePath(url, self._filesystem, posixpath.dirname(self._path))

    def is_file(self) -> bool:
        """Returns whether there's a file at this path."""
        return bool(self._read(self._request_info).is_file)

    def is_dir(self) -> bool:
        """Returns whether there's a folder at this path."""
        return bool(self._read(self._request_info).type.name == "Directory")

    def is_symlink(self) -> bool:
        """Returns False: object storage has no links."""
        return False

    def resolve(self) -> "RemotePath":
        """Returns this path, which is already absolute."""
        return self

    def mkdir(self, *, parents: bool, exist_ok: bool) -> None:
        """Does nothing: a folder appears with its first file."""

    def glob(self, pattern: str) -> "list[RemotePath]":
        """Returns the entries of this folder whose names match a pattern."""
        return [self / info.base_name for info in self._list() if fnmatch.fnmatchcase(info.base_name, pattern)]

    def list_sizes(self) -> dict[str, int]:
        """Returns the size in bytes of every file below this folder, by relative path."""
        files = [info for info in self._request_listing(recursive=True) if info.is_file]
        return {posixpath.relpath(info.path, self._path): info.size for info in files}

    def list_folders(self) -> list[str]:
        """Returns the names of the folders in this folder."""
        return [info.base_name for info in self._list() if not info.is_file]

    def list_versions(self, files: re.Pattern[str], folders: re.Pattern[str]) -> dict[str, str]:
        """Returns the `read_version` of the matching files here and in matching subfolders, by relative path."""
        versions = {}
        for info in self._list():
            entry = self / info.base_name
            if info.is_file and files.fullmatch(info.base_name):
                key = (entry.url, info.size, info.mtime_ns)
                versions[entry.name] = _settled_versions.get(key) or entry.read_version()
                if time.time() - info.mtime.timestamp() > _SETTLED_S:
                    _settled_versions[key] = versions[entry.name]
            elif not info.is_file and folders.fullmatch(info.base_name):
                for name, version in entry.list_versions(files, folders).items():
                    versions[f"{entry.name}/{name}"] = version
        return versions

    def read_size(self) -> int:
        """Returns the file's size in bytes."""
        return int(self._read_info().size)

    def read_version(self) -> str:
        """Returns a string that changes with the file's content: its ETag, or else its size and time."""
        with self._read(self._request_file) as file:
            if etag := _find_etag(file):
                return etag
        info = self._read_info()
        return f"{info.size}:{info.mtime_ns}"

    def open_reader(self) -> io.RawIOBase:
        """Returns a seekable file for the caller to close. Unlike with `open`, a failed read raises OSError."""
        return _Reader(self, self._read(self._request_file))

    @contextmanager
    def open(self, mode: Literal["rb"]) -> Iterator[BinaryIO]:
        """Opens the file for reading. An upload can't continue after a failure, so it takes `write_chunks`."""
        with self._explain_errors("read"), self.open_reader() as file:
            yield cast(BinaryIO, file)

    def read_bytes(self, start: int = 0, count: int | None = None) -> bytes:
        """Returns the file's content, or `count` bytes from `start` on."""

        def download() -> bytes:
            with self._request_file() as file:
                if start:  # on Google Cloud, every seek is a request
                    file.seek(start)
                return bytes(file.read(count))

        return self._read(download)

    def read_text(self) -> str:
        """Returns the file's content as text."""
        return self.read_bytes().decode()

    def write_bytes(self, data: bytes) -> None:
        """Replaces the file's content."""
        self.write_chunks(lambda: [data])

    def write_chunks(self, chunks: Chunks) -> None:
        """Replaces the file's content. After a failure, a part of it may be visible."""

        def upload() -> None:
            batches = _join_chunks(chunks())
            batch = next(batches)
            system = self._filesystem if len(batch) < BUFFER_BYTES else resolve_filesystem(self.url, is_slow=True)[0]
            with system.open_output_stream(self._path, None) as file:
                file.write(batch)
                for batch in batches:
                    file.flush()  # or Arrow would queue the whole file in memory
                    file.write(batch)

        self._send("written", upload)

    def copy_to(self, target: "RemotePath") -> None:
        """Has the storage copy the file within its bucket, in one step. S3 allows that up to 5 GiB."""
        is_missing = False

        def copy() -> None:
            nonlocal is_missing
            try:
                resolve_filesystem(self.url, is_slow=True)[0].copy_file(self._path, target._path)
            except OSError:
                is_missing = not self._request_info().is_file
                if not is_missing:
                    raise

        target._send("written", copy)
        if is_missing:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(self))

    def delete(self) -> None:
        """Deletes the file or folder, if it exists."""

        def remove() -> None:
            with suppress(FileNotFoundError):
                info = self._request_info()
                if info.is_file:
                    self._filesystem.delete_file(self._path)
                elif info.type.name == "Directory":
                    self._filesystem.delete_dir(self._path)

        self._send("deleted", remove)

    def _read(self, request: Callable[[], T]) -> T:
        return self._send("read", request)

    def _send(self, action: str, request: Callable[[], T]) -> T:
        def check_and_request() -> T:
            sign_in(self._filesystem, self._path)
            if action != "read":
                write_check.get()()
            return request()

        with self._explain_errors(action):
            return send(self.url, check_and_request, self._request_info)

    def _request_info(self) -> "FileInfo":
        return self._filesystem.get_file_info(self._path)

    def _request_file(self) -> "NativeFile":
        file = self._filesystem.open_input_file(self._path)
        if file.closed:  # on Google Cloud, Arrow drops the error, and any use would raise ValueError
            raise OSError("the request for its content failed")
        return file

    def _read_info(self) -> "FileInfo":
        info = self._read(self._request_info)
        if not info.is_file:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(self))
        return info

    def _list(self) -> "list[FileInfo]":
        """Returns the files and folders directly in this folder."""
        from pyarrow.fs import FileInfo, FileType

        if self._filesystem.type_name != "gcs":
            return self._request_listing(recursive=False)
        # On Google Cloud, Arrow omits folders that have no marker object, so they're derived from the keys below them.
        entries = {}
        for info in self._request_listing(recursive=True):
            name, separator, _ = info.path.removeprefix(f"{self._path}/").partition("/")
            if name:
                entry = FileInfo(f"{self._path}/{name}", FileType.Directory) if separator else info
                entries[name, entry.is_file] = entry
        return list(entries.values())

    def _request_listing(self, *, recursive: bool) -> "list[FileInfo]":
        from pyarrow.fs import FileSelector

        selector = FileSelector(self._path, allow_not_found=True, recursive=recursive)
        return list(self._read(partial(self._filesystem.get_file_info, selector)))

    @contextmanager
    def _explain_errors(self, action: str) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            cause = error
            if isinstance(error, FileNotFoundError):
                if action == "read":
                    raise
                cause = OSError("there is no such bucket or file")
            problem = f"cannot be {action}: {describe_io_error(cause)}."
            raise StorageError(str(self), problem, "Check the URI, the credentials and the connection.") from cause


class _Reader(RangeReader):
    """An open object. After a failure, it's opened again and read from the same position."""

    def __init__(self, path: RemotePath, file: "NativeFile") -> None:
        super().__init__(self._download, file.size())
        self._path = path
        self._file = file
        self._etag = _find_etag(file)
        self._has_failed = False

    def close(self) -> None:
        self._file.close()
        super().close()

    def _download(self, start: int, stop: int) -> bytes:
        return send(self._path.url, partial(self._request_range, start, stop), self._path._request_info)

    def _request_range(self, start: int, stop: int) -> bytes:
        if self._has_failed:
            self._file = self._path._request_file()
            if _find_etag(self._file) != self._etag:
                raise OSError("it was replaced while it was being read")
        self._has_failed = True
        if self._file.tell() != start:  # on Google Cloud, every seek is a request
            self._file.seek(start)
        data: bytes = self._file.read(stop - start)
        self._has_failed = False
        return data


def _find_etag(file: "NativeFile") -> str | None:
    return next((str(value) for name, value in file.metadata().items() if name.lower() == "etag"), None)


def _join_chunks(chunks: Iterable[bytes | memoryview]) -> Iterator[bytearray]:
    """Yields at least one batch. On Google Cloud, every write is a request."""
    batch = bytearray()
    for chunk in chunks:
        if len(batch) >= CHUNK_BYTES:
            yield batch
            batch = bytearray()
        batch += chunk
    yield batch

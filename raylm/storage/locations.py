"""Lists, opens and identifies a dataset's files, with one class for each kind of place: disk, object storage, the web
and the Hub. Callers ask a `Location` for what they need, never for its kind. Parsing doesn't connect.
"""

import glob
import hashlib
import os
import re
import shutil
import tempfile
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from io import RawIOBase
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO, cast

from raylm.cluster.ray_jobs import is_in_job_folder
from raylm.errors import DataError
from raylm.storage import hub_files
from raylm.storage.filesystem import (
    ARROW_SCHEMES,
    BUFFER_BYTES,
    CONNECT_S,
    WEB_SCHEMES,
    as_data_error,
    as_os_error,
    check_url,
    format_path,
    get_compression,
    get_object_key,
    get_scheme,
    with_key,
)
from raylm.storage.remote_path import RemotePath

if TYPE_CHECKING:
    from fsspec import AbstractFileSystem
    from pyarrow import NativeFile

_SAMPLE_BYTES = 65536
_WEB_SILENCE_S = 60


@dataclass(frozen=True, slots=True)
class FoundFiles:
    """The names of a folder's files, relative to it, or of a pattern's matches. `locate` gives each a path or URL."""

    where: str
    names: Sequence[str]
    locate: Callable[[str], str]
    is_folder: bool = False


@dataclass(frozen=True)
class Location(ABC):
    """A file, folder or pattern. Methods raise OSError if it can't be read, or DataError if it can't be used at all."""

    path: str

    is_on_disk = False
    """Whether opening and rereading are cheap, and other nodes may not see it."""
    is_published = False
    """Whether it's a Hub dataset's: it has revisions, none of which can change, and the user can't edit it."""
    can_seek = True
    buffer_bytes = BUFFER_BYTES

    @abstractmethod
    def find_files(self, revision: str | None) -> FoundFiles:
        """Returns the files here, sorted. Raises ValueError for an invalid pattern."""

    def describe_absence(self, wanted: str) -> str:
        """Returns the problem of having none of the wanted files."""
        return f"has no {wanted}"

    @abstractmethod
    def open(self) -> RawIOBase:
        """Opens the file for unbuffered reading."""

    def open_random_access(self) -> "BinaryIO | NativeFile":
        """Opens the file for random access, which Parquet needs."""
        return cast("BinaryIO", self.open())

    @abstractmethod
    def find_size(self) -> int | None:
        """Returns the file's size in bytes, or None if it takes a download."""

    @abstractmethod
    def read_version(self) -> str:
        """Returns a string that changes with the file, or "" if a web server doesn't tell."""

    def read_strict_version(self) -> str:
        """Like `read_version`, but no edit escapes it, and it may change without one."""
        return self.read_version()


class _Disk(Location):
    is_on_disk = True
    buffer_bytes = _SAMPLE_BYTES

    def find_files(self, revision: str | None) -> FoundFiles:
        local = Path(self.path).expanduser().absolute()
        if local.is_dir():
            names = [str(file.relative_to(local)) for file in sorted(local.rglob("*")) if file.is_file()]
            return FoundFiles(self.path, names, lambda name: _resolve_links(local / name), is_folder=True)
        names = [str(local)] if local.exists() else sorted(glob.glob(os.path.expanduser(self.path), recursive=True))
        return FoundFiles(self.path, list(filter(os.path.isfile, names)), lambda name: _resolve_links(Path(name)))

    def describe_absence(self, wanted: str) -> str:
        is_folder = Path(self.path).expanduser().is_dir()
        return f"the folder contains no {wanted}" if is_folder else "there is no such file or folder"

    def open(self) -> RawIOBase:
        return open(self.path, "rb", buffering=0)

    def open_random_access(self) -> "NativeFile":
        import pyarrow as pa

        return pa.OSFile(self.path)

    def find_size(self) -> int:
        with as_data_error(self.path, "read"):
            return os.path.getsize(os.path.expanduser(self.path))

    def read_version(self) -> str:
        """Ray unpacks a job's files with a new time, so a checksum of all bytes takes the time's place there."""
        with as_data_error(self.path, "read"), open(self.path, "rb") as file:
            status = os.stat(self.path)
            digest = hashlib.sha256(file.read(_SAMPLE_BYTES))
            file.seek(max(_SAMPLE_BYTES, status.st_size - _SAMPLE_BYTES))
            digest.update(file.read(_SAMPLE_BYTES))
            version = status.st_mtime_ns
            if is_in_job_folder(self.path):
                file.seek(0)
                version = int(hashlib.file_digest(file, "sha256").hexdigest()[:16], 16)
        return f"{status.st_size}:{version}:{digest.hexdigest()}"

    def read_strict_version(self) -> str:
        return f"{self.read_version()}:{os.stat(self.path).st_ctime_ns}"  # no program can set this time


class _Bucket(Location):
    def find_files(self, revision: str | None) -> FoundFiles:
        if (scheme := get_scheme(self.path)) not in ARROW_SCHEMES:
            known = ", ".join(f"{name}://" for name in (hub_files.HUB_SCHEME, *ARROW_SCHEMES, *WEB_SCHEMES))
            raise DataError(format_path(self.path), f"URLs with {scheme}:// are not supported.", f"Supported: {known}.")
        if RemotePath.from_url(self.path).is_file():
            return FoundFiles(self.path, [self.path], str)
        key = get_object_key(self.path).rstrip("/")
        prefix = re.split(r"[^/]*[*\[]", key, maxsplit=1)[0]  # the folders before the first wildcard
        folder = RemotePath.from_url(with_key(self.path, prefix))
        names = sorted(folder.list_sizes())
        if pattern := key.removeprefix(prefix):
            names = [name for name in match_names(pattern, names) if "/." not in f"/{name}"]
        return FoundFiles(self.path, names, lambda name: (folder / name).url, is_folder=not pattern)

    def describe_absence(self, wanted: str) -> str:
        return f"there is no such object, and no folder with {wanted}"

    def open(self) -> RawIOBase:
        with as_os_error():
            return RemotePath.from_url(self.path).open_reader()

    def find_size(self) -> int:
        with as_data_error(self.path, "read"):
            return RemotePath.from_url(self.path).read_size()

    def read_version(self) -> str:
        with as_data_error(self.path, "read"):
            return RemotePath.from_url(self.path).read_version()


class _Web(Location):
    can_seek = False  # not every server supports partial requests

    def find_files(self, revision: str | None) -> FoundFiles:
        return FoundFiles(self.path, [self.path], str)

    def open(self) -> RawIOBase:
        with as_os_error():
            check_url(self.path)
            return cast("RawIOBase", self._connect().open(self.path, "rb", block_size=0))

    def open_random_access(self) -> BinaryIO:
        copy = tempfile.TemporaryFile()  # noqa: SIM115  (the reader closes it)
        with self.open() as stream:
            shutil.copyfileobj(stream, copy, BUFFER_BYTES)
        copy.seek(0)
        return copy

    def find_size(self) -> None:
        return None

    def read_version(self) -> str:
        with as_data_error(self.path, "read"):
            info = self._connect().info(self.path)
        marks = [str(info[name]) for name in ("ETag", "Last-Modified", "Content-MD5", "Digest") if info.get(name)]
        return ":".join([str(info.get("size")), *marks]) if marks else ""

    def _connect(self) -> "AbstractFileSystem":
        import fsspec
        from aiohttp import ClientTimeout

        # By default, aiohttp limits a download to five minutes, and decompresses .gz files with a Content-Encoding.
        timeout = ClientTimeout(total=None, sock_connect=CONNECT_S, sock_read=_WEB_SILENCE_S)
        options = {"timeout": timeout, "auto_decompress": not get_compression(self.path)}
        return fsspec.filesystem(get_scheme(self.path), client_kwargs=options)


class _Hub(Location):
    is_published = True

    def find_files(self, revision: str | None) -> FoundFiles:
        if os.path.isabs(folder := self.path.partition("://")[2]):  # `load_dataset` also takes a local folder
            return _Disk(folder).find_files(revision)
        repository, inner = hub_files.split_hub_url(self.path)
        try:
            urls = hub_files.list_hub_files(repository, revision or hub_files.get_commit(self.path))
        except ConnectionError as error:
            remedy = "Check the name and `revision`."
            raise DataError(format_path(self.path), f"cannot be listed: {error}.", remedy) from None
        prefix = f"{inner}/" if inner else ""
        if names := [name.removeprefix(prefix) for name in urls if name.startswith(prefix)]:
            return FoundFiles(self.path, names, lambda name: urls[prefix + name], is_folder=True)
        return FoundFiles(self.path, match_names(inner, urls), urls.__getitem__)

    def open(self) -> RawIOBase:
        return hub_files.open_hub_file(self.path)

    def find_size(self) -> int:
        return hub_files.find_hub_entry(self.path).size

    def read_version(self) -> str:
        return hub_files.get_commit(self.path) or ""


_KINDS: dict[str, type[Location]] = {"": _Disk, hub_files.HUB_SCHEME: _Hub, **dict.fromkeys(WEB_SCHEMES, _Web)}


def parse_location(path: str) -> Location:
    """Returns the location of a path or URL."""
    return _KINDS.get(get_scheme(path), _Bucket)(path)


def match_names(pattern: str, names: Iterable[str]) -> list[str]:
    """Returns the names that match a glob pattern. Raises ValueError for an invalid pattern."""
    from fsspec.utils import glob_translate

    return list(filter(re.compile(glob_translate(pattern)).match, names))


def _resolve_links(file: Path) -> str:
    """Returns a file's real path, unless that loses its extension: `hf download` links to blobs that have none."""
    target = file.resolve()
    return str(target if target.suffix else file.parent.resolve() / file.name)

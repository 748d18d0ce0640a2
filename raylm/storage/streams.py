"""Reads a dataset's files wherever they are: on disk, in object storage, on the web (through fsspec) or on the Hub."""

import shutil
import tempfile
from io import RawIOBase
from typing import TYPE_CHECKING, BinaryIO, cast

from raylm.storage.filesystem import (
    ARROW_SCHEMES,
    BUFFER_BYTES,
    CONNECT_S,
    WEB_SCHEMES,
    as_data_error,
    as_os_error,
    check_url,
    get_compression,
    get_scheme,
)
from raylm.storage.hub_files import HUB_SCHEME, find_hub_entry, get_commit, open_hub_file
from raylm.storage.paths import parse_path, read_file_size, read_file_version
from raylm.storage.remote_path import RemotePath

if TYPE_CHECKING:
    from fsspec import AbstractFileSystem
    from pyarrow import NativeFile

_WEB_SILENCE_S = 60


def open_object(path: str) -> RawIOBase:
    """Opens a file on disk, in object storage, on the Hub or on the web for unbuffered reading.

    Raises:
        OSError: The file is missing or can't be accessed.
        DataError: The URL contains a password or was saved without its query, or a Hub download won't fit on disk.
    """
    if not get_scheme(path):
        return open(path, "rb", buffering=0)
    if get_scheme(path) == HUB_SCHEME:
        return open_hub_file(path)
    with as_os_error():
        if get_scheme(path) in WEB_SCHEMES:
            check_url(path)
            return _open_web(path).open(path, "rb", block_size=0)
        return RemotePath.from_url(path).open_reader()


def open_random_access(path: str) -> "BinaryIO | NativeFile":
    """Opens a file for random access, which Parquet needs.

    Web files are first copied to the temporary folder, because not every server supports partial requests.

    Raises:
        OSError: The file can't be read.
        DataError: Its location can't be used.
    """
    import pyarrow as pa

    if not get_scheme(path):
        return pa.OSFile(path)
    if get_scheme(path) not in WEB_SCHEMES:
        return cast("BinaryIO", open_object(path))
    copy = tempfile.TemporaryFile()  # noqa: SIM115  (the reader closes it)
    with open_object(path) as stream:
        shutil.copyfileobj(stream, copy, BUFFER_BYTES)
    copy.seek(0)
    return copy


def read_version(path: str) -> str:
    """Returns a string that changes when the object or file changes; empty if a web server sends no such information.

    Raises:
        OSError: The file can't be read.
        DataError: Its location can't be used.
    """
    if get_scheme(path) == HUB_SCHEME:
        return get_commit(path) or ""
    with as_os_error():
        if get_scheme(path) in WEB_SCHEMES:
            info = _open_web(path).info(path)
            marks = [str(info[name]) for name in ("ETag", "Last-Modified", "Content-MD5", "Digest") if info.get(name)]
            return ":".join([str(info.get("size")), *marks]) if marks else ""
        return read_file_version(parse_path(path))


def find_size(path: str) -> int | None:
    """Returns a file's size in bytes, or None for a web URL.

    Raises:
        DataError: A file on disk or in object storage can't be accessed.
        OSError: A Hub file can't be looked up.
    """
    if get_commit(path):
        return find_hub_entry(path).size
    if get_scheme(path) not in ("", *ARROW_SCHEMES):
        return None
    with as_data_error(path, "read"):
        return read_file_size(parse_path(path))


def _open_web(path: str) -> "AbstractFileSystem":
    import fsspec
    from aiohttp import ClientTimeout

    # By default, aiohttp limits a download to five minutes, and decompresses .gz files with a Content-Encoding.
    timeout = ClientTimeout(total=None, sock_connect=CONNECT_S, sock_read=_WEB_SILENCE_S)
    is_packed = bool(get_compression(path))
    return fsspec.filesystem(get_scheme(path), client_kwargs={"timeout": timeout, "auto_decompress": not is_packed})

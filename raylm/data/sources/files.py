"""Finds and opens dataset files: local files, objects in object storage, and files on the web.

Compressed files (.gz, .zst, .bz2) are decompressed when they are read.
"""

import glob
import hashlib
import io
import re
from pathlib import Path

from raylm.data.schema import RowProblem
from raylm.errors import DataError
from raylm.utils.files import LFS_POINTER, LFS_START, is_lfs_pointer
from raylm.utils.filesystem import (
    ARROW_SCHEMES,
    BUFFER_BYTES,
    WEB_SCHEMES,
    as_os_error,
    describe_io_error,
    format_path,
    get_object_key,
    get_scheme,
    open_object,
    read_version,
    resolve_filesystem,
    with_key,
)
from raylm.utils.ray_jobs import is_in_job_folder

HUB_SCHEME = "hf"
COMPRESSIONS = {".gz": "gzip", ".zst": "zstd", ".bz2": "bz2"}
_SAMPLE_BYTES = 65536
_DECOMPRESSED_BUFFER_BYTES = 2**20


def get_suffix(path: str) -> str:
    """Returns the file extension without that of the compression: `.jsonl` for `a/b.jsonl.gz?x=y`."""
    suffixes = [suffix.lower() for suffix in Path(get_object_key(path)).suffixes]
    return next((suffix for suffix in reversed(suffixes) if suffix not in COMPRESSIONS), "")


def expand_path(path: str, suffixes: tuple[str, ...], setting: str) -> list[str]:
    """Returns the files of a path: the file itself, the files in a folder (recursive, sorted, with one of the
    suffixes), or the matches of a pattern.

    Hidden files are omitted. Raises DataError, which mentions the setting, if there are no files.
    """
    scheme = get_scheme(path)
    if scheme in WEB_SCHEMES:
        return [path]
    if scheme and scheme not in ARROW_SCHEMES:
        known = ", ".join(f"{name}://" for name in (HUB_SCHEME, *ARROW_SCHEMES, *WEB_SCHEMES))
        raise DataError(format_path(path), f"URLs with {scheme}:// are not supported.", f"Supported: {known}.")
    try:
        with as_os_error():
            if scheme:
                files = _expand_remote(path, suffixes)
            else:
                files = _expand_local(path, suffixes)
    except (OSError, ValueError) as error:  # ValueError: a pattern such as a**.json
        raise DataError(
            format_path(path), f"cannot be listed: {describe_io_error(error)}.", "Check the URL and credentials."
        ) from None
    if not files:
        kinds = f"dataset files ({', '.join(suffixes)})"
        if scheme:
            problem = f"there is no such object, and no folder with {kinds}"
        elif Path(path).expanduser().is_dir():
            problem = f"the folder contains no {kinds}"
        else:
            problem = "there is no such file or folder"
        raise DataError(format_path(path), f"{problem}.", f"Check {setting}.")
    return files


def _expand_local(path: str, suffixes: tuple[str, ...]) -> list[str]:
    local = Path(path).expanduser()
    if local.is_dir():
        files = sorted(file for file in local.rglob("*") if _is_dataset_file(str(file.relative_to(local)), suffixes))
    elif local.exists():
        files = [local]
    else:
        files = [Path(name) for name in sorted(glob.glob(str(local), recursive=True))]
    return [str(file.resolve()) for file in files if file.is_file()]


def _expand_remote(path: str, suffixes: tuple[str, ...]) -> list[str]:
    from fsspec.utils import glob_translate
    from pyarrow import fs

    filesystem, inner_path = resolve_filesystem(path)
    if filesystem.get_file_info(inner_path).type == fs.FileType.File:
        return [path]
    folder = re.split(r"[^/]*[*\[]", inner_path, maxsplit=1)[0].rstrip("/")  # the part before the first wildcard
    entries = filesystem.get_file_info(fs.FileSelector(folder, recursive=True, allow_not_found=True))
    names = sorted(entry.path for entry in entries if entry.type == fs.FileType.File)
    if folder == inner_path:
        names = [name for name in names if _is_dataset_file(name[len(folder) + 1 :], suffixes)]
    else:
        matches = re.compile(glob_translate(inner_path)).match
        names = [name for name in names if matches(name) and "/." not in name[len(folder) :]]
    return [with_key(path, name.partition("/")[2]) for name in names]


def _is_dataset_file(relative: str, suffixes: tuple[str, ...]) -> bool:
    return get_suffix(relative) in suffixes and not any(part.startswith((".", "_")) for part in Path(relative).parts)


def open_bytes(path: str) -> io.BufferedReader:
    """Returns a stream of the uncompressed bytes of a file. Raises OSError, DataError, and RowProblem for a Git LFS
    pointer."""
    import pyarrow as pa

    stream = io.BufferedReader(open_object(path), BUFFER_BYTES)
    try:
        if is_lfs_pointer(stream.peek(len(LFS_START))):
            raise RowProblem(*LFS_POINTER)
    except BaseException:
        stream.close()
        raise
    compression = COMPRESSIONS.get(Path(get_object_key(path)).suffix.lower())
    if not compression:
        return stream
    return io.BufferedReader(pa.CompressedInputStream(stream, compression), _DECOMPRESSED_BUFFER_BYTES)


def check_readable(path: str) -> None:
    """Raises DataError if a file cannot be opened."""
    if get_scheme(path) == HUB_SCHEME:
        return
    try:
        open_object(path).close()
    except OSError as error:
        raise DataError(
            format_path(path), f"cannot be read: {describe_io_error(error)}.", "Check the path and permissions."
        ) from None


def get_file_size(path: str) -> int | None:
    """Returns the size of a local file. None for other files and compressed ones, whose uncompressed size is
    unknown."""
    if get_scheme(path) or Path(path).suffix.lower() in (*COMPRESSIONS, ".parquet"):
        return None
    return Path(path).stat().st_size


def fingerprint_file(path: str) -> str:
    """Returns a string that changes when the file changes. Raises DataError.

    For local files it consists of size, modification time, and a digest of the beginning and end; for others see
    `read_version`. Ray unpacks the files of a job with a new time, so a checksum of all bytes takes its place there.
    """
    if get_scheme(path):
        try:
            return read_version(path)
        except OSError as error:
            raise DataError(
                format_path(path), f"cannot be read: {describe_io_error(error)}.", "Check the URL."
            ) from None
    status = Path(path).stat()
    digest = hashlib.sha256()
    with open(path, "rb") as file:
        digest.update(file.read(_SAMPLE_BYTES))
        file.seek(max(_SAMPLE_BYTES, status.st_size - _SAMPLE_BYTES))
        digest.update(file.read(_SAMPLE_BYTES))
        version = status.st_mtime_ns
        if is_in_job_folder(path):
            file.seek(0)
            version = int(hashlib.file_digest(file, "sha256").hexdigest()[:16], 16)
    return f"{status.st_size}:{version}:{digest.hexdigest()}"


def strip_time(fingerprint: str) -> str:
    """Removes the modification time from the fingerprint of a local file, so that a copy has the same fingerprint."""
    return re.sub(r"^(\d+):\d+:([0-9a-f]{64})$", r"\1:\2", fingerprint)

"""Finds and opens dataset files: local files, objects in object storage, and files on the web or the Hub.

Compressed files (.gz, .zst, .bz2) are decompressed when they are read.
"""

import glob
import hashlib
import io
import os
import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from raylm.cluster.ray_jobs import is_in_job_folder, suggest_upload
from raylm.data.problems import RowProblem
from raylm.errors import DataError, join_names
from raylm.storage.files import LFS_POINTER, LFS_START, is_lfs_pointer
from raylm.storage.filesystem import (
    ARROW_SCHEMES,
    BUFFER_BYTES,
    WEB_SCHEMES,
    as_data_error,
    as_os_error,
    describe_io_error,
    format_path,
    get_compression,
    get_object_key,
    get_scheme,
    get_suffix,
    with_key,
)
from raylm.storage.hub_files import HUB_SCHEME, get_commit, list_hub_files, split_hub_url
from raylm.storage.remote_path import RemotePath
from raylm.storage.streams import open_object, read_version

README = "README.md"
_ABOUT_DATASET = re.compile(r"(^|/)(readme([._-][^/]*)?|licen[cs]e)\.(md|txt)$", re.IGNORECASE)
_HIDDEN = re.compile(r"(^|/)(\.|~\$|_[^./]*$)")
"""Also matches Excel's lock files, and markers such as _SUCCESS."""
_SAMPLE_BYTES = 65536
_DECOMPRESSED_BUFFER_BYTES = 2**20
IMAGE_SUFFIX = re.compile(r"\.(jpe?g|jfif|jp2|png|gif|webp|bmp|tiff?|p[gp]m|heic|avif)\b", re.IGNORECASE)
_IMAGE_FILE = re.compile(rf".+{IMAGE_SUFFIX.pattern}(\?\S+)?\Z", re.IGNORECASE)
_EMBEDDED_IMAGE = re.compile(r"data:(image/|;base64,(iVBORw|/9j/|R0lGOD|Qk|SUkq|TU0AK|UklGR.{6}XRUJQ))")
"""Binary cells have no media type, so this matches how PNG, JPEG, GIF, BMP, TIFF and WebP files start."""


@dataclass(frozen=True, slots=True)
class Listing:
    """The files at a dataset's path.

    Attributes:
        where: The path, for messages.
        paths: Each file's absolute path or URL, by name. A folder's names are relative to it, and include its README.
        unread: The names of the other files, unless they're hidden.
    """

    where: str
    paths: dict[str, str]
    is_folder: bool = False
    unread: Sequence[str] = ()

    @property
    def is_on_hub(self) -> bool:
        """Whether the files belong to a Hugging Face Hub dataset."""
        return get_scheme(self.where) == HUB_SCHEME

    def locate(self, name: str) -> str:
        """Returns a file's path or URL. Raises DataError if the folder's metadata names a file that isn't listed."""
        if name not in self.paths:
            raise DataError(self.where, f"{name} is missing or has an unsupported type.", "Download or convert it.")
        return self.paths[name]


def expand_path(path: str, suffixes: tuple[str, ...], setting: str, *, revision: str | None = None) -> Listing:
    """Expands a file, folder or pattern into a list of files. Folders are searched recursively for the given suffixes,
    and the results are sorted.

    Hidden files are omitted.

    Args:
        revision: Branch, tag or commit of a Hub dataset.

    Raises:
        DataError: There are no files. The message mentions the setting.
    """
    scheme = get_scheme(path)
    if scheme in WEB_SCHEMES:
        return Listing(format_path(path), {path: path})
    if scheme and scheme not in (HUB_SCHEME, *ARROW_SCHEMES):
        known = ", ".join(f"{name}://" for name in (HUB_SCHEME, *ARROW_SCHEMES, *WEB_SCHEMES))
        raise DataError(format_path(path), f"URLs with {scheme}:// are not supported.", f"Supported: {known}.")
    try:
        with as_os_error():
            if scheme == HUB_SCHEME:
                listing = _expand_hub(path, suffixes, revision)
            elif scheme:
                listing = _expand_remote(path, suffixes)
            else:
                listing = _expand_local(path, suffixes)
    except (OSError, ValueError) as error:  # ValueError: a pattern such as a**.json
        raise DataError(
            format_path(path), f"cannot be listed: {describe_io_error(error)}.", "Check the URL and credentials."
        ) from None
    if listing.paths.keys() <= {README}:
        kinds = f"dataset files ({', '.join(suffixes)})"
        if scheme == HUB_SCHEME:
            problem = f"has no {kinds}"
        elif scheme:
            problem = f"there is no such object, and no folder with {kinds}"
        elif Path(path).expanduser().is_dir():
            problem = f"the folder contains no {kinds}"
        else:
            problem = "there is no such file or folder"
        if listing.unread:
            problem = f"has no {kinds}, only {join_names(listing.unread)}"
        remedy = suggest_upload(path) or f"Check {setting}."
        if re.fullmatch(r"[\w-]+/[\w-]+(\.\d[\w.-]*)?", path) and not Path(path).parent.exists():
            remedy += f" For a dataset on the Hugging Face Hub, write hf://{path}."
        raise DataError(format_path(path), f"{problem}.", remedy)
    return listing


def match_names(pattern: str, names: Iterable[str]) -> list[str]:
    """Returns the names that match a glob pattern. Raises ValueError for an invalid pattern."""
    from fsspec.utils import glob_translate

    return list(filter(re.compile(glob_translate(pattern)).match, names))


def is_image(text: str) -> bool:
    """Returns whether a text is an embedded image, or a path or URL with an image's extension."""
    return bool(_EMBEDDED_IMAGE.match(text) or _IMAGE_FILE.match(text))


def _expand_local(path: str, suffixes: tuple[str, ...]) -> Listing:
    local = Path(path).expanduser().absolute()
    if local.is_dir():
        names = [str(file.relative_to(local)) for file in sorted(local.rglob("*")) if file.is_file()]
        return _list_folder(path, names, lambda name: _resolve_links(local / name), suffixes)
    names = [str(local)] if local.exists() else sorted(glob.glob(os.path.expanduser(path), recursive=True))
    return _list_matches(path, {name: _resolve_links(Path(name)) for name in names if os.path.isfile(name)})


def _resolve_links(file: Path) -> str:
    """Returns a file's real path, unless that loses its extension: `hf download` links to blobs that have none."""
    target = file.resolve()
    return str(target if target.suffix else file.parent.resolve() / file.name)


def _expand_hub(path: str, suffixes: tuple[str, ...], revision: str | None) -> Listing:
    location = path.partition("://")[2]
    if os.path.isabs(location):  # like `load_dataset`, accept a local folder in place of a repository
        return _expand_local(location, suffixes)
    repository, inner = split_hub_url(path)
    try:
        urls = list_hub_files(repository, revision or get_commit(path))
    except ConnectionError as error:
        raise DataError(format_path(path), f"cannot be listed: {error}.", "Check the name and `revision`.") from None
    prefix = f"{inner}/" if inner else ""
    if names := [name.removeprefix(prefix) for name in urls if name.startswith(prefix)]:
        return _list_folder(path, names, lambda name: urls[prefix + name], suffixes)
    return _list_matches(path, {name: urls[name] for name in match_names(inner, urls)})


def _expand_remote(path: str, suffixes: tuple[str, ...]) -> Listing:
    if RemotePath.from_url(path).is_file():
        return Listing(format_path(path), {path: path})
    key = get_object_key(path).rstrip("/")
    prefix = re.split(r"[^/]*[*\[]", key, maxsplit=1)[0]  # the folders before the first wildcard
    pattern = key.removeprefix(prefix)
    folder = RemotePath.from_url(with_key(path, prefix))
    names = sorted(folder.list_sizes())
    if pattern:
        names = [name for name in match_names(pattern, names) if "/." not in f"/{name}"]
        return _list_matches(path, {name: (folder / name).url for name in names})
    return _list_folder(path, names, lambda name: (folder / name).url, suffixes)


def _list_folder(path: str, names: Sequence[str], locate: Callable[[str], str], suffixes: tuple[str, ...]) -> Listing:
    visible = [name for name in names if not _HIDDEN.search(name)]
    paths = {name: locate(name) for name in visible if name == README or _is_dataset_file(name, suffixes)}
    return Listing(format_path(path), paths, is_folder=True, unread=[name for name in visible if name not in paths])


def _list_matches(pattern: str, matches: dict[str, str]) -> Listing:
    unread = [name for name in matches if len(matches) > 1 and _ABOUT_DATASET.search(name)]
    return Listing(format_path(pattern), {name: matches[name] for name in matches if name not in unread}, unread=unread)


def _is_dataset_file(relative: str, suffixes: tuple[str, ...]) -> bool:
    return get_suffix(relative) in suffixes and "/_" not in f"/{relative}" and not _ABOUT_DATASET.search(relative)


def open_bytes(path: str) -> io.BufferedReader:
    """Opens a file as a stream of uncompressed bytes.

    Raises:
        OSError: The file can't be read.
        DataError: Its location can't be used.
        RowProblem: For a Git LFS pointer.
    """
    import pyarrow as pa

    stream: io.BufferedReader = io.BufferedReader(
        open_object(path), BUFFER_BYTES if get_scheme(path) else _SAMPLE_BYTES
    )
    try:
        if is_lfs_pointer(stream.peek(len(LFS_START))):
            raise RowProblem(*LFS_POINTER)
    except BaseException:
        stream.close()
        raise
    compression = get_compression(path)
    if not compression:
        return stream
    return io.BufferedReader(pa.CompressedInputStream(stream, compression), _DECOMPRESSED_BUFFER_BYTES)


def check_readable(path: str) -> None:
    """Raises DataError if a file cannot be opened."""
    with as_data_error(path, "read"):
        open_object(path).close()


def fingerprint_file(path: str) -> str:
    """Returns a string that changes when the file changes.

    For local files it consists of size, modification time, and a digest of the beginning and end; for others see
    `read_version`. Ray unpacks the files of a job with a new time, so a checksum of all bytes takes its place there.

    Raises:
        DataError: The file can't be read.
    """
    if get_scheme(path):
        with as_data_error(path, "read"):
            return read_version(path)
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

"""Finds and opens dataset files: local files, objects in object storage, and files on the web or the Hub.

Compressed files (.gz, .zst, .bz2) are decompressed when they are read.
"""

import io
import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import cast

from raylm.cluster.ray_jobs import suggest_upload
from raylm.data.problems import RowProblem
from raylm.errors import DataError, join_names
from raylm.storage.files import LFS_POINTER, LFS_START, is_lfs_pointer
from raylm.storage.filesystem import (
    as_os_error,
    describe_io_error,
    format_path,
    get_compression,
    get_suffix,
)
from raylm.storage.locations import FoundFiles, parse_location

README = "README.md"
_ABOUT_DATASET = re.compile(r"(^|/)(readme([._-][^/]*)?|licen[cs]e)\.(md|txt)$", re.IGNORECASE)
_HIDDEN = re.compile(r"(^|/)(\.|~\$|_[^./]*$)")
"""Also matches Excel's lock files, and markers such as _SUCCESS."""
_OUTER_BUFFER_BYTES = 2**20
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
        return parse_location(self.where).is_published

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
    location = parse_location(path)
    try:
        with as_os_error():
            listing = _select_data(location.find_files(revision), suffixes)
    except (OSError, ValueError) as error:  # ValueError: a pattern such as a**.json
        raise DataError(
            format_path(path), f"cannot be listed: {describe_io_error(error)}.", "Check the URL and credentials."
        ) from None
    if listing.paths.keys() <= {README}:
        kinds = f"dataset files ({', '.join(suffixes)})"
        problem = location.describe_absence(kinds)
        if listing.unread:
            problem = f"has no {kinds}, only {join_names(listing.unread)}"
        remedy = suggest_upload(path) or f"Check {setting}."
        if re.fullmatch(r"[\w-]+/[\w-]+(\.\d[\w.-]*)?", path) and not Path(path).parent.exists():
            remedy += f" For a dataset on the Hugging Face Hub, write hf://{path}."
        raise DataError(format_path(path), f"{problem}.", remedy)
    return listing


def is_image(text: str) -> bool:
    """Returns whether a text is an embedded image, or a path or URL with an image's extension."""
    return bool(_EMBEDDED_IMAGE.match(text) or _IMAGE_FILE.match(text))


def _select_data(found: FoundFiles, suffixes: tuple[str, ...]) -> Listing:
    if found.is_folder:
        names = [name for name in found.names if not _HIDDEN.search(name)]
        wanted = [name for name in names if name == README or _is_dataset_file(name, suffixes)]
    else:
        names = list(found.names)
        wanted = [name for name in names if len(names) == 1 or not _ABOUT_DATASET.search(name)]
    paths = {name: found.locate(name) for name in wanted}
    return Listing(format_path(found.where), paths, found.is_folder, [name for name in names if name not in paths])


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

    location = parse_location(path)
    stream: io.BufferedReader = io.BufferedReader(location.open(), location.buffer_bytes)
    try:
        if is_lfs_pointer(stream.peek(len(LFS_START))):
            raise RowProblem(*LFS_POINTER)
    except BaseException:
        stream.close()
        raise
    compression = get_compression(path)
    # Text is read with `read1`, which bypasses one empty buffer. With a bucket right behind it, that's a request.
    plain = pa.CompressedInputStream(stream, compression) if compression else cast(io.RawIOBase, stream)
    return io.BufferedReader(plain, _OUTER_BUFFER_BYTES)

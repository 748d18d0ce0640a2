"""Copies of datasets that are Python objects: JSON Lines files that are kept with the results of a command.

The name of a copy ends with the digest of its content, such as `train-0-5d41402abc4b2a76.jsonl`, and the file gets this
name only when it is complete. So other rows never replace a copy that earlier results need, and equal rows keep their
file and its fingerprint.
"""

import filecmp
import hashlib
import logging
import math
import os
import re
import shutil
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from raylm.config.load import ConfigT
from raylm.data.sources.objects import DataObject, LoadedConfig
from raylm.errors import DataError
from raylm.utils.filesystem import (
    BUFFER_BYTES,
    as_os_error,
    describe_io_error,
    format_path,
    get_basename,
    get_scheme,
    join_url,
    open_object,
    resolve_filesystem,
)
from raylm.utils.formatting import format_count
from raylm.utils.locks import work_folder

logger = logging.getLogger(__name__)

COPIES_FOLDER = "datasets"
_COPY_NAME = re.compile(r"[a-z]+-\d+-(?P<digest>[0-9a-f]{16})\.jsonl")
_WORK = "copying"


@dataclass(frozen=True, slots=True)
class Copy:
    """A complete copy. path: absolute path or URL. is_new: whether the folder did not have it before."""

    path: str
    is_new: bool


@dataclass(frozen=True, slots=True)
class CopyFolder:
    """A folder for copies. It may also have files of the user, which are never deleted.

    path: the local folder, absolute.
    uri: the folder in object storage, if the copies belong there. They are then written to `path` first.
    """

    path: Path
    uri: str | None = None

    def locate(self, name: str) -> str:
        """Returns the path or URL of a file in the folder."""
        return join_url(self.uri, name) if self.uri else str(self.path / name)

    def copy_object(self, data_object: DataObject, *, max_rows: int | None = None) -> Copy:
        """Reads an object once, and writes its first `max_rows` rows. Raises DataError, and then leaves no file."""
        from raylm.data.sources.object_rows import encode_object

        logger.info("%s: copying its rows to %s", data_object.where, format_path(self.uri or str(self.path)))
        return self._write(data_object, encode_object(data_object, max_rows=max_rows))

    def copy_file(self, data_object: DataObject, path: str) -> Copy:
        """Copies the copy of an object from another folder. Raises DataError."""
        return self._write(data_object, _read_chunks(path))

    def delete_copies(self, *, unless_named_in: str = "") -> None:
        """Deletes all copies, except those whose names occur in a text, such as a configuration. Also deletes the
        incomplete ones of killed processes. Raises DataError."""
        if any(self.path.glob(f".{_WORK}.*")):
            with work_folder(self.path / _WORK):  # which deletes those that no process has locked
                pass
        for name in self._list_names():
            if find_digest(name) and name not in unless_named_in:
                self.delete(name)

    def delete(self, name: str) -> None:
        """Deletes a copy. Raises DataError."""
        with self._explain_errors():
            if self.uri:
                filesystem, inner_path = resolve_filesystem(self.locate(name))
                filesystem.delete_file(inner_path)
            else:
                (self.path / name).unlink(missing_ok=True)

    def _list_names(self) -> list[str]:
        if not self.uri:
            return [path.name for path in self.path.glob("*")]
        from pyarrow import fs

        with self._explain_errors():
            filesystem, inner_path = resolve_filesystem(self.uri)
            entries = filesystem.get_file_info(fs.FileSelector(inner_path, allow_not_found=True))
        return [entry.base_name for entry in entries]

    def _write(self, data_object: DataObject, chunks: Iterable[bytes]) -> Copy:
        digest = hashlib.sha256()
        num_rows = 0
        with self._explain_errors(), work_folder(self.path / _WORK) as work:
            partial = work / "rows"
            with partial.open("wb") as file:
                for chunk in chunks:
                    file.write(chunk)
                    digest.update(chunk)
                    num_rows += chunk.count(b"\n")
                file.flush()
                os.fsync(file.fileno())
            target = self.locate(f"{data_object.name}-{digest.hexdigest()[:16]}.jsonl")
            size = find_size(target)
            if self.uri and size != partial.stat().st_size:
                _upload(partial, target)
            elif not self.uri and (size is None or not filecmp.cmp(partial, target, shallow=False)):
                partial.replace(target)
        logger.info("%s: %s in %s", data_object.where, format_count(num_rows, "row"), get_basename(target))
        return Copy(target, is_new=size is None)

    @contextmanager
    def _explain_errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            problem = f"cannot be written: {describe_io_error(error)}."
            where = format_path(self.uri or str(self.path))
            raise DataError(where, problem, "Check the free space and the permissions.") from None


def find_digest(path: str) -> str | None:
    """Returns the digest in the name of a copy, or None if the path or URL is not that of a copy."""
    match = _COPY_NAME.fullmatch(get_basename(path))
    return match["digest"] if match else None


def strip_digest(path: str) -> str:
    """Returns the name of a file. That of a copy is without its digest, so that it does not depend on the rows."""
    name = Path(path).name
    digest = find_digest(name)
    return name.replace(f"-{digest}", "") if digest else name


def find_size(path: str) -> int | None:
    """Returns the bytes of a local file or of a file in object storage; None if it does not exist. Raises DataError."""
    if not get_scheme(path):
        return os.path.getsize(path) if os.path.isfile(path) else None
    with _explain_read_errors(path):
        filesystem, inner_path = resolve_filesystem(path)
        size: int | None = filesystem.get_file_info(inner_path).size
    return size


def count_needed_rows(max_rows: int | None, sample: float) -> int | None:
    """Returns how many rows of an object a training can read with `data.max_rows` and `data.sample`; None for all.

    The sample is drawn first. A Chernoff bound puts the chance that it has fewer than `max_rows` rows below 1e-21.
    """
    if max_rows is None or sample == 1:
        return max_rows
    return math.ceil((2 * max_rows + 100) / sample)


@contextmanager
def copy_temporarily(loaded: LoadedConfig[ConfigT], *, max_rows: int | None = None) -> Iterator[ConfigT]:
    """Yields the configuration with copies that are deleted at the end of the block. Raises DataError."""
    if not loaded.objects:
        yield loaded.config
        return
    with tempfile.TemporaryDirectory(prefix="raylm-datasets-") as path:
        folder = CopyFolder(Path(path))
        yield loaded.with_paths({item: folder.copy_object(item, max_rows=max_rows).path for item in loaded.objects})


@contextmanager
def copy_for_results(
    loaded: LoadedConfig[ConfigT],
    output: str | Path,
    *,
    max_rows: int | None = None,
    overwrite: bool = False,
    is_shared: bool = False,
) -> Iterator[ConfigT]:
    """Yields the configuration with copies in a hidden folder next to `output`, for a command that resumes.

    Each call reads the objects, because nothing else shows whether it is the same call. The command then compares the
    copy with that of its stored results. If the block ends without an error, other copies are deleted. Raises
    DataError.

    overwrite: whether the command starts from scratch.
    is_shared: whether calls with other data have the same output, so that their copies are kept.
    """
    if not loaded.objects:
        yield loaded.config
        return
    path = Path(output).expanduser().absolute()
    folder = CopyFolder(path.with_name(f".{path.name}.{COPIES_FOLDER}"))
    if overwrite and not is_shared:
        for marker in list(folder.path.glob("*.unfinished")):
            marker.unlink(missing_ok=True)
    copies: dict[DataObject, Path] = {}
    for data_object in loaded.objects:
        copy = folder.copy_object(data_object, max_rows=max_rows)
        copies[data_object] = Path(copy.path)
        if data_object.is_lazy and copy.is_new and not overwrite and (earlier := _find_unfinished(Path(copy.path))):
            logger.info("%s: continuing with the same rows in their earlier order, %s", data_object.where, earlier.name)
            Path(copy.path).unlink()
            copies[data_object] = earlier
        _locate_marker(copies[data_object]).touch()
    config = loaded.with_paths({data_object: str(file) for data_object, file in copies.items()})
    yield config
    markers = map(_locate_marker, copies.values()) if is_shared else folder.path.glob("*.unfinished")
    for marker in list(markers):
        marker.unlink(missing_ok=True)
    if not is_shared:
        folder.delete_copies(unless_named_in=repr(config))


def _locate_marker(copy: Path) -> Path:
    """Returns the file that exists until a call with this copy has ended without an error."""
    return copy.with_suffix(".unfinished")


def _find_unfinished(copy: Path) -> Path | None:
    """Returns the copy of an unfinished call that has the same rows in another order. Ray Data does not promise an
    order, also without `random_shuffle`."""
    name = copy.name.rpartition("-")[0]
    for marker in sorted(copy.parent.glob(f"{name}-*.unfinished")):
        other = marker.with_suffix(".jsonl")
        if other != copy and find_size(str(other)) == copy.stat().st_size and _sum_rows(other) == _sum_rows(copy):
            return other
    return None


def _sum_rows(path: Path) -> int:
    """Returns a digest of the lines of a file that does not depend on their order."""
    with path.open("rb") as file:
        return sum(int.from_bytes(hashlib.sha256(line).digest()) for line in file)


def _read_chunks(path: str) -> Iterator[bytes]:
    with _explain_read_errors(path), open_object(path) as stream:
        while chunk := stream.read(BUFFER_BYTES):
            yield chunk


@contextmanager
def _explain_read_errors(path: str) -> Iterator[None]:
    try:
        with as_os_error():
            yield
    except OSError as error:
        problem = f"cannot be read: {describe_io_error(error)}."
        raise DataError(format_path(path), problem, "Check the path and the permissions.") from None


def _upload(file: Path, url: str) -> None:
    """Raises OSError. The file is not renamed in the storage, because S3 renames only files of up to 5 GB."""
    filesystem, inner_path = resolve_filesystem(url)
    try:
        with file.open("rb") as source, filesystem.open_output_stream(inner_path) as target:
            shutil.copyfileobj(source, target, BUFFER_BYTES)
    except BaseException:
        with suppress(OSError):  # closing the stream has stored the first part
            filesystem.delete_file(inner_path)
        raise

"""Saves datasets passed as Python objects to Parquet folders, which are kept with a command's results.

A snapshot's name ends with the digest of its rows, as in `train-0-5d41402abc4b2a76`. So new rows never replace one
that earlier results need, and equal rows keep their files. Object storage can't rename a folder, so a manifest, written
last, marks a snapshot as complete.

That digest covers all of the object's columns. If the snapshot leaves some out, a short digest of the rest comes before
it, as in `train-0-9e107d9d-5d41402abc4b2a76`.
"""

import fnmatch
import hashlib
import json
import logging
import math
import os
import re
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from raylm.config.base import ConfigT
from raylm.data.snapshots.objects import DataObject, LoadedConfig
from raylm.errors import DataError
from raylm.storage.filesystem import as_data_error, format_path, get_basename, join_url
from raylm.storage.locks import work_folder
from raylm.storage.paths import AnyPath, delete_path, list_names, parse_path, to_location, write_file
from raylm.stored.reader import Stored

if TYPE_CHECKING:
    from raylm.data.snapshots.first_rows import FindReaders

logger = logging.getLogger(__name__)

SNAPSHOTS_FOLDER = "datasets"
KEPT_PREFIX = "kept-"
"""Start of the name of a snapshot that a run took of a dataset's files (runs/kept_rows.py)."""
_SNAPSHOT_NAME = re.compile(r"[a-z]+-\d+-(?P<kept>[0-9a-f]{8}-)?(?P<digest>[0-9a-f]{16})")
_MANIFEST = "_MANIFEST"
_TYPED_VALUES = Stored("typed values", list[tuple[list[str], str]])
_TYPED = "_TYPED"
_SOURCE = "_SOURCE"
_WORK = "copying"


@dataclass(frozen=True, slots=True)
class _SourceRecord:
    """What a snapshot without unused columns knows about its object."""

    unordered_digest: int
    unused_columns: list[str]


_SOURCE_RECORD = Stored("snapshot source", _SourceRecord)


@dataclass(frozen=True, slots=True)
class Snapshot:
    """A complete snapshot of a dataset.

    Attributes:
        path: Its absolute path or URL.
        is_new: Whether it was just created rather than reused.
    """

    path: str
    is_new: bool


@dataclass(frozen=True, slots=True)
class SnapshotFolder:
    """A folder for snapshots, at an absolute path or in object storage. Any user files in it are left alone."""

    path: AnyPath

    def locate(self, snapshot: str) -> AnyPath:
        """Returns a snapshot's place in this folder, given its name or its location anywhere."""
        return self.path / get_basename(snapshot)

    def save_object(
        self, data_object: DataObject, *, max_rows: int | None = None, find_readers: "FindReaders | None" = None
    ) -> Snapshot:
        """Reads an object once and saves its first `max_rows` rows. On failure, raises DataError and leaves nothing.

        Args:
            find_readers: Decides which columns are saved. Without it, all are.
        """
        from raylm.data.snapshots.writer import SnapshotWriter

        logger.info("saving a copy of the dataset to %s", format_path(str(self.path)))
        with as_data_error(self.path, "written"), self._open_staging() as staging:
            writer = SnapshotWriter(to_location(self.path), staging)
            staged = writer.stage_rows(data_object, max_rows, find_readers)
            chunks = staged.chunks
            source = staged.source_digest
            kept = "" if staged.digest == source else f"{staged.digest.ordered % 2**32:08x}-"
            name = f"{data_object.name}-{kept}{source.ordered:016x}"
            target = self.path / name
            snapshot = Snapshot(to_location(target), is_new=name not in _list_names(self.path))
            try:
                files = writer.write_files(data_object, chunks, name)
                if not is_complete(snapshot.path):
                    if typed := {path: text for chunk in reversed(chunks) for path, text in chunk.typed.items()}:
                        write_file(target / _TYPED, json.dumps(sorted(typed.items())).encode())
                    if kept:
                        record = _SourceRecord(source.unordered, sorted(staged.unused_columns))
                        write_file(target / _SOURCE, json.dumps(asdict(record)).encode())
                    write_file(target / _MANIFEST, "\n".join(files).encode())
                if not is_complete(snapshot.path):
                    problem = f"doesn't match the file list in its {_MANIFEST}."
                    raise DataError(format_path(snapshot.path), problem, "Delete the folder, and try again.")
            except BaseException:
                if snapshot.is_new:
                    self.delete(name)
                raise
        return snapshot

    def delete_snapshots(self, *, unless_named_in: str = "") -> None:
        """Deletes all snapshots except those named in a text, such as a configuration. Also cleans up files staged by
        killed processes.

        Raises:
            DataError: The snapshots can't be deleted.
        """
        for name in _list_names(self.path):
            if name.startswith(f".{_WORK}."):
                with self._open_staging():
                    pass
            elif find_digest(name) and name not in unless_named_in:
                self.delete(name)

    def delete_kept_rows(self) -> None:
        """Deletes the snapshots that were taken of files. Raises DataError if they can't be removed."""
        for name in filter(find_digest, fnmatch.filter(_list_names(self.path), f"{KEPT_PREFIX}*")):
            self.delete(name)

    def delete(self, snapshot: str) -> None:
        """Deletes a snapshot if it exists. Raises DataError if its files can't be removed."""
        with as_data_error(self.path, "written"):
            if (folder := self.locate(snapshot)).is_dir():
                delete_path(folder)

    @contextmanager
    def _open_staging(self) -> Iterator[str]:
        """Yields the name of a new subfolder for incomplete files. Deletes it, and any that killed processes left."""
        if isinstance(self.path, Path):
            with work_folder(self.path / _WORK) as work:
                yield work.name
            return
        try:
            yield f".{_WORK}.{time.time_ns()}"
        finally:  # a bucket has no locks, but the folder belongs to one run, so no other process is using them
            for name in fnmatch.filter(_list_names(self.path), f".{_WORK}.*"):
                self.delete(name)


def find_digest(path: str) -> str | None:
    """Returns the digest in a snapshot's name, or None if the path or URL isn't a snapshot."""
    match = _SNAPSHOT_NAME.fullmatch(get_basename(path))
    return match["digest"] if match else None


def has_all_columns(path: str) -> bool:
    """Returns False for a snapshot that leaves out its object's unused columns."""
    match = _SNAPSHOT_NAME.fullmatch(get_basename(path))
    return not (match and match["kept"])


def read_unused_columns(path: str) -> list[str]:
    """Returns the columns that a snapshot has left out of its object's first rows. Other datasets have none."""
    return [] if has_all_columns(path) else _read_source_record(path).unused_columns


def reject_incomplete_snapshot(path: str) -> None:
    """Raises DataError if a dataset's path names a snapshot that lacks files, for example after a kill."""
    if find_digest(path) and not is_complete(os.path.expanduser(path)):
        problem = "this snapshot of a Python object is missing or incomplete."
        raise DataError(format_path(path), problem, "Restore the whole folder, or pass the object again.")


def is_complete(snapshot: str) -> bool:
    """Returns whether a snapshot exists and has exactly the files in its manifest.

    Raises:
        DataError: The folder or its manifest can't be read.
    """
    names = _list_names(snapshot)
    if _MANIFEST not in names:
        return False
    with as_data_error(snapshot, "read"):
        manifest = (parse_path(snapshot) / _MANIFEST).read_bytes()
    return manifest == "\n".join(fnmatch.filter(names, "[!.]*.parquet")).encode()


def read_typed_values(path: str) -> dict[tuple[str, ...], str]:
    """Returns the values of a snapshot that weren't text (see `encode_object`). Other datasets have none."""
    if not find_digest(path) or _TYPED not in _list_names(path):
        return {}
    with as_data_error(path, "read"):
        return {tuple(keys): text for keys, text in _TYPED_VALUES.read(parse_path(path) / _TYPED)}


def count_needed_rows(max_rows: int | None, sample: float) -> int | None:
    """Returns how many rows a training run can read, given `data.max_rows` and `data.sample`. None means all.

    The sample is drawn first. A Chernoff bound puts the chance that it has fewer than `max_rows` rows below 1e-21.
    """
    if max_rows is None or sample == 1:
        return max_rows
    return math.ceil((2 * max_rows + 100) / sample)


@contextmanager
def snapshot_temporarily(loaded: LoadedConfig[ConfigT], *, max_rows: int | None = None) -> Iterator[ConfigT]:
    """Yields a config that points to temporary snapshots of its in-memory datasets, and deletes them on exit.

    Raises:
        DataError: A dataset can't be read, or its snapshot can't be written.
    """
    if not loaded.objects:
        yield loaded.config
        return
    with tempfile.TemporaryDirectory(prefix="raylm-datasets-") as path:
        folder = SnapshotFolder(Path(path))
        yield loaded.with_paths({item: folder.save_object(item, max_rows=max_rows).path for item in loaded.objects})


@contextmanager
def snapshot_for_results(
    loaded: LoadedConfig[ConfigT],
    output: str | Path,
    *,
    max_rows: int | None = None,
    overwrite: bool = False,
    is_shared: bool = False,
    is_temporary: bool = False,
) -> Iterator[ConfigT]:
    """Yields the configuration with snapshots in a private folder next to `output`, for a command that resumes.

    Each call reads the objects, because nothing else shows whether it is the same call. The command then compares the
    snapshot with the one behind its stored results. If the block succeeds, other snapshots are deleted.

    Args:
        overwrite: Whether the command replaces finished results, so that their snapshot is no reason to keep an order.
        is_shared: Whether calls with other data have the same output, so that their snapshots are kept.
        is_temporary: Whether the results don't need the snapshots. Then only an interrupted call's lazy objects keep
            theirs, for the order of their rows.

    Raises:
        DataError: An object can't be saved.
    """
    if not loaded.objects:
        yield loaded.config
        return
    path = Path(output).expanduser().absolute()
    hidden = path.with_name(f".{path.name}.{SNAPSHOTS_FOLDER}")
    with as_data_error(hidden, "written"):
        hidden.mkdir(mode=0o700, parents=True, exist_ok=True)
    with suppress(OSError):  # mounted buckets have no permissions
        hidden.chmod(0o700)
    folder = SnapshotFolder(hidden)
    snapshots: dict[DataObject, Path] = {}
    has_finished = False
    try:
        for data_object in loaded.objects:
            snapshots[data_object] = _save_in_earlier_order(folder, data_object, max_rows, overwrite=overwrite)
            _locate_marker(snapshots[data_object]).touch()
        config = loaded.with_paths({data_object: str(file) for data_object, file in snapshots.items()})
        yield config
        has_finished = True
    finally:
        for data_object, snapshot in snapshots.items():
            if is_temporary and (has_finished or not data_object.is_lazy):
                _locate_marker(snapshot).unlink(missing_ok=True)
                folder.delete(str(snapshot))
    markers = map(_locate_marker, snapshots.values()) if is_shared else hidden.glob("*.unfinished")
    for marker in list(markers):
        marker.unlink(missing_ok=True)
    if not is_shared:
        folder.delete_snapshots(unless_named_in=repr(config))


def _save_in_earlier_order(
    folder: SnapshotFolder, data_object: DataObject, max_rows: int | None, *, overwrite: bool
) -> Path:
    """Returns an object's snapshot, or that of an unfinished call if a lazy object has only changed its order."""
    saved = folder.save_object(data_object, max_rows=max_rows)
    may_reorder = saved.is_new or (overwrite and not _locate_marker(Path(saved.path)).exists())
    if data_object.is_lazy and may_reorder and (earlier := _find_unfinished(Path(saved.path))):
        logger.info("%s: continuing with the same rows in their earlier order, %s", data_object.where, earlier.name)
        folder.delete(saved.path)
        return earlier
    return Path(saved.path)


def _locate_marker(snapshot: Path) -> Path:
    """Returns the file that exists until a call with this snapshot has ended without an error."""
    return snapshot.with_suffix(".unfinished")


def _find_unfinished(snapshot: Path) -> Path | None:
    """Returns the snapshot of an unfinished call that has the same rows in another order. Ray Data does not promise an
    order, even without `random_shuffle`."""
    name = snapshot.name.rpartition("-")[0]
    for marker in sorted(snapshot.parent.glob(f"{name}-*.unfinished")):
        other = marker.with_suffix("")
        if other != snapshot and is_complete(str(other)) and _has_same_rows(str(other), str(snapshot)):
            return other
    return None


def _has_same_rows(snapshot: str, other: str) -> bool:
    """Returns whether two complete snapshots have the same rows, in any order.

    Raises:
        DataError: A snapshot's folder can't be listed.
    """
    return find_digest(snapshot) == find_digest(other) or _sum_rows(snapshot) == _sum_rows(other)


def has_rows_of(snapshot: str, data_object: DataObject, max_rows: int | None) -> bool:
    """Returns whether a snapshot was taken of an object's first `max_rows` rows, in any order. Saves nothing.

    Raises:
        DataError: The object or the snapshot can't be read.
    """
    from raylm.data.snapshots.writer import digest_object

    digest = digest_object(data_object, max_rows)
    return find_digest(snapshot) == f"{digest.ordered:016x}" or _sum_rows(snapshot) == digest.unordered


def _sum_rows(snapshot: str) -> int:
    """Returns a digest of a snapshot's rows that doesn't depend on their order."""
    from raylm.data.files.readers import read_rows

    if not has_all_columns(snapshot):
        return _read_source_record(snapshot).unordered_digest
    names = fnmatch.filter(_list_names(snapshot), "[!.]*.parquet")
    texts = (row.text or row.problem for name in names for row in read_rows(join_url(snapshot, name)))
    return sum(int.from_bytes(hashlib.sha256(text.encode()).digest()) for text in texts)


def _read_source_record(snapshot: str) -> _SourceRecord:
    with as_data_error(snapshot, "read"):
        return _SOURCE_RECORD.read(parse_path(os.path.expanduser(snapshot)) / _SOURCE)


def _list_names(folder: str | AnyPath) -> list[str]:
    with as_data_error(folder, "read"):
        return list_names(parse_path(folder))

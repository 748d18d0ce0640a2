"""Lists the pieces (pieces.py) of all files of some datasets, with Ray Data, and reads the content of a piece.

The list identifies the data, and has the exact size of every dataset. The pieces of a file are cached with its version,
so an unchanged file is not read again. Tasks return the copies of rows to the driver, which stores them. So no other
node needs to see the cache.
"""

import json
import math
import os
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import asdict, astuple, dataclass, replace
from itertools import groupby
from pathlib import Path
from typing import Any

from raylm.config.data import DataConfig
from raylm.data.cache import Cache, compute_key, resolve_cache_root
from raylm.data.sources.files import COMPRESSIONS, get_suffix
from raylm.data.sources.pieces import DataPiece, copy_rows, make_change_error, read_range, scan_range
from raylm.data.sources.raw_tables import select_rows
from raylm.data.sources.resolve import SourceFile, fingerprint_rows
from raylm.errors import DataError
from raylm.utils.cluster import stream_tasks
from raylm.utils.filesystem import (
    ARROW_SCHEMES,
    as_os_error,
    format_path,
    get_object_key,
    get_scheme,
    resolve_filesystem,
)

READ_THREADS = 8
"""Number of files or pieces that are read at once, which hides the latency of object storage."""
_VERSION = 2
"""Part of the cache keys. Increase it with every change after which a file has other pieces."""
_PIECES_PER_SCAN = 32
"""Number of pieces that one task finds in JSON Lines. This takes about as long as copying one compressed piece."""


@dataclass(frozen=True, slots=True)
class _IndexTask:
    """A part of the work that finds the pieces.

    files: indices of the files. Only `data.max_rows` needs several, because it counts the rows of a dataset.
    cost: estimated time, where 1 is a task that is not worth the start of a process.
    byte_range: the part of a file of JSON Lines. None if the rows are copied.
    """

    files: tuple[int, ...]
    cost: float = math.inf
    byte_range: tuple[int, int] | None = None


@dataclass(frozen=True, slots=True)
class _GroupPlan:
    """The cached pieces of some files, or else the tasks that find them. key: see `_compute_key`."""

    key: str
    cached: list[DataPiece]
    tasks: list[_IndexTask]


@dataclass(frozen=True, slots=True)
class PieceSource:
    """The files of some datasets, and where the copies of their rows are stored.

    seed: selects the rows of `data.sample`.
    scratch: folder for the copies that are not cached. It must exist as long as pieces are read.
    """

    files: tuple[SourceFile, ...]
    config: DataConfig
    seed: int
    scratch: Path

    def list_pieces(self) -> list[DataPiece]:
        """Returns the pieces of all files, in order. See `needs_ray`. Raises DataError."""
        groups = self._group_files()
        with ThreadPoolExecutor(READ_THREADS) as threads:
            plans = dict(zip(groups, threads.map(self._plan_group, groups), strict=True))
        pieces = {group: plan.cached for group, plan in plans.items()}
        tasks = [task for plan in plans.values() for task in plan.tasks]
        by_task: list[list[DataPiece]] = [[] for _ in tasks]
        for number, piece, content in self._run_tasks(tasks):
            by_task[number].append(piece)
            if content:
                self._store_copy(piece, content, may_cache=bool(plans[tasks[number].files].key))
        for group, results in groupby(zip(tasks, by_task, strict=True), lambda result: result[0].files):
            joined = list(_join_ranges(task_pieces for _, task_pieces in results))
            pieces[group] = joined
            self._write_list(group, plans[group].key, joined)
        return [piece for group in groups for piece in pieces[group]]

    def is_quick(self) -> bool:
        """Returns whether `list_pieces` takes about a second, because the files are small or their pieces cached."""
        cost = 0.0
        for group in self._group_files():
            cost += sum(task.cost for task in self._plan_group(group).tasks)
            if cost > 1:
                return False
        return True

    def needs_ray(self) -> bool:
        """Returns whether `list_pieces` would start tasks of Ray Data."""
        return _needs_ray([task for group in self._group_files() for task in self._plan_group(group).tasks])

    def read_contents(self, pieces: Sequence[DataPiece]) -> list[bytes]:
        """Returns the content of each piece, for `parse_piece`. Copies the rows of a file again if a copy is missing or
        damaged. Raises DataError if a file cannot be read or has changed."""
        with ThreadPoolExecutor(READ_THREADS) as threads:
            contents = dict(zip(pieces, threads.map(self._read_stored, pieces), strict=True))
        lost_files = {piece.file for piece, content in contents.items() if content is None}
        for group in self._group_files():
            if lost_files.isdisjoint(group):
                continue
            may_cache = bool(self._compute_key(group))
            for piece, content in self._cut(_IndexTask(group)):
                self._store_copy(piece, content, may_cache=may_cache)
                if piece in contents:
                    contents[piece] = content
        for piece in pieces:
            if contents[piece] is None:
                raise make_change_error(piece, self.files[piece.file].path)
        return [contents[piece] or b"" for piece in pieces]

    def _read_stored(self, piece: DataPiece) -> bytes | None:
        """Returns the content of a piece, or None if its copy is missing or damaged."""
        if piece.offset is not None:
            return read_range(piece, self.files[piece.file].path)
        cache = self._find_cache("rows")
        return self._get_scratch().read(piece.digest) or (cache.read(piece.digest) if cache else None)

    def _group_files(self) -> list[tuple[int, ...]]:
        """Returns the indices of the files that are read together."""
        indices = range(len(self.files))
        if self.config.max_rows:
            return [tuple(group) for _, group in groupby(indices, lambda index: self.files[index].source)]
        return [(index,) for index in indices]

    def _plan_group(self, group: tuple[int, ...]) -> _GroupPlan:
        key = self._compute_key(group)
        cached = self._read_list(group, key)
        if cached is None:
            return _GroupPlan(key, [], self._plan_tasks(group))
        return _GroupPlan(key, cached, [])

    def _plan_tasks(self, group: tuple[int, ...]) -> list[_IndexTask]:
        files = [self.files[index] for index in group]
        sizes = [_find_stored_size(file) for file in files]
        if None in sizes:
            return [_IndexTask(group)]
        size = sum(filter(None, sizes))
        if self.config.max_rows or self.config.sample < 1 or not _is_plain_json_lines(files[0].path):
            return [_IndexTask(group, size / self.config.piece_bytes)]
        step = self.config.piece_bytes * _PIECES_PER_SCAN
        ranges = [(start, min(size, start + step)) for start in range(0, size, step)]
        return [_IndexTask(group, (stop - start) / step, (start, stop)) for start, stop in ranges]

    def _run_tasks(self, tasks: Sequence[_IndexTask]) -> Iterator[tuple[int, DataPiece, bytes]]:
        """Yields the number of a task, a piece and its copy. The pieces of each task are in order."""
        if not _needs_ray(tasks):
            for number, task in enumerate(tasks):
                yield from ((number, piece, content) for piece, content in self._cut(task))
            return

        def index_pieces(item: dict[str, Any]) -> Iterator[dict[str, Any]]:
            number = int(item["task"])
            try:
                for piece, content in self._cut(tasks[number]):
                    yield {"task": number, "piece": json.dumps(astuple(piece)), "content": content, "error": ""}
            except DataError as error:  # Ray Data would wrap it
                yield {"task": number, "piece": "", "content": b"", "error": json.dumps(error.args)}

        items = [{"task": number} for number in range(len(tasks))]
        for result in stream_tasks(index_pieces, items, name="raylm-index"):
            if result["error"]:
                raise DataError(*json.loads(result["error"]))
            yield result["task"], DataPiece(*json.loads(result["piece"])), result["content"]

    def _cut(self, task: _IndexTask) -> Iterator[tuple[DataPiece, bytes]]:
        """Yields the pieces of a task, each with its copy, which is empty for a range of bytes."""
        piece_bytes = self.config.piece_bytes
        if task.byte_range:
            (index,) = task.files
            pieces = scan_range(index, self.files[index].path, *task.byte_range, piece_bytes)
            yield from ((piece, b"") for piece in pieces)
            return
        for index, rows in select_rows(task.files, self.files, self.config, self.seed):
            yield from copy_rows(index, self.files[index].path, rows, piece_bytes)

    def _store_copy(self, piece: DataPiece, content: bytes, *, may_cache: bool) -> None:
        """Stores the copy in the cache, or else in the scratch folder. Raises DataError if both fail."""
        cache = self._find_cache("rows")
        if cache and may_cache:
            with suppress(OSError):  # the cache of tokens reports it
                cache.write(piece.digest, content)
                return
        try:
            self._get_scratch().write(piece.digest, content)
        except OSError as error:
            problem = f"its rows cannot be copied to {self.scratch}: {error}."
            remedy = "Free space, or set data.cache to a larger disk."
            raise DataError(format_path(self.files[piece.file].path), problem, remedy) from None

    def _compute_key(self, group: tuple[int, ...]) -> str:
        """Returns the name of the cached list of the pieces of some files. Empty if the cache is off or their
        changes cannot be detected."""
        files = [self.files[index] for index in group]
        if self.config.cache is False:
            return ""
        versions = [_read_version(file) for file in files]
        if not all(versions):
            return ""
        sample = [self.config.sample, self.seed, group] if self.config.sample < 1 else None
        names = [(file.path, asdict(file.options)) for file in files]
        return compute_key(_VERSION, names, versions, self.config.piece_bytes, self.config.max_rows, sample)

    def _read_list(self, group: tuple[int, ...], key: str) -> list[DataPiece] | None:
        cache = self._find_cache("pieces")
        content = cache.read(key) if cache and key else None
        if content is None:
            return None
        return [DataPiece(group[position], *fields) for position, *fields in json.loads(content)]

    def _write_list(self, group: tuple[int, ...], key: str, pieces: Sequence[DataPiece]) -> None:
        cache = self._find_cache("pieces")
        if cache and key:
            lines = [astuple(replace(piece, file=piece.file - group[0])) for piece in pieces]
            with suppress(OSError):  # the cache of tokens reports it
                cache.write(key, json.dumps(lines).encode())

    def _find_cache(self, folder: str) -> Cache | None:
        root = resolve_cache_root(self.config.cache)
        return Cache(root, folder) if root else None

    def _get_scratch(self) -> Cache:
        return Cache(str(self.scratch), "rows")


def _needs_ray(tasks: Sequence[_IndexTask]) -> bool:
    return len(tasks) > 1 and sum(task.cost for task in tasks) > 1


def _join_ranges(by_task: Iterable[Sequence[DataPiece]]) -> Iterator[DataPiece]:
    """Yields the pieces with rows of consecutive tasks, counted from the beginning of the file and not of the task."""
    num_rows = 0
    num_lines = 0
    for pieces in by_task:
        for piece in pieces:
            if piece.num_rows:
                yield replace(
                    piece,
                    first_index=num_rows + piece.first_index,
                    first_line=num_lines + piece.first_line,
                    last_line=num_lines + piece.last_line,
                )
        if pieces:
            num_rows += pieces[-1].first_index + pieces[-1].num_rows
            num_lines += pieces[-1].last_line


def _is_plain_json_lines(path: str) -> bool:
    is_compressed = Path(get_object_key(path)).suffix.lower() in COMPRESSIONS
    return get_suffix(path) in (".jsonl", ".ndjson") and not is_compressed


def _find_stored_size(file: SourceFile) -> int | None:
    """Returns the bytes of a local file or an object. None for the web and the hub. Raises DataError."""
    if get_scheme(file.path) not in ("", *ARROW_SCHEMES):
        return None
    try:
        with as_os_error():
            filesystem, path = resolve_filesystem(file.path)
            size: int | None = filesystem.get_file_info(path).size
    except OSError as error:
        raise DataError(format_path(file.path), f"cannot be read: {error}.") from None
    return size


def _read_version(file: SourceFile) -> str:
    """Returns `fingerprint_rows`. For a local file it adds the time of the last change, which no program can set."""
    version = fingerprint_rows(file)
    return version if get_scheme(file.path) else f"{version}:{os.stat(file.path).st_ctime_ns}"

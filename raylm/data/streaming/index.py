"""Indexes dataset files into pieces (pieces.py) with Ray Data, and reads the pieces back.

The index identifies the data and gives each dataset's row count. It's cached by file version, so unchanged files aren't
reread. Tasks send copied rows back for the driver to store, so no other node needs access to the cache.
"""

import json
import math
import os
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, astuple, dataclass, replace
from itertools import chain, groupby
from pathlib import Path

import numpy as np
import pyarrow as pa

from raylm.cluster.node_calls import call_on_nodes, list_other_nodes
from raylm.config.data import DataConfig
from raylm.data.copies.columns import RowReader
from raylm.data.dataset import FileDataset
from raylm.data.detection.resolve import SourceFile
from raylm.data.files.readers import RawRow, ReadOptions, has_plain_lines
from raylm.data.stages import as_stage, from_values, place_reads, stream_values
from raylm.data.streaming.parquet import ParquetSource, is_read_in_place
from raylm.data.streaming.piece_tokenizer import TOKENS_VERSION
from raylm.data.streaming.pieces import (
    DataPiece,
    PieceContent,
    copy_rows,
    group_reads,
    make_change_error,
    open_in_place,
    parse_piece,
    read_range,
    repays_ray_start,
    scan_range,
)
from raylm.data.tokenization.raw_tables import RAW_SCHEMA, select_rows
from raylm.data.tokenization.table import make_row_keys
from raylm.errors import DataError
from raylm.storage.cache import Cache
from raylm.storage.filesystem import format_path, get_compression, get_suffix
from raylm.storage.hub_files import download_files, is_read_from_cache
from raylm.storage.text import START_BYTES
from raylm.utils.keys import compute_key
from raylm.utils.threads import map_in_threads

_VERSION = 13
"""Part of the cache keys. Increase it with every change after which a file has other pieces."""
_PIECES_PER_SCAN = 32
"""Number of pieces that one task finds in JSON Lines. This takes about as long as copying one compressed piece."""
_LOCAL_FOOTER_COST = 1 / 512
_REMOTE_FOOTER_COST = 1 / 8

_IndexResult = tuple[int, DataPiece, bytes]
"""A task's number, one of its pieces, and that piece's copy."""


@dataclass(frozen=True, slots=True)
class _IndexTask:
    """A part of the work that finds the pieces.

    Attributes:
        files: Indices of the files. Only `data.max_rows` needs several, because it counts the rows of a dataset.
        cost: Estimated time, where 1 is a task that is not worth the start of a process.
        byte_range: The part of a file of JSON Lines. None for other files.
    """

    files: tuple[int, ...]
    cost: float = math.inf
    byte_range: tuple[int, int] | None = None


@dataclass(frozen=True, slots=True)
class _GroupPlan:
    """A file group's cache key and its cached pieces or, on a cache miss, the tasks that will find them."""

    key: str
    cached: list[DataPiece]
    tasks: list[_IndexTask]


@dataclass(frozen=True, slots=True)
class PieceSource:
    """A set of dataset files, and where their copied rows are stored.

    Attributes:
        scratch: Folder for the copies that are not cached. It must exist as long as pieces are read.
        readers: For each file, what decides the columns of its copies.
        cache_roots: For each file, where it's cached.
    """

    files: tuple[SourceFile, ...]
    config: DataConfig
    scratch: Path
    readers: tuple[RowReader, ...]
    cache_roots: tuple[str | None, ...]

    @classmethod
    def open(cls, dataset: FileDataset, scratch: Path) -> "PieceSource":
        """Returns the source of a dataset's pieces. Other processes use the caches that this one has chosen."""
        readers = tuple(map(dataset.make_reader, range(len(dataset.files))))
        return cls(dataset.files, dataset.config, scratch, readers, dataset.locate_caches())

    def list_pieces(
        self, *, may_use_ray: bool = True, kept: Mapping[int, Sequence[RawRow]] | None = None
    ) -> list[DataPiece]:
        """Returns the pieces of all files, in order. Large files are read with Ray Data, if it may be used.

        Args:
            kept: Rows to use in place of some datasets' files, by the file's index.

        Raises:
            DataError: A file can't be downloaded or read, or its rows can't be copied to the scratch folder.
        """
        if not self.config.max_rows:  # which may need only the first files
            for _, files in groupby(self.files, lambda file: file.source):
                download_files(file.path for file in files if is_read_from_cache(file.path))
        kept = kept or {}
        groups = [group for group in self._group_files() if group[0] not in kept]
        plans = dict(zip(groups, map_in_threads(self._plan_group, groups), strict=True))
        pieces = {group: plan.cached for group, plan in plans.items()}
        tasks = [task for plan in plans.values() for task in plan.tasks]

        def store(result: _IndexResult) -> _IndexResult:
            number, piece, content = result
            if content:
                self._store_copy(piece, content, may_cache=bool(plans[tasks[number].files].key))
            return result

        by_task: list[list[DataPiece]] = [[] for _ in tasks]
        for number, piece, _ in map_in_threads(store, self._run_tasks(tasks, on_ray=may_use_ray and _needs_ray(tasks))):
            by_task[number].append(piece)
        for group, results in groupby(zip(tasks, by_task, strict=True), lambda result: result[0].files):
            pieces[group] = list(_join_ranges(task_pieces for _, task_pieces in results))
        new_groups = [group for group in groups if plans[group].tasks]
        list(map_in_threads(lambda group: self._write_list(group, plans[group].key, pieces[group]), new_groups))
        pieces |= {(file,): list(self._copy_to_scratch(file, rows)) for file, rows in kept.items()}
        return [piece for group in sorted(pieces) for piece in pieces[group]]

    def read_pieces(self, pieces: Sequence[DataPiece]) -> Iterator[PieceContent]:
        """Yields the contents of pieces, given in file order.

        Raises:
            DataError: A file can't be read or has changed.
        """
        for group in group_reads(pieces):
            piece = group[0]
            if piece.row_group is not None:
                for position, content in enumerate(self._open_parquet(piece.file).read(group)):
                    yield PieceContent(group[position], content)
            elif piece.offset is not None:
                yield PieceContent(piece, read_range(piece, self.files[piece.file].path))
            else:
                yield PieceContent(piece, self._read_copy(piece))

    def read_rows(self, pieces: Sequence[DataPiece], keys: np.ndarray) -> pa.Table:
        """Returns the rows with these keys (`make_row_keys`) as RAW_SCHEMA, in file order.

        Args:
            pieces: The result of `list_pieces`.

        Raises:
            DataError: The data can't be read or used.
        """
        starts = make_row_keys([piece.file for piece in pieces], [piece.first_index for piece in pieces])
        needed = [pieces[index] for index in np.unique(np.searchsorted(starts, keys, side="right") - 1)]

        def read(group: Sequence[DataPiece]) -> pa.Table:
            indices = keys - make_row_keys([group[0].file], [0])
            return pa.concat_tables(parse_piece(piece, content, indices) for piece, content in self.read_pieces(group))

        return pa.concat_tables([RAW_SCHEMA.empty_table(), *map_in_threads(read, group_reads(needed))])

    def digest_source(self, pieces: Sequence[DataPiece], source: int) -> str:
        """Returns a digest of one dataset's text, given the result of `list_pieces`."""
        return compute_key([piece.digest for piece in pieces if self.files[piece.file].source == source])

    def is_local(self, pieces: Sequence[DataPiece]) -> bool:
        """Returns whether the pieces must be read on this node, because another one doesn't see their files."""
        import ray

        files = [self.files[index] for index in {piece.file for piece in pieces}]
        if any(piece.is_copy for piece in pieces) or any(is_read_from_cache(file.path) for file in files):
            return True
        paths = [file.path for file in files if file.location.is_on_disk]
        # Tasks may have another working directory, and a cluster that has scaled to zero has no nodes to ask.
        if not all(map(os.path.isabs, paths)) or (paths and "CPU" not in ray.cluster_resources()):
            return True

        def list_sizes() -> list[int | None]:
            return [os.path.getsize(path) if os.access(path, os.R_OK) else None for path in paths]

        nodes = [node["NodeID"] for node in list_other_nodes()] if paths else []
        own_sizes = list_sizes()
        return any(sizes != own_sizes for sizes in call_on_nodes(nodes, list_sizes).values())

    def _copy_to_scratch(self, file: int, rows: Sequence[RawRow]) -> Iterator[DataPiece]:
        for piece, content in copy_rows(file, self.readers[file], rows, self.config.max_piece_bytes):
            self._store_copy(piece, content, may_cache=False)
            yield piece

    def _read_copy(self, piece: DataPiece) -> bytes:
        """Returns a piece's copy. If it's missing or damaged, its whole file is copied again."""
        cache = self._find_cache(piece.file, "rows")
        name = self._name_copy(piece)
        content = self._get_scratch().read(name) or (cache.read(name) if cache else None)
        if content is None:
            group = next(group for group in self._group_files() if piece.file in group)
            may_cache = bool(self._compute_key(group))
            for copied_piece, copy in self._cut(_IndexTask(group)):
                self._store_copy(copied_piece, copy, may_cache=may_cache)
                if copied_piece == piece:
                    content = copy
        if content is None:
            raise make_change_error(piece, self.files[piece.file].path)
        return content

    def _open_parquet(self, index: int) -> ParquetSource:
        file = self.files[index]
        return ParquetSource(index, file, compute_key(file.location.read_strict_version()), self.config)

    def _is_parquet(self, group: tuple[int, ...]) -> bool:
        return all(is_read_in_place(self.files[index].path) for index in group)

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
        if self._is_parquet(group):
            is_cheap = files[0].location.is_on_disk or is_read_from_cache(files[0].path)
            return [_IndexTask(group, _LOCAL_FOOTER_COST if is_cheap else _REMOTE_FOOTER_COST)]
        sizes = list(map_in_threads(lambda file: file.location.find_size(), files))
        if None in sizes:
            return [_IndexTask(group)]
        size = sum(filter(None, sizes))
        options = replace(files[0].options, plain=False)
        skips_rows = self.config.max_rows or self.config.sample < 1 or options != ReadOptions()
        if skips_rows or not _is_plain_json_lines(files[0].path):
            return [_IndexTask(group, size / self.config.piece_bytes)]
        piece_bytes = self.config.max_piece_bytes
        step = self.config.piece_bytes * _PIECES_PER_SCAN // piece_bytes * piece_bytes
        ranges = [(start, min(size, start + step)) for start in range(0, size, step)]
        return [_IndexTask(group, (stop - start) / step, (start, stop)) for start, stop in ranges]

    def _run_tasks(self, tasks: Sequence[_IndexTask], *, on_ray: bool) -> Iterator[_IndexResult]:
        """Yields each task's pieces in order."""

        def index_pieces(number: int) -> Iterator[_IndexResult]:
            return ((number, piece, content) for piece, content in self._cut(tasks[number]))

        numbers = range(len(tasks))
        if on_ray:
            dataset = from_values(numbers, block_bytes=2**20)  # starts Ray, which `place_reads` needs
            is_local = any(is_read_from_cache(self.files[index].path) for task in tasks for index in task.files)
            placement = place_reads(is_local=True) if is_local else {}
            return stream_values(dataset.flat_map(as_stage(index_pieces), **placement), name="raylm-index")
        if all(task.cost <= 1 for task in tasks):  # a larger file's copies may not fit in memory
            return chain.from_iterable(map_in_threads(list, map(index_pieces, numbers)))
        return chain.from_iterable(map(index_pieces, numbers))

    def _cut(self, task: _IndexTask) -> Iterator[tuple[DataPiece, bytes]]:
        """Yields the pieces of a task, each with its copy, which is empty if the piece is read in place."""
        piece_bytes = self.config.max_piece_bytes
        if task.byte_range:
            (index,) = task.files
            pieces = scan_range(index, self.files[index].path, *task.byte_range, piece_bytes)
            yield from ((piece, b"") for piece in pieces)
        elif self._is_parquet(task.files):
            yield from ((piece, b"") for piece in self._list_parquet_pieces(task.files))
        else:
            for index, rows in select_rows(task.files, self.files, self.config):
                yield from copy_rows(index, self.readers[index], rows, piece_bytes)

    def _list_parquet_pieces(self, group: tuple[int, ...]) -> Iterator[DataPiece]:
        max_rows = self.config.max_rows or sys.maxsize
        for index in group:
            for piece in self._open_parquet(index).list_pieces(max_rows):
                yield piece
                max_rows -= piece.num_rows
                if not max_rows:
                    return

    def _store_copy(self, piece: DataPiece, content: bytes, *, may_cache: bool) -> None:
        """Stores the copy in the cache, or else in the scratch folder. Raises DataError if both fail."""
        cache = self._find_cache(piece.file, "rows")
        name = self._name_copy(piece)
        if cache and may_cache and self._may_keep(piece):
            with suppress(OSError):  # the cache of tokens reports it
                cache.write(name, content)
                return
        try:
            self._get_scratch().write(name, content)
        except OSError as error:
            problem = f"its rows cannot be copied to {self.scratch}: {error}."
            remedy = "Free up space, or set data.cache to a larger disk."
            raise DataError(format_path(self.files[piece.file].path), problem, remedy) from None

    def _may_keep(self, piece: DataPiece) -> bool:
        """Returns False for a copy that has all columns only because the user's code might read any of them."""
        return not (piece.is_copy and self.readers[piece.file].needs_all_columns)

    def _name_copy(self, piece: DataPiece) -> str:
        return compute_key(piece.digest, self._describe_columns(piece.file))

    def _describe_columns(self, file: int) -> tuple[int, str]:
        return TOKENS_VERSION, self.readers[file].compute_key()

    def _compute_key(self, group: tuple[int, ...]) -> str:
        """Returns the name of the cached list of the pieces of some files. Empty if the cache is off or their
        changes cannot be detected."""
        files = [self.files[index] for index in group]
        if not all(self.cache_roots[index] for index in group):
            return ""
        versions = list(map_in_threads(lambda file: file.location.read_strict_version(), files))
        if not all(versions):
            return ""
        sample = [self.config.sample, self.config.split_seed, group] if self.config.sample < 1 else None
        names = [(file.path, asdict(file.options)) for file in files]
        return compute_key(_VERSION, names, versions, self.config.max_piece_bytes, self.config.max_rows, sample)

    def _read_list(self, group: tuple[int, ...], key: str) -> list[DataPiece] | None:
        cache = self._find_cache(group[0], "pieces")
        if not (cache and key):
            return None
        content = cache.read(key) or cache.read(self._name_copied_list(group, key))
        if content is None:
            return None
        return [DataPiece(group[position], *fields) for position, *fields in json.loads(content)]

    def _write_list(self, group: tuple[int, ...], key: str, pieces: Sequence[DataPiece]) -> None:
        cache = self._find_cache(group[0], "pieces")
        if cache and key and all(map(self._may_keep, pieces)):
            name = self._name_copied_list(group, key) if any(piece.is_copy for piece in pieces) else key
            lines = [astuple(replace(piece, file=piece.file - group[0])) for piece in pieces]
            with suppress(OSError):  # the cache of tokens reports it
                cache.write(name, json.dumps(lines).encode())

    def _name_copied_list(self, group: tuple[int, ...], key: str) -> str:
        """A list of copies is only of use with the columns that they were made for."""
        return compute_key(key, [self._describe_columns(index) for index in group])

    def _find_cache(self, file: int, folder: str) -> Cache | None:
        root = self.cache_roots[file]
        return Cache(root, folder) if root else None

    def _get_scratch(self) -> Cache:
        return Cache(str(self.scratch), "rows")


def _needs_ray(tasks: Sequence[_IndexTask]) -> bool:
    cost = sum(task.cost for task in tasks)
    return len(tasks) > 1 and cost > 1 and repays_ray_start(cost)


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
    if get_compression(path) or get_suffix(path) not in (".jsonl", ".ndjson"):
        return False
    with open_in_place(path, format_path(path)) as stream:
        return has_plain_lines(stream.read(START_BYTES))

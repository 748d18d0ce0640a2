"""Saves a Python object as zstd Parquet files with one column of JSON text, so that its rows needn't share a schema.

The rows are first staged in chunks as they arrive, and then cut into files of equal size. This writes them twice, but
the files depend only on the rows. `Dataset.write_parquet` would cut at block boundaries, which change with the cluster,
and so would samples, windows and row numbers.

For a `ray.data.Dataset`, Ray Data's tasks do both steps, and the driver only receives names and sizes. Every write goes
to a new name, so a retried task can't duplicate or damage anything. If a task can't write, for example because its node
doesn't share the folder, the driver does it instead.
"""

import hashlib
import io
import logging
import math
import os
import re
import uuid
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import chain

import pyarrow as pa
import pyarrow.parquet as pq

from raylm.cluster.ray_internals import copy_with_own_context
from raylm.data.copies.columns import ColumnFilter
from raylm.data.files.table_rows import JSON_COLUMN
from raylm.data.problems import RowProblem
from raylm.data.snapshots.chunks import CHUNK_BYTES, Chunk, RowsDigest, cut_chunks, group_lines
from raylm.data.snapshots.first_rows import FilterMailbox, FindReaders, FirstRows
from raylm.data.snapshots.objects import DataObject
from raylm.data.stages import as_stage, from_values, pack_value, place_work, stream_values
from raylm.errors import DataError, StorageError, first_line
from raylm.storage.filesystem import format_path
from raylm.storage.paths import AnyPath, move_file, parse_path
from raylm.storage.urls import hide_secrets

logger = logging.getLogger(__name__)

FILE_BYTES = 128 * 2**20
"""JSON text per file. A task holds this much in memory."""
_ROW_GROUP_BYTES = 2**20
_WHOLE_ROWS = ColumnFilter(readers=())


@dataclass(frozen=True, slots=True)
class StagedRows:
    """An object's rows in the staging folder, and the columns that were left out of its first rows."""

    chunks: list[Chunk]
    unused_columns: frozenset[str]

    @property
    def digest(self) -> RowsDigest:
        """Covers the staged text."""
        return sum((chunk.digest for chunk in self.chunks), RowsDigest())

    @property
    def source_digest(self) -> RowsDigest:
        """Covers the object's own text."""
        return sum((chunk.source_digest for chunk in self.chunks), RowsDigest())


@dataclass(frozen=True, slots=True)
class _FilePlan:
    """A file of a snapshot. It gets the lines that end after byte `start` of its chunks, up to byte `stop`."""

    path: str
    chunks: list[Chunk]
    start: int
    stop: int


@dataclass(frozen=True, slots=True)
class SnapshotWriter:
    """Writes one snapshot.

    Attributes:
        root: The path or URL that the other paths are relative to. Each task connects by itself, which may fail.
        staging: A new, empty folder. The caller creates and deletes it.
    """

    root: str
    staging: str

    def stage_rows(self, data_object: DataObject, max_rows: int | None, find_readers: FindReaders | None) -> StagedRows:
        """Reads an object once, and stages its first `max_rows` rows. Without `find_readers`, they stay whole.

        Raises:
            DataError: It has no rows, a value has no JSON form, or the user's code fails.
            OSError: The folder can't be written.
            StorageError: The folder can't be written.
        """
        mailbox = FilterMailbox() if find_readers else None

        def stage_in_task(chunk: Chunk) -> Chunk:
            column_filter = mailbox.fetch() if mailbox else _WHOLE_ROWS
            return self._stage(chunk, column_filter) if column_filter else chunk

        chunks = _read_object(data_object, max_rows, stage_in_task)
        column_filter = _WHOLE_ROWS
        if find_readers and mailbox:
            first_rows = FirstRows.take(chunks)
            chunks = chain(first_rows.chunks, chunks)
            column_filter = first_rows.fit_filter(data_object.where, find_readers)
            if data_object.is_on_ray and not first_rows.is_whole:
                _actor = mailbox.publish(column_filter)  # lives until the rows are staged
        staged = [self._stage(chunk, column_filter) if chunk.content else chunk for chunk in chunks]
        return StagedRows(staged, column_filter.unused)

    def write_files(self, data_object: DataObject, chunks: Sequence[Chunk], folder: str) -> list[str]:
        """Writes the staged rows to a folder, and returns the file names.

        Raises:
            OSError: A staged file is missing, or a local read or write fails.
            StorageError: A request to object storage fails.
        """
        (parse_path(self.root) / folder).mkdir(parents=True, exist_ok=True)
        plans = _plan_files(chunks, folder)
        written = set()
        if data_object.is_on_ray:
            written = self._write_on_ray(plans, f"raylm-save-{data_object.name}")
            if len(written) < len(plans):
                where = format_path(self.root)
                logger.info("%s: some nodes can't write to %s, so the driver does", data_object.where, where)
        for plan in plans:
            if plan.path not in written:
                self._write_file(plan)
        return [os.path.basename(plan.path) for plan in plans]

    def _write_on_ray(self, plans: Sequence[_FilePlan], name: str) -> set[str]:
        """Returns the paths that the tasks were able to write."""

        def write_parquet(plan: _FilePlan) -> Iterator[str]:
            with suppress(OSError, StorageError):
                self._write_file(plan)
                yield plan.path

        dataset = from_values(plans).flat_map(as_stage(write_parquet), **place_work(is_background=len(plans) == 1))
        return set(stream_values(dataset, name=name))

    def _stage(self, chunk: Chunk, column_filter: ColumnFilter) -> Chunk:
        chunk = chunk.drop_unused_columns(column_filter)
        (parse_path(self.root) / self.staging / chunk.name).write_bytes(chunk.content)
        return replace(chunk, content=b"")

    def _write_file(self, plan: _FilePlan) -> None:
        """A file that already has the right rows is left alone, because runs and results identify it by its bytes."""
        root = parse_path(self.root)
        lines = list(_read_staged(root / self.staging, plan))
        digest = _hash_lines(lines)
        if _hash_file(root / plan.path) == digest:
            return
        # Parquet files are told apart by their footer and a sample of their bytes. The digest makes that exact.
        schema = pa.schema({JSON_COLUMN: pa.string()}, metadata={"digest": digest})
        partial = root / self.staging / uuid.uuid4().hex
        file = io.BytesIO()
        with pq.ParquetWriter(file, schema, compression="zstd", use_dictionary=False, write_statistics=False) as writer:
            for group in group_lines(lines, _ROW_GROUP_BYTES):
                writer.write_table(pa.table({JSON_COLUMN: group}, schema))
        partial.write_bytes(file.getvalue())
        move_file(partial, root / plan.path)


def digest_object(data_object: DataObject, max_rows: int | None) -> RowsDigest:
    """Reads an object once, and returns the digest of its first `max_rows` rows. See `stage_rows` for errors."""
    chunks = _read_object(data_object, max_rows, lambda chunk: replace(chunk, content=b""))
    return sum((chunk.digest for chunk in chunks), RowsDigest())


def _read_object(data_object: DataObject, max_rows: int | None, in_task: Callable[[Chunk], Chunk]) -> Iterator[Chunk]:
    """Yields an object's chunks. A Ray task first passes its own to `in_task`, which may fail to write."""
    num_rows = 0
    for chunk in _read_chunks(data_object, max_rows, in_task):
        if isinstance(chunk, RowProblem):
            raise DataError(f"{data_object.where}: row {num_rows}", chunk.problem, chunk.remedy)
        num_rows += chunk.digest.num_rows
        yield chunk
    if not num_rows:
        raise DataError(data_object.where, "has no rows.", "Check its filters, or remove it.")


def _read_chunks(
    data_object: DataObject, max_rows: int | None, in_task: Callable[[Chunk], Chunk]
) -> Iterator[Chunk | RowProblem]:
    try:
        if data_object.is_on_ray:
            yield from _read_on_ray(data_object, max_rows, in_task)
        else:
            yield from cut_chunks(data_object.value, data_object.columns, os.getcwd(), data_object.plain, max_rows)
    except Exception as error:  # the user's own functions may raise anything
        raise DataError(data_object.where, f"cannot be read: {_describe_cause(error).rstrip('.')}.") from error


def _read_on_ray(
    data_object: DataObject, max_rows: int | None, in_task: Callable[[Chunk], Chunk]
) -> Iterator[Chunk | RowProblem]:
    from ray.data.dataset import MaterializedDataset

    columns = data_object.columns
    plain = data_object.plain
    working_dir = os.getcwd()

    def stage_block(block: object) -> Iterator[pa.Table]:  # an Arrow table or a data frame
        for chunk in cut_chunks(block, columns, working_dir, plain):
            result = chunk
            if isinstance(chunk, Chunk):
                with suppress(OSError, StorageError):
                    result = in_task(chunk)
            yield pa.Table.from_pylist([pack_value(result)])

    # A few rows that are already in memory don't wait for a CPU. A lazy Dataset's size is unknown until it has run.
    is_small = isinstance(data_object.value, MaterializedDataset) and data_object.value.size_bytes() <= CHUNK_BYTES
    placement = place_work(is_background=True) if is_small else {}
    dataset = copy_with_own_context(data_object.value)
    dataset.context.execution_options.preserve_order = True
    if max_rows is not None:
        dataset = dataset.limit(max_rows)
    # Blocks stay in their format: converting them to NumPy or pandas would change integers with nulls to floats.
    staged = dataset.map_batches(stage_block, batch_size=None, batch_format=None, **placement)
    return stream_values(staged, name=f"raylm-snapshot-{data_object.name}")


def _read_staged(staging: AnyPath, plan: _FilePlan) -> Iterator[bytes]:
    offset = 0
    for chunk in plan.chunks:
        for line in replace(chunk, content=(staging / chunk.name).read_bytes()).read_lines():
            offset += len(line) + 1
            if plan.start < offset <= plan.stop:
                yield line


def _hash_file(file: AnyPath) -> str | None:
    """Returns the hash of a file's rows, or None if it's missing or damaged."""
    with suppress(OSError, ValueError):
        column = pq.ParquetFile(pa.BufferReader(file.read_bytes())).read(use_threads=False).column(0)
        return _hash_lines(cell.as_py().encode() for cell in column)
    return None


def _plan_files(chunks: Iterable[Chunk], folder: str) -> list[_FilePlan]:
    plans: list[_FilePlan] = []
    offset = 0
    for chunk in chunks:
        for number in range(offset // FILE_BYTES, math.ceil((offset + chunk.num_bytes) / FILE_BYTES)):
            if number == len(plans):
                start = number * FILE_BYTES - offset
                plans.append(_FilePlan(f"{folder}/part-{number:06}.parquet", [], start, start + FILE_BYTES))
            plans[number].chunks.append(chunk)
        offset += chunk.num_bytes
    return plans


def _hash_lines(lines: Iterable[bytes]) -> str:
    digest = hashlib.sha256()
    for line in lines:
        digest.update(line)
    return digest.hexdigest()


def _describe_cause(error: Exception) -> str:
    """Returns an error in one line, without secrets in URLs. The message of a Ray task has tracebacks, of which the
    first is the original one."""
    original = re.search(r"^[\w.]+: .+", str(error).partition('  File "')[2], re.MULTILINE)
    line = original[0] if original else f"{type(error).__name__}: {first_line(error)}"
    return re.sub(r"\w+://[^\s'\"]+", lambda url: hide_secrets(url[0]), line)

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
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import islice

import pyarrow as pa
import pyarrow.parquet as pq

from raylm.cluster.ray_internals import copy_with_own_context
from raylm.data.files.table_rows import JSON_COLUMN, KeyPath
from raylm.data.formats.renaming import Columns
from raylm.data.problems import RowProblem
from raylm.data.snapshots.object_rows import encode_object
from raylm.data.snapshots.objects import DataObject
from raylm.data.stages import as_stage, from_values, pack_value, place_work, stream_values
from raylm.errors import DataError, StorageError, first_line
from raylm.storage.filesystem import format_path
from raylm.storage.paths import AnyPath, move_file, parse_path
from raylm.storage.urls import hide_secrets

logger = logging.getLogger(__name__)

FILE_BYTES = 128 * 2**20
"""JSON text per file. A task holds this much in memory."""
_CHUNK_BYTES = 8 * 2**20
_ROW_GROUP_BYTES = 2**20
_PRIME = 2**64 - 59
_BASE = 0x9E3779B97F4A7C15
"""A digest is a polynomial of the rows' hashes, so the digests of chunks can be combined wherever they were cut."""


@dataclass(frozen=True, slots=True)
class Chunk:
    """Consecutive rows as compressed JSON Lines.

    Attributes:
        num_bytes: The uncompressed size.
        content: The compressed rows, or empty once the chunk is staged.
        typed: See `encode_object`.
    """

    name: str
    num_rows: int
    num_bytes: int
    digest: int
    content: bytes
    typed: dict[KeyPath, str]


@dataclass(frozen=True, slots=True)
class _FilePlan:
    """A file of a snapshot. It gets the lines that end after byte `start` of its chunks, up to byte `stop`."""

    path: str
    chunks: list[Chunk]
    start: int
    stop: int


def digest_chunks(chunks: Iterable[Chunk]) -> str:
    """Returns 16 hex digits that depend only on the rows and their order."""
    digest = 0
    for chunk in chunks:
        digest = (digest * pow(_BASE, chunk.num_rows, _PRIME) + chunk.digest) % _PRIME
    return f"{digest:016x}"


@dataclass(frozen=True, slots=True)
class SnapshotWriter:
    """Writes one snapshot.

    Attributes:
        root: The path or URL that the other paths are relative to. Each task connects by itself, which may fail.
        staging: A new, empty folder. The caller creates and deletes it.
    """

    root: str
    staging: str

    def stage_rows(self, data_object: DataObject, max_rows: int | None) -> list[Chunk]:
        """Reads an object once, and stages its first `max_rows` rows.

        Raises:
            DataError: It has no rows, a value has no JSON form, or the user's code fails.
            OSError: The folder can't be written.
            StorageError: The folder can't be written.
        """
        chunks: list[Chunk] = []
        for chunk in self._read_object(data_object, max_rows):
            if isinstance(chunk, RowProblem):
                index = sum(earlier.num_rows for earlier in chunks)
                raise DataError(f"{data_object.where}: row {index}", chunk.problem, chunk.remedy)
            chunks.append(self._stage(chunk) if chunk.content else chunk)
        if not chunks:
            raise DataError(data_object.where, "has no rows.", "Check its filters, or remove it.")
        return chunks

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

    def _read_object(self, data_object: DataObject, max_rows: int | None) -> Iterator[Chunk | RowProblem]:
        try:
            if data_object.is_on_ray:
                yield from self._read_on_ray(data_object, max_rows)
            else:
                yield from _cut_chunks(data_object.value, data_object.columns, os.getcwd(), data_object.plain, max_rows)
        except Exception as error:  # the user's own functions may raise anything
            raise DataError(data_object.where, f"cannot be read: {_describe_cause(error).rstrip('.')}.") from error

    def _read_on_ray(self, data_object: DataObject, max_rows: int | None) -> Iterator[Chunk | RowProblem]:
        from ray.data.dataset import MaterializedDataset

        columns = data_object.columns
        plain = data_object.plain
        working_dir = os.getcwd()

        def stage_block(block: object) -> Iterator[pa.Table]:  # an Arrow table or a data frame
            for chunk in _cut_chunks(block, columns, working_dir, plain):
                result = chunk
                if isinstance(chunk, Chunk):
                    with suppress(OSError, StorageError):
                        result = self._stage(chunk)
                yield pa.Table.from_pylist([pack_value(result)])

        # A few rows that are already in memory don't wait for a CPU. A lazy Dataset's size is unknown until it has run.
        is_small = isinstance(data_object.value, MaterializedDataset) and data_object.value.size_bytes() <= _CHUNK_BYTES
        placement = place_work(is_background=True) if is_small else {}
        dataset = copy_with_own_context(data_object.value)
        dataset.context.execution_options.preserve_order = True
        if max_rows is not None:
            dataset = dataset.limit(max_rows)
        # Blocks stay in their format: converting them to NumPy or pandas would change integers with nulls to floats.
        staged = dataset.map_batches(stage_block, batch_size=None, batch_format=None, **placement)
        return stream_values(staged, name=f"raylm-snapshot-{data_object.name}")

    def _write_on_ray(self, plans: Sequence[_FilePlan], name: str) -> set[str]:
        """Returns the paths that the tasks were able to write."""

        def write_parquet(plan: _FilePlan) -> Iterator[str]:
            with suppress(OSError, StorageError):
                self._write_file(plan)
                yield plan.path

        dataset = from_values(plans).flat_map(as_stage(write_parquet), **place_work(is_background=len(plans) == 1))
        return set(stream_values(dataset, name=name))

    def _stage(self, chunk: Chunk) -> Chunk:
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
            for group in _group_lines(lines, _ROW_GROUP_BYTES):
                writer.write_table(pa.table({JSON_COLUMN: group}, schema))
        partial.write_bytes(file.getvalue())
        move_file(partial, root / plan.path)


def _read_staged(staging: AnyPath, plan: _FilePlan) -> Iterator[bytes]:
    offset = 0
    for chunk in plan.chunks:
        text = pa.decompress((staging / chunk.name).read_bytes(), chunk.num_bytes, "zstd", asbytes=True)
        for line in text.splitlines():
            offset += len(line) + 1
            if plan.start < offset <= plan.stop:
                yield line


def _hash_file(file: AnyPath) -> str | None:
    """Returns the hash of a file's rows, or None if it's missing or damaged."""
    with suppress(OSError, ValueError):
        column = pq.ParquetFile(pa.BufferReader(file.read_bytes())).read(use_threads=False).column(0)
        return _hash_lines(cell.as_py().encode() for cell in column)
    return None


def _cut_chunks(
    value: object, columns: Columns, working_dir: str, plain: bool, max_rows: int | None = None
) -> Iterator[Chunk | RowProblem]:
    """Yields the rows in chunks. A problem comes after all rows before it, so that the driver can number its row."""
    problems = []
    typed: dict[KeyPath, str] = {}
    rows = islice(encode_object(value, columns, working_dir, typed, plain=plain), max_rows)

    def read_until_problem() -> Iterator[bytes]:
        try:
            yield from map(str.encode, rows)
        except RowProblem as problem:
            problems.append(problem)

    for lines in _group_lines(read_until_problem(), _CHUNK_BYTES):
        digest = 0
        for line in lines:
            digest = (digest * _BASE + int.from_bytes(hashlib.sha256(line).digest())) % _PRIME
        text = b"\n".join(lines) + b"\n"
        yield Chunk(uuid.uuid4().hex, len(lines), len(text), digest, pa.compress(text, "zstd", asbytes=True), typed)
    yield from problems


def _group_lines(lines: Iterable[bytes], num_bytes: int) -> Iterator[list[bytes]]:
    group = []
    size = 0
    for line in lines:
        group.append(line)
        size += len(line)
        if size >= num_bytes:
            yield group
            group = []
            size = 0
    if group:
        yield group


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

"""Reads Parquet files in place: the footer gives the pieces, and a piece is decoded only when a window needs it.

A local file is identified by its hash, and a large remote one by its version. With `data.plain_values`, a large file
keeps the identity that raylm 0.9 stored: its size, its footer and samples of its bytes. That can miss an edit, so its
tokens are cached by version (window_reader.py).

Large Hub files save requests instead: the Hub's hash identifies them, and their pieces are whole row groups. That holds
whether they're streamed or downloaded, so free disk space never changes a run's batches.
"""

import hashlib
import io
import math
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import lru_cache
from itertools import accumulate, islice
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from raylm.config.data import DataConfig
from raylm.data.detection.resolve import SourceFile
from raylm.data.files.readers import PARQUET_OPTIONS, read_record_batches, reject_lfs_pointer
from raylm.data.files.table_rows import JSON_COLUMN
from raylm.data.streaming.pieces import DataPiece, encode_columns, make_change_error, open_in_place
from raylm.data.tokenization.raw_tables import make_sample_generator
from raylm.models.files.folder import digest_file
from raylm.storage.filesystem import format_path, get_suffix
from raylm.storage.hub_files import find_hub_entry
from raylm.storage.locations import parse_location
from raylm.utils.keys import compute_key

_NUM_SAMPLES = 4
_SAMPLE_BYTES = 512 * 2**10
_NUM_COLUMN_SAMPLES = 16
_COLUMN_SAMPLE_BYTES = 128 * 2**10
_BATCH_BYTES = 256 * 2**10
"""About how much is decoded at once."""
_MEASURED_ROWS = 32
_MAX_MEASURED_GAP = 256
_MEASURED_BYTES = 2**20
_MAX_UNSPLIT_PIECES = 4
"""A Hub file's row group stays whole unless it's larger than this many pieces."""


@dataclass(frozen=True, slots=True)
class _Footer:
    """A Parquet file's metadata. `starts` lists each row group's first row index, followed by the total row count."""

    metadata: pq.FileMetaData
    starts: list[int]


def is_read_in_place(path: str) -> bool:
    """Returns whether a file is Parquet with random access, which not every web server offers."""
    return get_suffix(path) == ".parquet" and parse_location(path).can_seek


@dataclass(frozen=True, slots=True)
class ParquetSource:
    """A Parquet file of a run.

    Attributes:
        number: Its index among the run's files.
        version: Changes whenever the file is written. It only decides when the file is identified again.
    """

    number: int
    file: SourceFile
    version: str
    config: DataConfig

    def list_pieces(self, max_rows: int) -> Iterator[DataPiece]:
        """Yields the pieces with the rows that `data.sample` selects, up to `max_rows` rows.

        Raises:
            DataError: The file can't be read as Parquet.
        """
        with self._open(format_path(self.file.path)) as (parquet, footer):
            min_row_bytes = _measure_row_bytes(parquet, self.file.options.plain)
        for start, stop, num_bytes in self._cut(footer, min_row_bytes):
            rows = self._list_sampled_rows(start, stop)[:max_rows]
            if len(rows):
                yield self._make_piece(footer, rows, num_bytes * len(rows) // (stop - start))
            max_rows -= len(rows)

    def read(self, pieces: Sequence[DataPiece]) -> Iterator[bytes]:
        """Yields the content of each piece.

        Args:
            pieces: In file order, all starting in one row group. Arrow can't seek within it, so it's decoded in one
                pass.

        Raises:
            DataError: The file can't be read or has changed.
        """
        first = pieces[0]
        assert first.row_group is not None
        with self._open(first.describe(self.file.path)) as (parquet, footer):
            if first.version != self.version and first.digest != self._digest(first.first_index, first.last_line):
                raise make_change_error(first, self.file.path)
            row_groups = range(first.row_group, bisect_left(footer.starts, pieces[-1].last_line))
            batch_rows = math.ceil(_BATCH_BYTES * first.num_rows / first.num_bytes)
            batches = parquet.iter_batches(batch_rows, list(row_groups), use_threads=False)
            cursor = _Cursor(batches, footer.starts[first.row_group])
            for piece in pieces:
                rows = self._list_sampled_rows(piece.first_index, piece.last_line)
                yield encode_columns(pa.Table.from_batches(cursor.take(rows)), rows)

    def _cut(self, footer: _Footer, min_row_bytes: int) -> Iterator[tuple[int, int, int]]:
        """Yields the first row, the end and the estimated bytes of each piece, before `data.sample` applies. Small row
        groups are joined, and large ones are split."""
        target_bytes = math.ceil(self.config.max_piece_bytes / self.config.sample)
        max_unsplit_bytes = _MAX_UNSPLIT_PIECES * target_bytes if _is_large_hub_file(self.file.path) else 0
        wanted = range(footer.metadata.num_rows)[self.file.options.start : self.file.options.stop]
        start = wanted.start
        stop = start
        num_bytes = 0
        for number, group_end in enumerate(footer.starts[1:]):
            group = footer.metadata.row_group(number)
            end = min(group_end, wanted.stop)
            while stop < end:
                row_bytes = max(min_row_bytes, group.total_byte_size // group.num_rows)
                count = end - stop
                if group.num_rows * row_bytes > max_unsplit_bytes:
                    count = min(count, math.ceil((target_bytes - num_bytes) / row_bytes))
                stop += count
                num_bytes += count * row_bytes
                if num_bytes >= target_bytes or stop == wanted.stop:
                    yield start, stop, num_bytes
                    start = stop
                    num_bytes = 0

    def _list_sampled_rows(self, start: int, stop: int) -> np.ndarray:
        draws = make_sample_generator(self.config, self.number, start).random(stop - start)
        return start + np.flatnonzero(draws < self.config.sample)

    def _make_piece(self, footer: _Footer, rows: np.ndarray, num_bytes: int) -> DataPiece:
        start = int(rows[0])
        stop = int(rows[-1]) + 1
        return DataPiece(
            file=self.number,
            digest=self._digest(start, stop),
            num_bytes=num_bytes,
            num_rows=len(rows),
            first_index=start,
            first_line=start + 1,
            last_line=stop,
            row_group=bisect_right(footer.starts, start) - 1,
            version=self.version,
            plain=self.file.options.plain,
        )

    def _digest(self, start: int, stop: int) -> str:
        config = self.config
        sample = [config.sample, config.split_seed, self.number] if config.sample < 1 else None
        return compute_key(_identify(self.file.path, self.version, self.file.options.plain), start, stop, sample)

    @contextmanager
    def _open(self, where: str) -> Iterator[tuple[pq.ParquetFile, _Footer]]:
        with open_in_place(self.file.path, where) as stream:
            footer = _read_footer(self.file.path, self.version)
            yield pq.ParquetFile(stream, metadata=footer.metadata, **PARQUET_OPTIONS), footer


class _Cursor:
    """Picks rows out of a stream of record batches, moving only forward."""

    def __init__(self, batches: Iterator[pa.RecordBatch], first_index: int) -> None:
        self._batches = batches
        self._batch = next(batches)
        self._start = first_index
        self._schema = pa.schema(map(_replace_views, self._batch.schema))

    def take(self, rows: np.ndarray) -> Iterator[pa.RecordBatch]:
        """Yields the rows with these ascending indices."""
        while len(rows):
            while rows[0] >= self._start + self._batch.num_rows:
                self._start += self._batch.num_rows
                self._batch = next(self._batches)
            count = np.searchsorted(rows, self._start + self._batch.num_rows)
            batch = self._batch if self._batch.schema == self._schema else self._batch.cast(self._schema)
            yield batch.take(rows[:count] - self._start)
            rows = rows[count:]


def _replace_views(field: pa.Field) -> pa.Field:
    """Returns a field without string and binary views, from which Arrow can't take rows."""
    if pa.types.is_string_view(field.type):
        return field.with_type(pa.large_string())
    if pa.types.is_binary_view(field.type):
        return field.with_type(pa.large_binary())
    if pa.types.is_struct(field.type):
        return field.with_type(pa.struct(map(_replace_views, field.type)))
    if pa.types.is_list(field.type):
        return field.with_type(pa.list_(_replace_views(field.type.value_field)))
    if pa.types.is_large_list(field.type):
        return field.with_type(pa.large_list(_replace_views(field.type.value_field)))
    return field


def _is_large_hub_file(path: str) -> bool:
    return parse_location(path).is_published and find_hub_entry(path).size > _NUM_SAMPLES * _SAMPLE_BYTES


@lru_cache(maxsize=32)
def _read_footer(path: str, version: str) -> _Footer:
    """Reads a Parquet file's footer. `version` is only there to invalidate the cache when the file changes."""
    with open_in_place(path, format_path(path)) as stream:
        if not _is_large_hub_file(path):  # it can't be a pointer, and looking would fetch a row group
            reject_lfs_pointer(stream)
        metadata = pq.read_metadata(stream)
    sizes = (metadata.row_group(number).num_rows for number in range(metadata.num_row_groups))
    return _Footer(metadata, list(accumulate(sizes, initial=0)))


@lru_cache(maxsize=1024)
def _identify(path: str, version: str, plain: bool) -> str:
    """Returns a file's identity. Samples cover all of a small file, and a snapshot has its digest in its footer, so
    these are the same wherever they're stored."""
    if _is_large_hub_file(path):
        return compute_key(format_path(path), find_hub_entry(path).blob_id)
    location = parse_location(path)
    metadata = _read_footer(path, version).metadata
    footer_bytes = metadata.serialized_size + 8  # it ends with its length and "PAR1"
    with open_in_place(path, format_path(path)) as stream:
        size = stream.seek(0, io.SEEK_END)
        if size > _NUM_SAMPLES * _SAMPLE_BYTES and not plain and metadata.schema.names != [JSON_COLUMN]:
            return digest_file(Path(path)) if location.is_on_disk else compute_key(format_path(path), version)
        gap = max(_SAMPLE_BYTES, math.ceil(size / _NUM_SAMPLES))
        samples = [(offset, _SAMPLE_BYTES) for offset in range(0, size, gap)]
        if gap > _SAMPLE_BYTES:
            samples += [*_sample_columns(metadata), (size - footer_bytes, footer_bytes)]
        digest = hashlib.sha256(str(size).encode())
        for offset, num_bytes in samples:
            stream.seek(offset)
            digest.update(stream.read(num_bytes))
    return digest.hexdigest()


def _sample_columns(metadata: pq.FileMetaData) -> Iterator[tuple[int, int]]:
    """Yields the offset and size of a few samples of every column. A narrow column, such as a label, would fall between
    evenly spaced samples, and correcting it often leaves the footer as it was."""
    gap = max(1, math.ceil(metadata.num_row_groups * metadata.num_columns / _NUM_COLUMN_SAMPLES))
    for number in range(0, metadata.num_row_groups, gap):
        for chunk in map(metadata.row_group(number).column, range(metadata.num_columns)):
            offset = chunk.dictionary_page_offset or chunk.data_page_offset
            yield offset, min(chunk.total_compressed_size, _COLUMN_SAMPLE_BYTES)


def _measure_row_bytes(parquet: pq.ParquetFile, plain: bool) -> int:
    """Returns the mean size as text of some rows near the start. The footer's sizes can be far smaller, because Parquet
    stores a repeated value, such as a system prompt, only once."""
    metadata = parquet.metadata
    if not metadata.num_rows:
        return 1
    stored_bytes = sum(metadata.row_group(number).total_byte_size for number in range(metadata.num_row_groups))
    num_near = metadata.num_rows * _MEASURED_BYTES / max(stored_bytes, _MEASURED_BYTES)
    gap = min(math.ceil(num_near / _MEASURED_ROWS), _MAX_MEASURED_GAP)
    batches = islice(parquet.iter_batches(gap, use_threads=False), _MEASURED_ROWS)
    rows = read_record_batches((batch.slice(0, 1) for batch in batches), plain=plain)
    sizes = [len(row.text or row.problem) for row in rows]
    return sum(sizes) // len(sizes) if sizes else 1

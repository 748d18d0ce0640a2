"""Cuts dataset files into pieces: consecutive rows of about `data.piece_bytes`, named by a hash of their content.

A piece is the unit of tokenizing and of the cache. The pieces of uncompressed JSON Lines are ranges of bytes, which are
found in parallel, and Parquet pieces are ranges of rows (parquet.py). Both are read in place. Other files can't
be read from the middle, so they're read once and their rows are copied, without the unused columns. A digest always
covers the file's own text.
"""

import hashlib
import io
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from itertools import groupby
from typing import BinaryIO, NamedTuple, cast

import numpy as np
import pyarrow as pa

from raylm.cluster.connection import is_connected
from raylm.data.copies.columns import ColumnFilter, RowReader, fit_to_rows
from raylm.data.files.readers import RawRow, read_line, read_record_batches, reject_lfs_pointer, split_lines
from raylm.data.problems import RowProblem
from raylm.data.tokenization.raw_tables import RAW_SCHEMA, build_raw_table, set_file
from raylm.data.tokenization.table import compute_row_digest
from raylm.errors import DataError
from raylm.storage.arrow_tables import decode_table, encode_table
from raylm.storage.filesystem import BUFFER_BYTES, as_os_error, describe_io_error, format_path
from raylm.storage.locations import parse_location

_PIECES_PER_RAY_START = 16
"""One core tokenizes about this many pieces while Ray starts and its tasks import Transformers."""
_PROMPT_SOURCE = pa.struct([("digest", pa.uint64()), ("last_prefix", pa.uint64())])


@dataclass(frozen=True, slots=True)
class DataPiece:
    """Consecutive rows of a file."""

    file: int
    """Index of the file."""
    digest: str
    """Hash of the content."""
    num_bytes: int
    """Size of the text. For Parquet, an estimate."""
    num_rows: int
    first_index: int
    """Index of the first row in the file."""
    first_line: int
    """The piece's first line number, starting at 1. For files without lines, its first row number."""
    last_line: int
    offset: int | None = None
    """For JSON Lines that are read in place, the position of the first byte."""
    row_group: int | None = None
    """For Parquet that is read in place, the row group of the first row."""
    version: str = field(default="", compare=False)
    """For Parquet, the file's version when it was listed. While that lasts, reads needn't identify the file again."""
    plain: bool = False
    """For Parquet, `data.plain_values`."""

    @property
    def is_copy(self) -> bool:
        """Whether the rows are read from a copy instead of their file."""
        return self.offset is None and self.row_group is None

    def describe(self, path: str) -> str:
        """Returns the file and the position of the piece, for messages."""
        return f"{format_path(path)}:{self.first_line}-{self.last_line}"


class PieceContent(NamedTuple):
    """A piece that has been read. `parse_piece` returns its rows."""

    piece: DataPiece
    content: bytes


def group_reads(pieces: Iterable[DataPiece]) -> list[list[DataPiece]]:
    """Groups pieces, given in file order, into reads. Pieces that start in the same row group share a read."""
    groups = groupby(pieces, lambda piece: piece if piece.row_group is None else (piece.file, piece.row_group))
    return [list(group) for _, group in groups]


def is_small(pieces: Sequence[DataPiece], max_bytes: int) -> bool:
    """Returns whether the pieces are small enough to handle in this process instead of in Ray Data tasks.

    Args:
        max_bytes: The size at which processing takes as long as starting the tasks.
    """
    return len(pieces) <= 1 or sum(piece.num_bytes for piece in pieces) <= max_bytes


def repays_ray_start(num_pieces: float) -> bool:
    """Returns whether Ray is already running, or this much work takes longer than starting it."""
    return is_connected() or num_pieces > _PIECES_PER_RAY_START


def scan_range(file: int, path: str, start: int, stop: int, piece_bytes: int) -> Iterator[DataPiece]:
    """Yields the pieces of uncompressed JSON Lines that begin in a range of bytes. Parses no row.

    A line belongs to the piece in whose `piece_bytes` it begins, so the result does not depend on the ranges. Rows and
    lines are counted from the beginning of the range. Pieces of blank lines have no rows.

    Args:
        start: A multiple of `piece_bytes`.

    Raises:
        DataError: The data can't be read or used.
    """
    with open_in_place(path, format_path(path)) as unbuffered:
        stream = io.BufferedReader(cast(io.RawIOBase, unbuffered), min(piece_bytes, BUFFER_BYTES))
        if start:
            stream.seek(start - 1)
            read_line(stream)
        else:
            reject_lfs_pointer(stream)
        yield from _scan_stream(file, stream, range(start + piece_bytes, stop + piece_bytes, piece_bytes))


@contextmanager
def open_in_place(path: str, where: str) -> Iterator[BinaryIO]:
    """Opens a file for random access. Failures within the block become a DataError about `where`."""
    try:
        with as_os_error(), parse_location(path).open_random_access() as stream:
            yield stream
    except RowProblem as problem:
        raise DataError(where, str(problem)) from None
    except OSError as error:
        raise DataError(where, f"cannot be read: {describe_io_error(error)}.") from None


def _scan_stream(file: int, stream: BinaryIO, borders: Iterable[int]) -> Iterator[DataPiece]:
    """Yields a piece for each border: the lines that begin before it."""
    index = 0
    line = 1
    for border in borders:
        offset = stream.tell()
        content = stream.read(max(0, border - offset))
        if not content:
            continue
        if not content.endswith(b"\n"):
            content += read_line(stream)  # of a line above MAX_ROW_BYTES, only enough to reject it
        num_rows = sum(1 for _ in split_lines(io.BytesIO(content)))
        num_lines = content.count(b"\n") + (not content.endswith(b"\n"))
        yield DataPiece(file, _hash(content), len(content), num_rows, index, line, line + num_lines - 1, offset)
        index += num_rows
        line += num_lines


def copy_rows(
    file: int, reader: RowReader, rows: Iterable[RawRow], piece_bytes: int
) -> Iterator[tuple[DataPiece, bytes]]:
    """Splits a file's rows into pieces and yields each with its content. Raises DataError if the file can't be read."""
    column_filter, rows = fit_to_rows(reader, rows)
    column_filter = replace(column_filter, keeps_names=True)
    members: list[RawRow] = []
    size = 0
    for row in rows:
        if row.index < 0:
            raise DataError(format_path(reader.file.path), row.problem)
        members.append(row)
        size += len(row.text or row.problem)
        if size >= piece_bytes:
            yield _build_copy(file, members, size, column_filter)
            members = []
            size = 0
    if members:
        yield _build_copy(file, members, size, column_filter)


def drop_unused_columns(rows: pa.Table, readers: Sequence[RowReader]) -> pa.Table:
    """Returns RAW_SCHEMA rows, given in file order, with only their used columns. `readers` has one for each file."""
    tables = [RAW_SCHEMA.empty_table()]
    for file, group in groupby(rows.to_pylist(), lambda values: values.pop("file")):
        column_filter, raw_rows = fit_to_rows(readers[file], (RawRow(**values) for values in group))
        tables.append(build_raw_table(file, list(map(column_filter.apply, raw_rows))))
    return pa.concat_tables(tables)


def _build_copy(file: int, rows: list[RawRow], size: int, column_filter: ColumnFilter) -> tuple[DataPiece, bytes]:
    # The rows are hashed, and not the compressed bytes, which can change with the version of Arrow.
    text = "".join(f"{row.index} {row.line} {row.format} {row.problem} {row.text}\0" for row in rows)
    first_line, last_line = (max(row.line, row.index + 1) for row in (rows[0], rows[-1]))
    piece = DataPiece(file, _hash(text.encode()), size, len(rows), rows[0].index, first_line, last_line)
    copies = list(map(column_filter.apply, rows))
    table = build_raw_table(file, copies)
    (reader,) = column_filter.readers
    if reader.use and copies != rows:
        table = table.append_column("source", pa.array([_identify(reader, row) for row in rows], _PROMPT_SOURCE))
    return piece, encode_table(table)


def _identify(reader: RowReader, row: RawRow) -> tuple[int, int] | None:
    identity = reader.identify_prompt(row)
    return identity and (compute_row_digest(identity[0].encode(errors="surrogatepass")), identity[1])


def read_prompt_sources(piece: DataPiece, content: bytes) -> dict[int, dict[str, int] | None]:
    """Returns the `digest` and `last_prefix` that a copy's prompts have in their file, by row index. Both cover unused
    columns. Empty if the piece has all its columns."""
    if not piece.is_copy or "source" not in (table := decode_table(content)).column_names:
        return {}
    return dict(zip(table["index"].to_pylist(), table["source"].to_pylist(), strict=True))


def read_range(piece: DataPiece, path: str) -> bytes:
    """Returns the content of a byte-range piece. Raises DataError if it has changed."""
    assert piece.offset is not None
    with open_in_place(path, piece.describe(path)) as stream:
        stream.seek(piece.offset)
        content = bytes(stream.read(piece.num_bytes))
    if _hash(content) != piece.digest:
        raise make_change_error(piece, path)
    return content


def make_change_error(piece: DataPiece, path: str) -> DataError:
    """Returns the error for a piece that is no longer in its file."""
    return DataError(piece.describe(path), "has changed since the run started.", "Restore the file.")


def encode_columns(table: pa.Table, indices: np.ndarray) -> bytes:
    """Returns the content of a Parquet piece: its rows' indices in the file, and the file's own columns. Converting
    them is left to `parse_piece`, because reads may be tied to one node."""
    return encode_table(table.add_column(0, "index", pa.array(indices)))


def parse_piece(piece: DataPiece, content: bytes, indices: np.ndarray | None = None) -> pa.Table:
    """Returns a piece's rows as a RAW_SCHEMA table. Pass `indices` to select rows by their index in the file."""
    if piece.row_group is not None:
        table = decode_table(content)
        if indices is not None:
            table = table.filter(np.isin(table.column(0), indices))
        converted = read_record_batches(table.remove_column(0).to_batches(), plain=piece.plain)
        rows = zip(converted, table.column(0).to_pylist(), strict=True)
        return build_raw_table(piece.file, [replace(row, index=index) for row, index in rows])
    if piece.offset is not None:
        lines = split_lines(io.BytesIO(content), first_index=piece.first_index, first_line=piece.first_line)
        table = build_raw_table(piece.file, list(lines))
    else:
        table = set_file(decode_table(content).select(RAW_SCHEMA.names), piece.file)
    return table if indices is None else table.filter(np.isin(table["index"], indices))


def parse_slice(piece: DataPiece, content: bytes, positions: np.ndarray) -> pa.Table:
    """Returns the rows at some ascending positions in a piece, as RAW_SCHEMA."""
    if piece.row_group is None:
        return parse_piece(piece, content).take(positions)
    return parse_piece(piece, content, np.asarray(decode_table(content).column(0))[positions])  # converting is slow


def _hash(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()[:32]

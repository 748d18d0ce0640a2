"""Cuts an object's rows into compressed chunks, whose digests can be combined wherever they were cut."""

import hashlib
import uuid
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import islice

import pyarrow as pa

from raylm.data.copies.columns import ColumnFilter
from raylm.data.files.readers import RawRow
from raylm.data.files.table_rows import KeyPath
from raylm.data.formats.renaming import Columns
from raylm.data.problems import RowProblem
from raylm.data.snapshots.object_rows import encode_object

CHUNK_BYTES = 8 * 2**20
_PRIME = 2**64 - 59
_BASE = 0x9E3779B97F4A7C15


@dataclass(frozen=True, slots=True)
class RowsDigest:
    """Identifies consecutive rows.

    Attributes:
        ordered: A polynomial of the rows' hashes.
        unordered: Their sum.
    """

    num_rows: int = 0
    ordered: int = 0
    unordered: int = 0

    @classmethod
    def of(cls, lines: Iterable[bytes]) -> "RowsDigest":
        """Returns the digest of JSON lines."""
        hashes = [int.from_bytes(hashlib.sha256(line).digest()) for line in lines]
        ordered = 0
        for value in hashes:
            ordered = (ordered * _BASE + value) % _PRIME
        return cls(len(hashes), ordered, sum(hashes))

    def __add__(self, later: "RowsDigest") -> "RowsDigest":
        ordered = (self.ordered * pow(_BASE, later.num_rows, _PRIME) + later.ordered) % _PRIME
        return RowsDigest(self.num_rows + later.num_rows, ordered, self.unordered + later.unordered)


@dataclass(frozen=True, slots=True)
class Chunk:
    """Consecutive rows as compressed JSON Lines.

    Attributes:
        num_bytes: The uncompressed size.
        source_digest: What `digest` was while the rows had all their columns.
        content: The compressed rows, or empty once the chunk is staged.
        typed: See `encode_object`.
    """

    name: str
    num_bytes: int
    digest: RowsDigest
    source_digest: RowsDigest
    content: bytes
    typed: dict[KeyPath, str]

    @classmethod
    def of(cls, lines: Sequence[bytes], typed: dict[KeyPath, str]) -> "Chunk":
        """Compresses JSON lines."""
        text = b"\n".join(lines) + b"\n"
        digest = RowsDigest.of(lines)
        return cls(uuid.uuid4().hex, len(text), digest, digest, pa.compress(text, "zstd", asbytes=True), typed)

    def read_lines(self) -> list[bytes]:
        """Returns the rows in `content`."""
        text: bytes = pa.decompress(self.content, self.num_bytes, "zstd", asbytes=True)
        return text.splitlines()

    def drop_unused_columns(self, column_filter: ColumnFilter) -> "Chunk":
        """Returns the chunk with only the columns that the filter keeps."""
        if column_filter.keeps_all:
            return self
        lines = self.read_lines()
        copies = [(column_filter.apply(RawRow(0, 0, line.decode())).text or "{}").encode() for line in lines]
        typed = {path: text for path, text in self.typed.items() if path[0] in column_filter.used}
        if copies == lines:
            return replace(self, typed=typed)
        return replace(Chunk.of(copies, typed), source_digest=self.source_digest)


def cut_chunks(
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

    for lines in group_lines(read_until_problem(), CHUNK_BYTES):
        yield Chunk.of(lines, typed)
    yield from problems


def group_lines(lines: Iterable[bytes], num_bytes: int) -> Iterator[list[bytes]]:
    """Yields the lines in groups of about `num_bytes`."""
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

"""Finds a text in files, also where it's compressed."""

import gzip
import zipfile
from collections.abc import Iterator, Mapping
from contextlib import suppress
from io import BytesIO
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq

from raylm.errors import DataError
from raylm.storage.arrow_tables import decode_table

MARKER = "alice@private.example"
_CHECKSUM_BYTES = 32


def read_folder(folder: Path) -> dict[str, bytes]:
    return {str(file.relative_to(folder)): file.read_bytes() for file in folder.rglob("*") if file.is_file()}


def read_bucket(bucket: Any) -> dict[str, bytes]:
    return {entry.key: entry.get()["Body"].read() for entry in bucket.objects.all()}


def find_text(text: str, files: Mapping[str, bytes]) -> list[str]:
    """Returns the names of the files that contain a text."""
    return sorted(name for name, content in files.items() if any(text.encode() in form for form in _unpack(content)))


def _unpack(content: bytes) -> Iterator[bytes]:
    yield content
    readers = (
        lambda: gzip.decompress(content),
        lambda: pa.input_stream(pa.py_buffer(content), compression="zstd").read(),
        lambda: _unzip(content),
        lambda: _spell(pq.ParquetFile(pa.BufferReader(content)).read()),
        lambda: _spell(pa.ipc.open_file(content).read_all()),
        lambda: _spell(decode_table(content[:-_CHECKSUM_BYTES])),
    )
    for read in readers:
        with suppress(OSError, ValueError, EOFError, zipfile.BadZipFile, pa.ArrowException, DataError):
            yield read()


def _unzip(content: bytes) -> bytes:
    with zipfile.ZipFile(BytesIO(content)) as archive:
        return b"".join(map(archive.read, archive.namelist()))


def _spell(table: pa.Table) -> bytes:
    return repr(table.to_pylist()).encode()

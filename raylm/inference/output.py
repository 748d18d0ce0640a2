"""Checks, reads and atomically writes the output: JSON Lines, plain or gzipped, or a table."""

import gzip
import io
import itertools
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any

import pyarrow as pa

from raylm.data.detection.resolve import SourceFile
from raylm.data.files.columns import choose_schema, convert_part
from raylm.data.files.readers import read_rows
from raylm.data.row_json import dump_json
from raylm.errors import DataError
from raylm.inference import excel
from raylm.inference.answers import load_line
from raylm.inference.tables import JoinedRows, Table
from raylm.storage.filesystem import BUFFER_BYTES, format_path, get_scheme
from raylm.storage.locations import parse_location
from raylm.storage.paths import AnyPath, move_file, parse_path, to_location
from raylm.storage.remote_path import RemotePath
from raylm.storage.urls import hide_secrets, to_local_path

if TYPE_CHECKING:
    import ray.data

_TABLE_SUFFIXES = (".parquet", ".xlsx")
_ROW_GROUP_BYTES = 4 * 2**20


def locate_output(output: str) -> AnyPath:
    """Returns the absolute path of an output, or its place in object storage."""
    return parse_path(output) if get_scheme(output) else to_local_path(output).absolute()


def check_output(output: str) -> None:
    """Raises RaylmError if the output cannot be written to this path or URI."""
    path = locate_output(output)
    if path.name.endswith((".csv", ".tsv")):
        problem = "can't be written as CSV, because a spreadsheet would run or change some answers."
        raise DataError(format_path(output), problem, "Use .xlsx for Excel, or .parquet.")
    if not path.name.endswith((".jsonl", ".jsonl.gz", *_TABLE_SUFFIXES)):
        problem = "does not end with .jsonl, .jsonl.gz, .parquet or .xlsx."
        raise DataError(format_path(output), problem, "Change the extension.")
    if hide_secrets(output) != output:
        raise DataError(str(path), "may contain a secret.", "Remove it: credentials come from the environment.")
    if isinstance(path, RemotePath):  # ResultLog writes its state there before a model loads
        return
    if not path.parent.is_dir():
        raise DataError(str(path), "its folder does not exist.", "Create it, or choose another output.")
    try:
        tempfile.TemporaryFile(dir=path.parent).close()
    except OSError as error:
        raise DataError(output, f"cannot be written: {error.strerror}.", "Choose another output.") from None


def check_output_size(output: str, files: Sequence[SourceFile], max_rows: int | None) -> None:
    """Raises DataError if the output is a workbook, and the input has more rows than it can hold."""
    if not output.endswith(".xlsx") or (max_rows and max_rows <= excel.MAX_ROWS):
        return
    rows = itertools.chain.from_iterable(read_rows(file.path, file.options) for file in files)
    if next(itertools.islice(rows, excel.MAX_ROWS, None), None):
        raise DataError(
            format_path(output), f"can hold only {excel.MAX_ROWS:,} rows.", "Use .parquet, or set max_rows."
        )


def locate_state(output: AnyPath) -> AnyPath:
    """Returns the hidden folder in which an output's run is described."""
    return output.parent / f".{output.name}.raylm"


def locate_lines(output: AnyPath) -> AnyPath:
    """Returns the JSON Lines file with an output's results: itself, or the one that a table was made from."""
    return locate_state(output) / "results.jsonl.gz" if output.name.endswith(_TABLE_SUFFIXES) else output


def write_output(path: Path, rows: Iterable[dict[str, Any]]) -> None:
    """Writes rows in order, as JSON Lines. Raises DataError if the disk is full."""
    with (
        _open_atomically(path) as raw,
        # The header contains neither time nor name, so equal rows give equal files.
        gzip.GzipFile("", "wb", fileobj=raw, mtime=0) if path.suffix == ".gz" else nullcontext(raw) as file,
    ):
        for row in rows:
            # JSON can contain half of a surrogate pair, UTF-8 cannot.
            file.write(f"{dump_json(row)}\n".encode(errors="replace"))


def write_table(path: Path, rows: JoinedRows) -> None:
    """Writes a Parquet file or a workbook. Raises DataError if the disk is full."""
    write = excel.write_workbook if path.suffix == ".xlsx" else _write_parquet
    with _open_atomically(path) as file, tempfile.TemporaryFile(dir=path.parent) as scratch:
        write(Table(rows, scratch), file)


def _write_parquet(table: Table, file: IO[bytes]) -> None:
    import pyarrow.parquet as pq

    schema = choose_schema(table.names, table)
    parts = (convert_part(part, schema) for part in table)
    with pq.ParquetWriter(file, schema) as writer:
        for first in parts:
            group = [first]
            num_bytes = first.nbytes
            while num_bytes < _ROW_GROUP_BYTES and (part := next(parts, None)):
                group.append(part)
                num_bytes += part.nbytes
            writer.write_table(pa.concat_tables(group))


@contextmanager
def _open_atomically(path: Path) -> Iterator[IO[bytes]]:
    partial = path.with_name(f".{path.name}.partial")  # the caller holds a lock, so no other process writes it
    try:
        with partial.open("wb") as file:
            yield file
        move_file(partial, path)
    except OSError as error:
        raise DataError(str(path), f"cannot be written: {error.strerror or error}.", "Free up disk space.") from None
    finally:
        partial.unlink(missing_ok=True)


def read_output_dataset(output: str) -> "ray.data.Dataset":
    """Returns the rows of an output as a lazy Dataset. A key that only some rows have is None in the others.

    A task on this node reads the file, because other nodes may not have it. `ray.data.read_json` is not used: it turns
    completions such as "42" into numbers.
    """
    import ray.data

    files = ray.data.from_items([{"path": to_location(locate_lines(locate_output(output)))}])
    this_node = {"ray.io/node-id": ray.get_runtime_context().get_node_id()}
    return files.flat_map(_read_output, num_cpus=0, label_selector=this_node)


def _read_output(file: dict[str, str]) -> Iterator[dict[str, Any]]:
    path = locate_output(file["path"])
    empty_row = dict.fromkeys(key for row in read_output_rows(path) for key in row)
    return (empty_row | row for row in read_output_rows(path))


def read_output_rows(path: AnyPath) -> Iterator[dict[str, Any]]:
    """Yields the lines of an output."""
    path = locate_lines(path)
    with io.BufferedReader(parse_location(to_location(path)).open(), BUFFER_BYTES) as file:
        yield from map(load_line, gzip.GzipFile(fileobj=file) if path.name.endswith(".gz") else file)

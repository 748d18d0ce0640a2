"""Reads dataset files as rows of JSON text, each with its position. Memory use is bounded by the longest row, except
for workbooks and JSON objects that wrap their rows, which are read whole.

JSON Lines files are only split here, and the workers that render the rows parse them in batches. Errors are returned as
rows too, so the driver can report the first one in file order, no matter which task finishes first.
"""

import csv
import io
import itertools
import json
import re
import subprocess
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import IO, TYPE_CHECKING, Any, AnyStr, BinaryIO, TextIO

from raylm.data.files.documents import cut_blocks, hash_block
from raylm.data.files.listing import Listing, expand_path, open_bytes
from raylm.data.files.nested_rows import find_rows_key, locate_value, split_examples
from raylm.data.files.sheet_details import MAX_UNPACKED_BYTES
from raylm.data.files.spreadsheets import SEPARATORS, read_sheet
from raylm.data.files.table_rows import JSON_COLUMN, convert_row, dump_row, iterate_table
from raylm.data.files.workbooks import export_sheet
from raylm.data.problems import RowProblem
from raylm.errors import DataError, suggest_name
from raylm.storage.arrow_tables import PICKLES_PROBLEM, has_pickles
from raylm.storage.files import LFS_POINTER, LFS_START, is_lfs_pointer
from raylm.storage.filesystem import as_os_error, describe_io_error, format_path, get_suffix
from raylm.storage.json_rows import JsonRows
from raylm.storage.locations import parse_location
from raylm.storage.text import TextError, decode_start, decode_stream, describe_undecoded, find_encoding, find_undecoded

if TYPE_CHECKING:
    import pyarrow as pa

TEXT_SUFFIXES = (".txt", ".md")
WORKBOOK_SUFFIXES = (".xlsx", ".xlsm", ".xls")
SHEET_SUFFIXES = (".csv", ".tsv", *WORKBOOK_SUFFIXES)
TABLE_SUFFIXES = (".parquet", ".arrow")
RENAME_FILE = "If it holds a table or JSON, rename it to end with .csv, .tsv, .json or .jsonl."
MAX_ROW_BYTES = 64 * 2**20
PARQUET_OPTIONS = {"buffer_size": 2**20, "pre_buffer": False}
"""With a buffer, Arrow reads one page at a time instead of a complete row group."""
_WORKBOOK_TIMEOUT_S = 60
_PARQUET_ROWS = 16
"""Number of rows that are decoded at once. If rows share a long value, Arrow copies it for each of them."""
_WORKBOOK_STARTS = (b"PK\x03\x04", b"\xd0\xcf\x11\xe0")
_NOT_JSON_LINES = re.compile(r'\s*+(\{\s*\n\s*"|\[(?=\s*\{)(?!.*\]\s*\n\s*\S)|[^\r\n]*\r\s*\{.*\Z)')
"""The start of indented objects, of one list, or of rows that end with CR alone."""
_DOCUMENT_BLOCKS = 128
"""The most blocks that are held out together (about 1 MB), since a larger file is a corpus."""
LINES = "lines"
LMFLOW_TYPES = {
    "text_only": "text",
    "text2text": "text2text",
    "conversation": "conversation",
    "paired_conversation": "preference",
    "paired_text_to_text": "paired_text_to_text",
    "text_to_textlist": "text_to_textlist",
    "text_to_scored_textlist": "text_to_scored_textlist",
    "image_text": "image_text",
}
"""`type` of an LMFlow file -> format of its instances."""


@dataclass(frozen=True, slots=True)
class RawRow:
    """A row of a file.

    Attributes:
        index: From 0; -1 for a problem of the whole file.
        line: From 1; 0 for files without lines. In a CSV file, it's the row number that a spreadsheet shows.
        text: The row as JSON; None if there is a problem.
        format: Format of the rows according to the file, or "".
        unread: Whether the disk or the network failed, so that reading the file again may succeed.
        key: The key of the JSON object whose list holds the rows, or "".
        undecoded: Whether the problem is that the row's bytes don't match the file's encoding.
    """

    index: int
    line: int
    text: str | None
    problem: str = ""
    format: str = ""
    unread: bool = False
    key: str = field(default="", compare=False)
    undecoded: bool = field(default=False, compare=False)


@dataclass(frozen=True, slots=True)
class ReadOptions:
    """Which rows of a file to read: indices from `start` up to, but excluding, `stop`."""

    start: int = 0
    stop: int | None = None
    sheet: str | None = None
    by_line: bool = False
    """Whether a text file has one row per line, instead of being a document."""
    image: str = ""
    """Name of the image next to a text file, if the file is its caption."""
    encoding: str | None = None
    plain: bool = False
    """`data.plain_values`."""
    separator: str | None = None
    first_row: str | None = None
    hidden_rows: str | None = None
    null_cells: str | None = None
    python_literals: str | None = None

    @property
    def has_header(self) -> bool:
        """Whether a sheet's first row names its columns."""
        return self.first_row != "data"


Readers = Mapping[str, Callable[[str, ReadOptions], Iterator[RawRow]]]


def find_readable_files(path: str, setting: str, *, revision: str | None = None) -> Listing:
    """Returns the files at a path that have a reader. See `expand_path` for its arguments and errors."""
    return expand_path(path, tuple(READERS), setting, revision=revision)


def read_rows(path: str, options: ReadOptions | None = None, readers: Readers | None = None) -> Iterator[RawRow]:
    """Yields the rows of a dataset file in order, including those with problems."""
    options = options or ReadOptions()
    try:
        with as_os_error():
            reader = (readers or READERS).get(get_suffix(path))
            if reader is None:
                raise RowProblem(
                    f"has no known file extension ({', '.join(READERS)}).", f"{RENAME_FILE} Otherwise, convert it."
                )
            yield from itertools.islice(reader(path, options), options.start, options.stop)
    except (RowProblem, TextError) as problem:
        yield RawRow(-1, 0, None, str(problem))
    except UnicodeError:  # its position counts from the start of a buffer, not of the file
        yield RawRow(-1, 0, None, describe_undecoded(options.encoding))
    except OSError as error:  # errors of damaged content have no errno
        unread = error.errno is not None or isinstance(error, TimeoutError | ConnectionError)
        yield RawRow(-1, 0, None, f"cannot be read: {describe_io_error(error)}.", unread=unread)


def count_rows(path: str, options: ReadOptions) -> int:
    """Counts a file's rows, which means reading the whole file unless it's Parquet.

    Raises:
        DataError: The file can't be read or split into rows.
    """
    if get_suffix(path) == ".parquet":
        import pyarrow.parquet as pq

        with (
            suppress(OSError),
            as_os_error(),
            parse_location(path).open_random_access() as stream,
        ):  # `read_rows` explains a failure
            return int(pq.read_metadata(stream).num_rows)
    num_rows = 0
    for row in read_rows(path, replace(options, start=0, stop=None)):
        if row.index < 0:
            raise DataError(format_path(path), row.problem)
        num_rows += 1
    return num_rows


def check_workbook(filename: str, content: bytes, max_mib: float) -> None:
    """Tries an untrusted workbook in another process, because one of 1 KB can take gigabytes to read.

    Raises:
        DataError: It can't be read, or it's larger than `max_mib` as CSV.
    """
    command = [sys.executable, "-m", "raylm.data.files.workbooks", str(max_mib)]
    try:
        problem = subprocess.check_output(command, input=content, timeout=_WORKBOOK_TIMEOUT_S)
    except subprocess.SubprocessError:
        raise DataError(filename, "is damaged, or too large once unpacked.", "Save it as CSV UTF-8.") from None
    if problem:
        raise DataError(filename, problem.decode())


def format_position(path: str, index: int, line: int) -> str:
    """Formats a row's position: `a.jsonl: line 3`, `a.json: instance 2 (line 9)` or `a.parquet: row 5`."""
    return f"{format_path(path)}: {name_row(path, index, line)}" if index >= 0 else format_path(path)


def name_row(path: str, index: int, line: int) -> str:
    """Formats a row's position within its file, such as `line 3`."""
    path = format_path(path)
    if index < 0:
        return "the file"
    if line <= 0:
        return f"row {index}"
    if get_suffix(path) == ".json":
        return f"instance {index} (line {line})"
    if get_suffix(path) in SHEET_SUFFIXES:
        return f"row {line}"
    return f"line {line}"


def has_plain_lines(start: bytes) -> bool:
    """Returns whether JSON Lines with this start can be cut at any line feed, and read with `split_lines`."""
    return find_encoding(start).startswith("utf-8") and not _NOT_JSON_LINES.match(decode_start(start))


def _open_text(path: str, options: ReadOptions) -> tuple[BinaryIO, str, str]:
    """Returns a text file's bytes, its encoding and its start."""
    stream = open_bytes(path)
    start = stream.peek()
    if start.startswith(_WORKBOOK_STARTS):
        stream.close()
        raise RowProblem("is an Excel workbook or a ZIP file, not text.", "Rename it to end with .xlsx, or unpack it.")
    return stream, find_encoding(start, options.encoding), decode_start(start)


def _read_lines(path: str, options: ReadOptions) -> Iterator[RawRow]:
    stream, encoding, start = _open_text(path, options)
    with stream:
        yield from _split_json(stream, encoding) if _NOT_JSON_LINES.match(start) else split_lines(stream, encoding)


def split_lines(
    stream: BinaryIO, encoding: str = "utf-8", *, newline: str | None = "\n", first_index: int = 0, first_line: int = 1
) -> Iterator[RawRow]:
    """Yields each line that is not blank. By default, only a line feed ends a line.

    Args:
        first_index: Index of the stream's first row in its file.
        first_line: Number of the stream's first line in its file.
    """
    indices = itertools.count(first_index)
    with decode_stream(stream, encoding, newline=newline, strict=False) as lines:
        for line, raw in enumerate(iter(lambda: read_line(lines), ""), first_line):
            if len(raw.encode(errors="replace")) > MAX_ROW_BYTES:
                yield RawRow(next(indices), line, None, _describe_long_row())
            elif find_undecoded(raw):
                yield RawRow(next(indices), line, None, describe_undecoded(encoding), undecoded=True)
            elif text := raw.lstrip("\ufeff").strip(" \t\r\n"):  # joined files have a BOM each
                yield RawRow(next(indices), line, text)


def read_line(stream: IO[AnyStr]) -> AnyStr:
    """Reads up to the end of a line. Returns at most MAX_ROW_BYTES + 1 of its bytes or characters."""
    line = stream.readline(MAX_ROW_BYTES + 1)
    skipped = line if len(line) > MAX_ROW_BYTES else None
    while skipped and skipped[-1:] not in ("\n", b"\n"):
        skipped = stream.readline(2**20)
    return line


def _read_json(path: str, options: ReadOptions) -> Iterator[RawRow]:
    stream, encoding, _ = _open_text(path, options)
    return _split_json(stream, encoding)


def _split_json(stream: BinaryIO, encoding: str) -> Iterator[RawRow]:
    rows_key: tuple[str, ...] = ()

    def inspect_first(value: object, is_alone: bool) -> None:
        nonlocal rows_key
        if not isinstance(value, dict) or "instances" in value:
            problem = "is neither a list of rows nor an LMFlow dataset."
            raise RowProblem(problem, 'Expected {"type": "conversation", "instances": […]}.')
        rows_key = find_rows_key(value) if is_alone else ()

    with decode_stream(stream, encoding) as text:
        values = JsonRows(text, MAX_ROW_BYTES, inspect_first)
        declared_format = "" if values.lmflow is None else _get_lmflow_format(values.lmflow)
        indices = itertools.count()
        for first_line, value in values:
            for line, row in _split_list(value, rows_key, first_line) if rows_key else [(first_line, value)]:
                for example in split_examples(row):
                    yield RawRow(next(indices), line, example, format=declared_format, key=".".join(rows_key))


def _get_lmflow_format(header: Mapping[str, str]) -> str:
    if (name := header.get("type")) is None:
        raise RowProblem("has instances before type.", "Put type first, as LMFlow does.")
    if name not in LMFLOW_TYPES:
        raise RowProblem(f"unknown type {name!r}.", suggest_name(name, LMFLOW_TYPES))
    return LMFLOW_TYPES[name]


def _split_list(document: str, keys: tuple[str, ...], first_line: int) -> Iterator[tuple[int, str]]:
    """Yields the line and text of each row in a list inside an object."""
    span = locate_value(document, keys)
    lines_before = first_line - 1 + document.count("\n", 0, span.start)
    for line, row in JsonRows(io.StringIO(document[span]), MAX_ROW_BYTES, lambda value, is_alone: None):
        yield lines_before + line, row


def open_sheet(path: str, options: ReadOptions) -> tuple[TextIO, str, bytes]:
    """Returns a sheet as CSV text, its possible separators, and the file's content if it's a workbook."""
    csv.field_size_limit(MAX_ROW_BYTES)
    if get_suffix(path) in WORKBOOK_SUFFIXES:
        with open_bytes(path) as packed:
            content = packed.read(MAX_UNPACKED_BYTES + 1)
        text = export_sheet(
            content, options.sheet, plain=options.plain, hidden_rows=options.hidden_rows, has_header=options.has_header
        )
        return text, ",", content
    stream, encoding, start = _open_text(path, options)
    is_misnamed = "\t" not in start and re.match(r"[^\r\n]*[,;]", start)
    separators = "\t" if get_suffix(path) == ".tsv" and not is_misnamed else "".join(SEPARATORS.values())
    separators = SEPARATORS.get(options.separator or "", separators)
    return decode_stream(stream, encoding, newline=""), separators, b""


def _read_spreadsheet(path: str, options: ReadOptions) -> Iterator[RawRow]:
    text, separators, _ = open_sheet(path, options)
    with text:
        rows = read_sheet(
            text,
            separators,
            may_guess=options.separator == "guess",
            has_header=options.has_header,
            null_cells=options.null_cells,
            python_literals=options.python_literals,
        )
        for index, (number, row) in enumerate(rows):
            if isinstance(row, RowProblem):
                yield RawRow(index, number, None, str(row))
            else:
                yield RawRow(index, number, json.dumps(row, ensure_ascii=False))


def _read_text(path: str, options: ReadOptions) -> Iterator[RawRow]:
    """Yields a document's blocks, of which only the last gets an end token, or its non-blank lines, or a caption."""
    stream, encoding, _ = _open_text(path, options)
    if options.by_line and not options.image:
        for row in split_lines(stream, encoding, newline=None):
            yield replace(row, text=row.text and json.dumps({"text": row.text}), format=LINES)
        return
    with decode_stream(stream, encoding, newline="" if options.image else None, strict=bool(options.image)) as document:
        if options.image:
            caption = document.read(MAX_ROW_BYTES).strip()
            if document.read(1):
                raise RowProblem(_describe_long_row())
            yield RawRow(0, 1, json.dumps({"images": [options.image], "text": caption}), format="image_text")
            return
        shared = {}
        pairs = itertools.pairwise(itertools.chain(cut_blocks(document), [(0, "")]))
        for index, ((line, text), (_, following)) in enumerate(pairs):
            if index % _DOCUMENT_BLOCKS == 0 and following:
                shared["document_hash"] = str(hash_block(text))
            if invalid := find_undecoded(text):
                invalid_line = line + text.count("\n", 0, invalid.start())
                yield RawRow(index, invalid_line, None, describe_undecoded(encoding), undecoded=True)
            else:
                values = {"text": text, "add_eos": False} if following else {"text": text}
                yield RawRow(index, line, json.dumps({**values, **shared}, ensure_ascii=False), format="text")


def _read_table(path: str, options: ReadOptions) -> Iterator[RawRow]:
    return read_record_batches(read_batches(path), plain=options.plain)


def read_batches(path: str) -> Iterator["pa.RecordBatch"]:
    """Yields the batches of a Parquet file, or of one in Arrow's streaming format (which `datasets` writes) or its
    random-access format."""
    import pyarrow as pa
    import pyarrow.parquet as pq

    with parse_location(path).open_random_access() as stream:
        reject_lfs_pointer(stream)
        if get_suffix(path) == ".parquet":
            yield from pq.ParquetFile(stream, **PARQUET_OPTIONS).iter_batches(_PARQUET_ROWS, use_threads=False)
            return
        try:
            batches = iter(pa.ipc.open_stream(stream))
        except pa.ArrowInvalid:
            stream.seek(0)
            file = pa.ipc.open_file(stream)
            batches = map(file.get_batch, range(file.num_record_batches))
        yield from batches


def reject_lfs_pointer(stream: BinaryIO) -> None:
    """Raises RowProblem if a seekable file is a Git LFS pointer."""
    if is_lfs_pointer(stream.read(len(LFS_START))):
        raise RowProblem(*LFS_POINTER)
    stream.seek(0)


def read_record_batches(
    batches: Iterable["pa.RecordBatch"], first_index: int = 0, *, plain: bool = False
) -> Iterator[RawRow]:
    """Yields exactly one RawRow per table row, numbered from `first_index`."""
    indices = itertools.count(first_index)
    for batch in batches:
        if batch.nbytes <= MAX_ROW_BYTES:
            try:
                _reject_pickles(batch.schema)
                yield from (_to_raw_row(row, next(indices), plain) for row in iterate_table(batch, plain))
            except RowProblem as problem:  # with the columns, so it affects every row
                yield from (RawRow(next(indices), 0, None, str(problem)) for _ in range(batch.num_rows))
        elif batch.num_rows == 1:
            yield RawRow(next(indices), 0, None, _describe_long_row())
        else:  # one at a time, so that a huge row never becomes a Python object
            for start in range(batch.num_rows):
                yield from read_record_batches([batch.slice(start, 1)], next(indices), plain=plain)


def _reject_pickles(schema: "pa.Schema") -> None:
    if has_pickles(schema):
        raise RowProblem(PICKLES_PROBLEM, "Write the file without that column, or store its values as JSON text.")


def _to_raw_row(row: dict[str, Any], index: int, plain: bool) -> RawRow:
    try:
        converted = convert_row(row, plain)
    except RowProblem as problem:
        return RawRow(index, 0, None, str(problem))
    text = str(row[JSON_COLUMN]) if row.keys() == {JSON_COLUMN} else dump_row(converted)
    if len(text) > MAX_ROW_BYTES:
        return RawRow(index, 0, None, _describe_long_row())
    return RawRow(index, 0, text)


def _describe_long_row() -> str:
    return f"is longer than {MAX_ROW_BYTES // 2**20} MiB. Split or remove it."


READERS: dict[str, Callable[[str, ReadOptions], Iterator[RawRow]]] = {
    ".json": _read_json,
    ".jsonl": _read_lines,
    ".ndjson": _read_lines,
    **dict.fromkeys(TABLE_SUFFIXES, _read_table),
    **dict.fromkeys(SHEET_SUFFIXES, _read_spreadsheet),
    **dict.fromkeys(TEXT_SUFFIXES, _read_text),
}
"""File extension -> function that reads it."""

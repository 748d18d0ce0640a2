"""Reads dataset files as rows of JSON text, each with its position. Memory use is bounded by the longest row, except
for `.json` files and workbooks, which are read whole.

JSON Lines files are only split here, and the workers that render the rows parse them in batches. Errors are returned as
rows too, so the driver can report the first one in file order, no matter which task finishes first.
"""

import codecs
import csv
import io
import itertools
import json
import re
import subprocess
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, BinaryIO

from raylm.data.files.documents import cut_blocks, hash_block
from raylm.data.files.listing import Listing, expand_path, open_bytes
from raylm.data.files.spreadsheets import read_sheet
from raylm.data.files.table_rows import JSON_COLUMN, convert_row, dump_row, iterate_table
from raylm.data.files.workbooks import export_sheet
from raylm.data.problems import RowProblem, as_row_problem
from raylm.data.schema import (
    DECODER,
)
from raylm.errors import DataError, suggest_name
from raylm.storage.arrow_tables import PICKLES_PROBLEM, has_pickles
from raylm.storage.files import LFS_POINTER, LFS_START, is_lfs_pointer
from raylm.storage.filesystem import as_os_error, describe_io_error, format_path, get_suffix
from raylm.storage.streams import open_random_access

if TYPE_CHECKING:
    import pyarrow as pa

TEXT_SUFFIXES = (".txt", ".md")
WORKBOOK_SUFFIXES = (".xlsx", ".xlsm", ".xls")
SHEET_SUFFIXES = (".csv", ".tsv", *WORKBOOK_SUFFIXES)
RENAME_FILE = "If it holds a table or JSON, rename it to end with .csv, .tsv, .json or .jsonl."
MAX_ROW_BYTES = 64 * 2**20
PARQUET_OPTIONS = {"buffer_size": 2**20, "pre_buffer": False}
"""With a buffer, Arrow reads one page at a time instead of a complete row group."""
_WORKBOOK_TIMEOUT_S = 60
_PARQUET_ROWS = 16
"""Number of rows that are decoded at once. If rows share a long value, Arrow copies it for each of them."""
_CHECKED_BYTES = 2**20
_SPACE = r"(?:[\t-\r\x1c- ]|\xc2[\x85\xa0]|\xe1\x9a\x80|\xe2\x80[\x80-\x8a\xa8\xa9\xaf]|\xe2\x81\x9f|\xe3\x80\x80)*+"
"""Any amount of Unicode white space, as UTF-8 bytes (see `_read_byte_text`)."""
_MEMBER = rf'{_SPACE}"[^"]*"{_SPACE}:{_SPACE}(?:"(?:[^"\\]++|\\.)*+"|[\w.+\x80-\xff-]+){_SPACE}'
"""A JSON key with a string, a number or a word as its value. Backtracking would need memory for each character."""
_LMFLOW = re.compile(rf'{_SPACE}\{{(?:{_MEMBER},)*{_SPACE}"instances"{_SPACE}:{_SPACE}\[')
_LMFLOW_TYPE = re.compile(rf'"type"{_SPACE}:{_SPACE}"([^"]*)"')
_LMFLOW_END = re.compile(rf"\]{_SPACE}(?:,{_MEMBER})*\}}")
_LIST = re.compile(rf"{_SPACE}\[")
_LIST_END = re.compile(r"\]")
_END = re.compile(r"\Z")
_DOCUMENT_BLOCKS = 128
"""The most blocks that are held out together (about 1 MB), since a larger file is a corpus."""
_INVALID_BYTE = re.compile(r"[\udc80-\udcff]")
_GAP = re.compile(_SPACE)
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
    """

    index: int
    line: int
    text: str | None
    problem: str = ""
    format: str = ""
    unread: bool = False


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
    plain: bool = False
    """`data.plain_values`."""


def find_readable_files(path: str, setting: str, *, revision: str | None = None) -> Listing:
    """Returns the files at a path that have a reader. See `expand_path` for its arguments and errors."""
    return expand_path(path, tuple(READERS), setting, revision=revision)


def read_rows(path: str, options: ReadOptions | None = None) -> Iterator[RawRow]:
    """Yields the rows of a dataset file in order, including those with problems."""
    options = options or ReadOptions()
    try:
        with as_os_error():
            reader = READERS.get(get_suffix(path))
            if reader is None:
                raise RowProblem(
                    f"has no known file extension ({', '.join(READERS)}).", f"{RENAME_FILE} Otherwise, convert it."
                )
            yield from itertools.islice(reader(path, options), options.start, options.stop)
    except RowProblem as problem:
        yield RawRow(-1, 0, None, str(problem))
    except UnicodeDecodeError:  # its position counts from the start of a buffer, not of the file
        hint = " In Excel, choose the file type CSV UTF-8." if get_suffix(path) == ".csv" else ""
        yield RawRow(-1, 0, None, f"is not UTF-8 text. Save it as UTF-8.{hint}")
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

        with suppress(OSError), as_os_error(), open_random_access(path) as stream:  # `read_rows` explains a failure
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


def _read_lines(path: str, options: ReadOptions) -> Iterator[RawRow]:
    with open_bytes(path) as stream:
        yield from split_lines(stream)


def split_lines(stream: BinaryIO, *, first_index: int = 0, first_line: int = 1) -> Iterator[RawRow]:
    """Yields each line that is not blank. Only a line feed ends a line.

    Args:
        first_index: Index of the stream's first row in its file.
        first_line: Number of the stream's first line in its file.
    """
    index = first_index
    for line in itertools.count(first_line):
        raw = read_line(stream)
        if not raw:
            return
        text = None
        problem = ""
        if len(raw) > MAX_ROW_BYTES:
            problem = _describe_long_row()
        else:
            try:
                text = raw.decode().removeprefix("\ufeff" if line == 1 else "").strip(" \t\r\n")
            except UnicodeDecodeError as error:
                problem = f"is not UTF-8 text (byte {error.start} of the line)."
        if text != "":
            yield RawRow(index, line, text, problem)
            index += 1


def read_line(stream: BinaryIO) -> bytes:
    """Reads up to the end of a line. Returns at most MAX_ROW_BYTES + 1 of its bytes."""
    line = stream.readline(MAX_ROW_BYTES + 1)
    skipped = line
    while len(skipped) > MAX_ROW_BYTES and not skipped.endswith(b"\n"):
        skipped = stream.readline(MAX_ROW_BYTES + 1)
    return line


def _read_json(path: str, options: ReadOptions) -> Iterator[RawRow]:
    """Yields the rows of an LMFlow document, of a list, or of objects one after the other. The text is read at once."""
    text = _read_byte_text(path)
    try:
        if lmflow := _LMFLOW.match(text):
            lmflow_type = _LMFLOW_TYPE.search(lmflow[0])
            if lmflow_type is None:
                raise RowProblem("has instances before type.", "Put type first, as LMFlow does.")
            name = _decode(lmflow_type[1])
            if name not in LMFLOW_TYPES:
                raise RowProblem(f"unknown type {name!r}.", suggest_name(name, LMFLOW_TYPES))
            yield from _read_json_values(text, lmflow.end(), _LMFLOW_END, LMFLOW_TYPES[name])
        elif start := _LIST.match(text):
            yield from _read_json_values(text, start.end(), _LIST_END, "")
        else:
            yield from _read_json_values(text, 0, _END, "")
    except json.JSONDecodeError as error:
        column = 1 + len(_decode(text[error.pos - error.colno + 1 : error.pos]))
        raise RowProblem(f"line {error.lineno}, column {column}: not valid JSON: {error.msg}.") from None


def _read_byte_text(path: str) -> str:
    """Returns a UTF-8 file with one character per byte, and without its byte order mark.

    JSON's syntax is ASCII, so rows can be cut out first and decoded afterward. If the whole file were decoded, a single
    emoji would make Python store four bytes for every character.

    Raises:
        RowProblem: The file isn't UTF-8.
    """
    with open_bytes(path) as stream:
        content = stream.read()
    offset = 0
    while offset < len(content):
        stop = offset + _CHECKED_BYTES
        try:
            _, num_bytes = codecs.utf_8_decode(content[offset:stop], "strict", stop >= len(content))
        except UnicodeDecodeError as error:
            raise RowProblem(f"is not UTF-8 text (byte {offset + error.start}).", "Save it as UTF-8.") from None
        offset += num_bytes
    content = content.removeprefix(codecs.BOM_UTF8)
    return content.decode("latin-1")


def _decode(byte_text: str) -> str:
    """Returns the real text of a part of `_read_byte_text`."""
    return byte_text.encode("latin-1").decode()


def _read_json_values(text: str, start: int, end: re.Pattern[str], declared_format: str) -> Iterator[RawRow]:
    """Yields the JSON values from `start` up to `end`.

    Raises:
        JSONDecodeError: The text has a syntax error.
        RowProblem: A value fails to decode for another reason, or the file holds neither rows nor an LMFlow dataset.
    """
    offset = _skip_space(text, start)
    line = 1
    counted_offset = 0
    for index in itertools.count():
        if closed := end.match(text, offset):
            offset = _skip_space(text, closed.end())
            if offset < len(text):
                raise json.JSONDecodeError("unexpected text after the last row", text, offset)
            return
        if index and end is not _END:
            if text[offset : offset + 1] != ",":
                raise json.JSONDecodeError("expected a comma or the end of the list", text, offset)
            offset = _skip_space(text, offset + 1)
        line = line + text.count("\n", counted_offset, offset)
        counted_offset = offset
        try:
            value, stop = DECODER.raw_decode(text, offset)
        except json.JSONDecodeError:
            raise
        except Exception as error:
            raise RowProblem(f"line {line}: {as_row_problem(error)}") from None
        if end is _END and index == 0 and (not isinstance(value, dict) or "instances" in value):
            problem = "is neither a list of rows nor an LMFlow dataset."
            raise RowProblem(problem, 'Expected {"type": "conversation", "instances": […]}.')
        row = _decode(text[offset:stop])
        if len(row) > MAX_ROW_BYTES:
            yield RawRow(index, line, None, _describe_long_row(), declared_format)
        else:
            yield RawRow(index, line, row, "", declared_format)
        offset = _skip_space(text, stop)


def _skip_space(text: str, offset: int) -> int:
    gap = _GAP.match(text, offset)
    return gap.end() if gap else offset


def _read_spreadsheet(path: str, options: ReadOptions) -> Iterator[RawRow]:
    csv.field_size_limit(MAX_ROW_BYTES)
    separators = "\t" if get_suffix(path) == ".tsv" else ",;\t|"
    with open_bytes(path) as stream:
        if get_suffix(path) in WORKBOOK_SUFFIXES:
            rows = read_sheet(export_sheet(stream.read(), options.sheet, plain=options.plain), ",")
        else:
            rows = read_sheet(io.TextIOWrapper(stream, encoding="utf-8-sig", newline=""), separators)
        for index, (number, row) in enumerate(rows):
            if isinstance(row, RowProblem):
                yield RawRow(index, number, None, str(row))
            else:
                yield RawRow(index, number, json.dumps(row, ensure_ascii=False))


def _read_text(path: str, options: ReadOptions) -> Iterator[RawRow]:
    """Yields a document's blocks, of which only the last gets an end token, or its non-blank lines, or a caption."""
    if options.image:
        with open_bytes(path) as stream:
            caption = stream.read().decode("utf-8-sig").strip()
        yield RawRow(0, 1, json.dumps({"images": [options.image], "text": caption}), format="image_text")
        return
    if options.by_line:
        for row in _read_lines(path, options):
            yield replace(row, text=row.text and json.dumps({"text": row.text}), format=LINES)
        return
    with open_bytes(path) as stream:
        blocks = cut_blocks(io.TextIOWrapper(stream, "utf-8-sig", errors="surrogateescape"))
        shared = {}
        pairs = itertools.pairwise(itertools.chain(blocks, [(0, "")]))
        for index, ((line, text), (_, following)) in enumerate(pairs):
            if index % _DOCUMENT_BLOCKS == 0 and following:
                shared["document_hash"] = str(hash_block(text))
            if invalid := _INVALID_BYTE.search(text):
                bad_line = line + text.count("\n", 0, invalid.start())
                yield RawRow(index, bad_line, None, "is not UTF-8 text. Save the file as UTF-8.")
            else:
                values = {"text": text, "add_eos": False} if following else {"text": text}
                yield RawRow(index, line, json.dumps({**values, **shared}, ensure_ascii=False), format="text")


def _read_parquet(path: str, options: ReadOptions) -> Iterator[RawRow]:
    import pyarrow.parquet as pq

    with open_random_access(path) as stream:
        reject_lfs_pointer(stream)
        file = pq.ParquetFile(stream, **PARQUET_OPTIONS)
        yield from read_record_batches(
            file.iter_batches(batch_size=_PARQUET_ROWS, use_threads=False), plain=options.plain
        )


def _read_arrow(path: str, options: ReadOptions) -> Iterator[RawRow]:
    """Yields the rows of a file in Arrow's streaming format, which `datasets` writes, or in its random-access
    format."""
    import pyarrow as pa

    with open_random_access(path) as stream:
        reject_lfs_pointer(stream)
        try:
            batches = iter(pa.ipc.open_stream(stream))
        except pa.ArrowInvalid:
            stream.seek(0)
            file = pa.ipc.open_file(stream)
            batches = map(file.get_batch, range(file.num_record_batches))
        yield from read_record_batches(batches, plain=options.plain)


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
    ".parquet": _read_parquet,
    ".arrow": _read_arrow,
    **dict.fromkeys(SHEET_SUFFIXES, _read_spreadsheet),
    **dict.fromkeys(TEXT_SUFFIXES, _read_text),
}
"""File extension -> function that reads it."""

"""Writes a table as an Excel workbook in which text stays text, and whole."""

import datetime
import math
import re
from collections.abc import Iterator
from typing import IO, TYPE_CHECKING

import pyarrow as pa

from raylm.inference.tables import format_cell

if TYPE_CHECKING:
    from openpyxl.cell import Cell
    from openpyxl.worksheet._write_only import WriteOnlyWorksheet

MAX_ROWS = 2**20 - 1
"""Below the header."""
_MAX_CELL_UNITS = 2**15 - 1
_MAX_EXACT_INTEGER = 10**15
_FIRST_YEAR = 1901
_UNSAFE = re.compile(r"[\x00-\x08\x0b-\x1f\ufffe\uffff]|_(?=x[0-9A-Fa-f]{4}_)")
"""What XML can't hold or would change, and the start of text that looks like the format's own escape for that."""
_TOKEN = re.compile(r"_x[0-9A-F]{4}_|.", re.S)


def write_workbook(table: pa.Table, file: IO[bytes]) -> None:
    """Writes one sheet. Text that's too long for a cell continues in extra columns, such as `completion (2)`."""
    from openpyxl import Workbook

    names = []
    columns = []
    for name, column in zip(table.column_names, table.columns, strict=True):
        cells = [_split_value(value) for value in column.to_pylist()]
        for number in range(max(map(len, cells), default=1)):
            names.append(_escape(f"{name} ({number + 1})" if number else name))
            columns.append([parts[number] if number < len(parts) else None for parts in cells])
    workbook = Workbook(write_only=True)
    sheet = workbook.create_sheet("results")
    sheet.freeze_panes = "A2"
    for values in (names, *zip(*columns, strict=True)):
        sheet.append([_make_text_cell(sheet, value) if isinstance(value, str) else value for value in values])
    workbook.save(file)


def _split_value(value: object) -> list[object]:
    """Returns the cells for a value: itself if Excel holds it exactly, and otherwise its text."""
    match value:
        case None | bool():
            return [value]
        case int() if abs(value) < _MAX_EXACT_INTEGER:
            return [value]
        case float() if math.isfinite(value):
            return [value]
        case datetime.date() if value.year >= _FIRST_YEAR and not getattr(value, "tzinfo", None):
            return [value]
    return list(_split_text(_escape(format_cell(value))))


def _escape(text: str) -> str:
    return _UNSAFE.sub(lambda match: f"_x{ord(match[0]):04X}_", text)


def _split_text(text: str) -> Iterator[str]:
    """Excel counts UTF-16 units, of which a character has at most two."""
    start = 0
    size = 0
    for token in _TOKEN.finditer(text) if 2 * len(text) > _MAX_CELL_UNITS else ():
        units = len(token[0].encode("utf-16-le")) // 2
        if size + units > _MAX_CELL_UNITS:
            yield text[start : token.start()]
            start = token.start()
            size = 0
        size += units
    yield text[start:]


def _make_text_cell(sheet: "WriteOnlyWorksheet", text: str) -> "Cell":
    from openpyxl.cell import WriteOnlyCell

    cell = WriteOnlyCell(sheet, text)
    cell.data_type = "s"  # openpyxl takes =… for a formula, and #N/A for an error
    if text.startswith(("=", "+", "-", "@")):
        cell.quotePrefix = True  # so it stays text after it's edited
    return cell

"""Writes a table as an Excel workbook in which text stays text, and whole."""

import datetime
import math
import re
from collections.abc import Iterator
from decimal import Decimal
from typing import IO, TYPE_CHECKING

from raylm.data.files.cells import find_free_name
from raylm.data.files.columns import fits_float, format_cell, list_values
from raylm.data.files.workbooks import MAX_EXACT_INTEGER, SheetCell
from raylm.inference.tables import Table

if TYPE_CHECKING:
    from openpyxl.cell import Cell
    from openpyxl.worksheet._write_only import WriteOnlyWorksheet

MAX_ROWS = 2**20 - 1
"""Below the header."""
_MAX_CELL_UNITS = 2**15 - 1
_FIRST_YEAR = 1901
_UNSAFE = re.compile(r"[\x00-\x08\x0b-\x1f\ufffe\uffff]|_(?=x[0-9A-Fa-f]{4}_)")
"""What XML can't hold or would change, and the start of text that looks like the format's own escape for that."""
_TOKEN = re.compile(r"_x[0-9A-F]{4}_|.", re.S)


def write_workbook(table: Table, file: IO[bytes]) -> None:
    """Writes one sheet. Text that's too long for a cell continues in extra columns, such as `completion (2)`."""
    from openpyxl import Workbook

    widths = [1] * len(table.names)
    for row in _split_rows(table):
        widths = list(map(max, widths, map(len, row)))
    header: list[str] = []
    for name, width in zip(table.names, widths, strict=True):
        header += [name, *(find_free_name(f"{name} ({number + 1})", table.names) for number in range(1, width))]
    workbook = Workbook(write_only=True)
    sheet = workbook.create_sheet("results")
    sheet.freeze_panes = "A2"
    sheet.append([_make_cell(sheet, _escape(name)) for name in header])
    for row in _split_rows(table):
        padded = (cells + [None] * (width - len(cells)) for cells, width in zip(row, widths, strict=True))
        sheet.append([None if value is None else _make_cell(sheet, value) for cells in padded for value in cells])
    workbook.save(file)


def _split_rows(table: Table) -> Iterator[list[list[SheetCell | str | None]]]:
    for part in table:
        yield from (list(map(_split_value, row)) for row in zip(*map(list_values, part), strict=True))


def _split_value(value: object) -> list[SheetCell | str | None]:
    """Returns the cells for a value: itself if Excel holds it exactly, and otherwise its text."""
    match value:
        case None | SheetCell():
            return [value]
        case int() if abs(value) < MAX_EXACT_INTEGER:
            return [SheetCell(value)]
        case float() if math.isfinite(value) and fits_float(value):
            return [SheetCell(float(value))]
        case Decimal() if abs(float(value)) < MAX_EXACT_INTEGER and fits_float(value):
            return [SheetCell(float(value))]
        case datetime.date() if value.year >= _FIRST_YEAR and not getattr(value, "tzinfo", None):
            return [SheetCell(value)]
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


def _make_cell(sheet: "WriteOnlyWorksheet", content: SheetCell | str) -> "Cell":
    from openpyxl.cell import WriteOnlyCell

    if isinstance(content, str):
        cell = WriteOnlyCell(sheet, content)
        cell.data_type = "s"  # openpyxl takes =… for a formula, and #N/A for an error
        if content.startswith(("=", "+", "-", "@")):
            cell.quotePrefix = True  # so it stays text after it's edited
        return cell
    cell = WriteOnlyCell(sheet, content.value)
    if isinstance(content.value, float):  # openpyxl would round it to 16 digits
        cell.value = repr(content.value)
        cell.data_type = "n"
    if content.number_format:
        cell.number_format = content.number_format
    return cell

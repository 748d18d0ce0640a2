"""Converts a sheet of an Excel workbook to CSV text, so that both follow the same rules (spreadsheets.py).

calamine reads the values, also from .xls files. sheet_details.py adds number formats, formulas and hidden rows.

As a program, it converts the visible sheets of the workbook on stdin with limited memory. It prints the workbook's
problem, or fails if the CSV text exceeds argv[1] MiB.
"""

import csv
import io
import sys
from functools import lru_cache
from typing import TYPE_CHECKING, Any, NamedTuple

from raylm.data.files.number_formats import format_plain, format_shown
from raylm.data.files.sheet_details import (
    SheetDetails,
    check_size,
    name_cell,
    open_archive,
    read_xls_details,
    read_xlsx_details,
)
from raylm.data.problems import OpenChoice, RowProblem
from raylm.data.row_json import PROBLEM_MARK
from raylm.errors import first_line, join_names, suggest_name
from raylm.utils.formatting import format_count

if TYPE_CHECKING:
    from python_calamine import CalamineSheet

_CHOOSE_HIDDEN_ROWS = (
    "Set hidden_rows=skip to use only the visible rows, or hidden_rows=keep to use them all. "
    "Or show or delete them in Excel."
)
_Rows = dict[int, list[Any]]
"""The cells of each row that has any, in order, by its index."""
MAX_EXACT_INTEGER = 10**15
"""Excel shows 15 digits."""
_TRIAL_BYTES = 2**30
_SAVE_AGAIN = "Save it as .xlsx, without a password."


class SheetCell(NamedTuple):
    """A workbook's value that isn't text. An error's value is its name, such as `#N/A`."""

    value: object
    number_format: str | None = None


def export_sheet(
    content: bytes, name: str | None, *, plain: bool = False, hidden_rows: str | None = None, has_header: bool = True
) -> io.StringIO:
    """Returns the named sheet as CSV, or by default the only visible sheet that has a header and rows.

    A cell that can't be read as it's shown ends with PROBLEM_MARK and the reason, unless `plain` ignores formats.
    Skipped rows become empty lines, so the others keep their numbers.

    Raises:
        RowProblem: The workbook can't be read or is too large, or it isn't clear which sheet or rows are meant.
    """
    return io.StringIO(_convert_sheet(content, name, plain, hidden_rows, has_header), newline="")


def read_sheet_cells(content: bytes, name: str | None) -> _Rows:
    """Returns the stored values behind the text of `export_sheet`: each is None, text or a SheetCell."""
    from python_calamine import CellError

    (sheet, details), *_ = _open_sheets(content, name)
    rows = _read_values(sheet, details, plain=False)
    for row, cells in rows.items():
        for column, value in enumerate(cells):
            code = (details.formats or {}).get((row, column))
            if isinstance(value, CellError):
                cells[column] = SheetCell(value.value, code)
            elif isinstance(value, float) and value.is_integer() and abs(value) < MAX_EXACT_INTEGER:
                cells[column] = SheetCell(int(value), code)
            elif not isinstance(value, str | None):
                cells[column] = SheetCell(value, code)
    _fill_merged_cells(rows, sheet)
    return rows


def list_sheets(content: bytes) -> list[str]:
    """Returns the names of the visible sheets that have a header and rows. Raises RowProblem like `export_sheet`."""
    return [sheet.name for sheet, _ in _open_sheets(content, None)]


@lru_cache(maxsize=1)  # a command reads the first rows, and then all of them
def _convert_sheet(content: bytes, name: str | None, plain: bool, hidden_rows: str | None, has_header: bool) -> str:
    (sheet, details), *others = sheets = _open_sheets(content, name)
    if others:
        remedy = f'Choose one, as in {{path: FILE, sheet: "{sheet.name}"}}, or hide the others in Excel.'
        raise RowProblem(f"has several sheets with data: {join_names(one.name for one, _ in sheets)}.", remedy)
    rows = _read_values(sheet, details, plain=plain)
    if not plain:
        _apply_formats(rows, details.formats)
    _fill_merged_cells(rows, sheet)
    filled = [index for index, cells in rows.items() if any(cell is not None and str(cell).strip() for cell in cells)]
    body = filled[1:] if has_header else filled  # a header is needed even if it's hidden
    hidden = [index for index in body if index in details.hidden_rows]
    if hidden and hidden_rows is None:
        numbers = join_names(str(index + 1) for index in hidden)
        problem = f"has {format_count(len(hidden), 'row')} hidden by a filter or by hand: {numbers}."
        raise OpenChoice(problem, _CHOOSE_HIDDEN_ROWS, "hidden_rows=skip")
    text = io.StringIO(newline="")
    writer = csv.writer(text)
    num_written = 0
    for index in sorted(set(filled).difference(hidden if hidden_rows == "skip" else ())):
        text.write("\n" * (index - num_written))
        writer.writerow("" if cell is None else format_plain(cell) for cell in rows[index])
        num_written = index + 1
    return text.getvalue()


def _open_sheets(content: bytes, name: str | None) -> list[tuple["CalamineSheet", SheetDetails]]:
    """Returns the named sheet or else the visible ones, if they have a header and rows."""
    from python_calamine import SheetVisibleEnum, load_workbook

    check_size(len(content))
    try:
        archive = open_archive(content)
        workbook = load_workbook(io.BytesIO(content))
        if name and name not in workbook.sheet_names:
            raise RowProblem(f"has no sheet {name!r}.", suggest_name(name, workbook.sheet_names))
        visible = [sheet.name for sheet in workbook.sheets_metadata if sheet.visible == SheetVisibleEnum.Visible]
        names = [name] if name else visible
        details = read_xlsx_details(archive, names) if archive else read_xls_details(content, workbook.sheet_names)
        sheets = [workbook.get_sheet_by_name(title, load_merged_cells=True) for title in names]
    except (RowProblem, MemoryError):
        raise
    except Exception as error:  # damage shows up in ZIP, XML and calamine's errors, or as a missing part
        raise RowProblem(f"is not a readable workbook: {first_line(error)}.", _SAVE_AGAIN) from None
    sheets = [sheet for sheet in sheets if sheet.height > 1]
    if not sheets:
        raise RowProblem("has no rows below a header.", "Put the column names in the sheet's first row.")
    return [(sheet, details.get(sheet.name, SheetDetails())) for sheet in sheets]


def _read_values(sheet: "CalamineSheet", details: SheetDetails, *, plain: bool) -> _Rows:
    """Returns rows of equal length that start in column A. They include formulas without a result, as None."""
    _, left = sheet.start or (0, 0)
    width = max([left + sheet.width, *(column + 1 for _, column in details.formats or ())])
    rows: _Rows = {index: [None] * width for index in sorted(details.filled_rows or ())}
    for index, cells in enumerate(sheet.iter_rows(preserve_errors=not plain, empty_as_none=True)):
        if details.filled_rows is None or index in rows:
            rows[index] = [*[None] * left, *cells, *[None] * (width - left - len(cells))]
    return rows


def _fill_merged_cells(rows: _Rows, sheet: "CalamineSheet") -> None:
    """Repeats a merged cell's value in each of its rows. An empty row stays empty."""
    for (top, column), (bottom, _) in sheet.merged_cell_ranges:
        if column < len(rows.get(top, ())):
            for index in rows.keys() & range(top + 1, bottom + 1):
                if any(cell not in ("", None) for cell in rows[index]):
                    rows[index][column] = rows[top][column]


def _apply_formats(rows: _Rows, formats: dict[tuple[int, int], str] | None) -> None:
    """Replaces values with their text. Without `formats`, as for .xls files, only text and booleans are certain."""
    from python_calamine import CellError

    if formats is None:
        places = ((row, column, value) for row, cells in rows.items() for column, value in enumerate(cells))
        formats = {(row, column): "" for row, column, value in places if not isinstance(value, str | bool | None)}
    for (row, column), code in formats.items():
        value = rows[row][column]
        mark = f"{PROBLEM_MARK}cell {name_cell(row, column)}"
        shown: str | None
        if value is None:
            shown = f"={mark} has a formula without a result. Open the workbook in Excel and save it."
        elif isinstance(value, CellError):
            shown = f"{value.value}{mark} has the error {value.value}. Fix or clear it."
        elif not code:
            shown = f"{format_plain(value)}{mark} has a number format that can't be read. Save the workbook as .xlsx."
        elif (shown := format_shown(value, code)) is None:
            remedy = "Save the sheet as CSV UTF-8, or format the column as General to use the plain value."
            shown = f"{format_plain(value)}{mark} has the unsupported number format {code}. {remedy}"
        rows[row][column] = shown


if __name__ == "__main__":
    import resource

    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    resource.setrlimit(resource.RLIMIT_AS, (_TRIAL_BYTES, _TRIAL_BYTES))
    try:
        packed = sys.stdin.buffer.read()
        lines = (line for title in list_sheets(packed) for line in export_sheet(packed, title, hidden_rows="keep"))
        sys.exit(sum(len(line.encode()) for line in lines) > float(sys.argv[1]) * 2**20)
    except RowProblem as problem:
        sys.stdout.buffer.write(str(problem).encode())

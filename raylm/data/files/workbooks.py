"""Converts a sheet of an Excel workbook to CSV text, so that both follow the same rules (spreadsheets.py).

calamine reads the values, also from .xls files, but knows neither number formats nor formulas. openpyxl adds those.

As a program, it converts the visible sheets of the workbook on stdin with limited memory. It prints the workbook's
problem, or fails if the CSV text exceeds argv[1] MiB.
"""

import csv
import io
import sys
import warnings
import zipfile
from functools import lru_cache
from typing import TYPE_CHECKING, Any

from raylm.data.files.number_formats import format_plain, format_shown
from raylm.data.problems import RowProblem
from raylm.data.schema import PROBLEM_MARK
from raylm.errors import first_line, join_names, suggest_name

if TYPE_CHECKING:
    from python_calamine import CalamineSheet

_Formats = dict[str, dict[tuple[int, int], str]]
MAX_UNPACKED_BYTES = 512 * 2**20
MAX_CELLS = 2**24
"""Includes the empty cells above and to the left of the last value, since calamine allocates them."""
_TRIAL_BYTES = 2**30
_SAVE_AGAIN = "Save it as .xlsx, without a password."


def export_sheet(content: bytes, name: str | None, *, plain: bool = False) -> io.StringIO:
    """Returns the named sheet as CSV, or by default the only visible sheet that has a header and rows.

    A cell that can't be read as it's shown ends with PROBLEM_MARK and the reason, unless `plain` ignores formats.

    Raises:
        RowProblem: The workbook can't be read or is too large, or it isn't clear which sheet is meant.
    """
    sheets, formats = _open_sheets(content, name, plain=plain)
    if len(sheets) > 1:
        remedy = f'Choose one, as in {{path: FILE, sheet: "{sheets[0].name}"}}, or hide the others in Excel.'
        raise RowProblem(f"has several sheets with data: {join_names(sheet.name for sheet in sheets)}.", remedy)
    rows: list[list[Any]] = sheets[0].to_python(skip_empty_area=False, preserve_errors=not plain, empty_as_none=True)
    if not plain:
        _apply_formats(rows, formats.get(sheets[0].name))
    for (top, column), (bottom, _) in sheets[0].merged_cell_ranges:
        for cells in rows[top + 1 : bottom + 1]:
            if column < len(cells) and any(cell not in ("", None) for cell in cells):  # an empty row stays empty
                cells[column] = rows[top][column]
    text = io.StringIO(newline="")
    csv.writer(text).writerows(["" if cell is None else format_plain(cell) for cell in cells] for cells in rows)
    text.seek(0)
    return text


def list_sheets(content: bytes) -> list[str]:
    """Returns the names of the visible sheets that have a header and rows. Raises RowProblem like `export_sheet`."""
    sheets, _ = _open_sheets(content, None, plain=False)
    return [sheet.name for sheet in sheets]


def _open_sheets(content: bytes, name: str | None, *, plain: bool) -> tuple[list["CalamineSheet"], _Formats]:
    """Returns the named sheet or else the visible ones, if they have a header and rows, and their number formats."""
    from python_calamine import CalamineError, SheetVisibleEnum, load_workbook

    _check_size(len(content))
    try:
        formats = _read_formats(content, name) if zipfile.is_zipfile(io.BytesIO(content)) else {}
    except RowProblem:
        raise
    except Exception as error:  # openpyxl has no error class of its own
        if not plain:
            raise RowProblem(f"is not a readable workbook: {first_line(error)}.", _SAVE_AGAIN) from None
        formats = {}
    try:
        workbook = load_workbook(io.BytesIO(content))
        if name and name not in workbook.sheet_names:
            raise RowProblem(f"has no sheet {name!r}.", suggest_name(name, workbook.sheet_names))
        visible = [sheet.name for sheet in workbook.sheets_metadata if sheet.visible == SheetVisibleEnum.Visible]
        sheets = [workbook.get_sheet_by_name(title, load_merged_cells=True) for title in ([name] if name else visible)]
    except CalamineError as error:
        raise RowProblem(f"is not a readable workbook: {error}.", _SAVE_AGAIN) from None
    sheets = [sheet for sheet in sheets if sheet.height > 1]
    if not sheets:
        raise RowProblem("has no rows below a header.", "Put the column names in the sheet's first row.")
    return sheets, formats


def _check_size(num_bytes: int) -> None:
    if num_bytes > MAX_UNPACKED_BYTES:
        raise RowProblem(f"unpacks to more than {MAX_UNPACKED_BYTES // 2**20} MiB.", "Save the sheet as CSV UTF-8.")


@lru_cache(maxsize=1)
def _read_formats(content: bytes, name: str | None) -> _Formats:
    """Returns each sheet's number formats by row and column, for the cells that have a formula or aren't plain.
    Raises RowProblem if the sheets are too large."""
    from openpyxl import load_workbook

    parts = zipfile.ZipFile(io.BytesIO(content)).infolist()
    _check_size(sum(part.file_size for part in parts if "/media/" not in part.filename))
    formats: _Formats = {}
    num_read = 0
    earlier_area = 0
    with warnings.catch_warnings(action="ignore"):  # they're about what saving it would lose
        for sheet in load_workbook(io.BytesIO(content), read_only=True, keep_links=False).worksheets:
            if sheet.title != name and (name or sheet.sheet_state != "visible"):
                continue
            sheet.reset_dimensions()  # the stated ones may be wrong
            formats[sheet.title] = {}
            width = 0
            area = 0
            for number, row in enumerate(sheet.iter_rows(), 1):
                for cell in (cell for cell in row if cell.value is not None):
                    width = max(width, cell.column)
                    area = width * number
                    if cell.data_type in ("f", "e", "d") or (cell.data_type == "n" and cell.number_format != "General"):
                        formats[sheet.title][number - 1, cell.column - 1] = cell.number_format
                num_read += len(row)
                if max(num_read, earlier_area + area) > MAX_CELLS:
                    problem = f"has more than {MAX_CELLS:,} cells up to {row[-1].coordinate} in {sheet.title!r}."
                    raise RowProblem(problem, "Delete stray cells outside the table, or save it as CSV UTF-8.")
            earlier_area += area
    return formats


def _apply_formats(rows: list[list[Any]], formats: dict[tuple[int, int], str] | None) -> None:
    """Replaces values with their text. Without `formats`, as for .xls files, only text and booleans are certain."""
    from openpyxl.utils import get_column_letter
    from python_calamine import CellError

    if formats is None:
        places = ((row, column, value) for row, cells in enumerate(rows) for column, value in enumerate(cells))
        formats = {(row, column): "" for row, column, value in places if not isinstance(value, str | bool | None)}
    rows += [[] for _ in range(len(rows), max((row + 1 for row, _ in formats), default=0))]
    width = max([len(rows[0]), *(column + 1 for _, column in formats)])
    for cells in rows:  # calamine leaves out formulas without a result
        cells.extend([None] * (width - len(cells)))
    for (row, column), code in formats.items():
        value = rows[row][column]
        mark = f"{PROBLEM_MARK}cell {get_column_letter(column + 1)}{row + 1}"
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
        lines = (line for title in list_sheets(packed) for line in export_sheet(packed, title))
        sys.exit(sum(len(line.encode()) for line in lines) > float(sys.argv[1]) * 2**20)
    except RowProblem as problem:
        sys.stdout.buffer.write(str(problem).encode())

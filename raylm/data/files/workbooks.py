"""Converts a sheet of an Excel workbook to CSV text, so that both follow the same rules (spreadsheets.py).

As a program, it converts the workbook on stdin with limited memory. It prints the workbook's problem, or fails if the
CSV text exceeds argv[1] MiB.
"""

import csv
import datetime
import io
import sys
from decimal import Decimal

from raylm.data.problems import RowProblem
from raylm.errors import join_names, suggest_name

_TRIAL_BYTES = 2**30


def export_sheet(content: bytes, name: str | None) -> io.StringIO:
    """Returns the named sheet as CSV, or by default the only visible sheet that has a header and rows.

    Raises:
        RowProblem: The workbook can't be read, or it isn't clear which sheet is meant.
    """
    from python_calamine import CalamineError, SheetVisibleEnum, load_workbook

    try:
        workbook = load_workbook(io.BytesIO(content))
        if name and name not in workbook.sheet_names:
            raise RowProblem(f"has no sheet {name!r}.", suggest_name(name, workbook.sheet_names))
        visible = [sheet.name for sheet in workbook.sheets_metadata if sheet.visible == SheetVisibleEnum.Visible]
        sheets = [workbook.get_sheet_by_name(title, load_merged_cells=True) for title in ([name] if name else visible)]
    except CalamineError as error:
        raise RowProblem(f"is not a readable workbook: {error}.", "Save it as .xlsx, without a password.") from None
    sheets = [sheet for sheet in sheets if sheet.height > 1]
    if not sheets:
        raise RowProblem("has no rows below a header.", "Put the column names in the sheet's first row.")
    if len(sheets) > 1:
        remedy = f'Choose one, as in {{path: FILE, sheet: "{sheets[0].name}"}}, or hide the others in Excel.'
        raise RowProblem(f"has several sheets with data: {join_names(sheet.name for sheet in sheets)}.", remedy)
    rows = sheets[0].to_python(skip_empty_area=False)
    for (top, column), (bottom, _) in sheets[0].merged_cell_ranges:
        for cells in rows[top + 1 : bottom + 1]:
            if column < len(cells) and any(cell != "" for cell in cells):  # an empty row would become a duplicate
                cells[column] = rows[top][column]
    text = io.StringIO(newline="")
    csv.writer(text).writerows(map(_format_cell, cells) for cells in rows)
    text.seek(0)
    return text


def _format_cell(value: object) -> str:
    """Returns a value as a person would type it. Excel stores every number as a float, and shows 15 digits."""
    if isinstance(value, float):
        return format(Decimal(f"{value:.15g}"), "f")
    if isinstance(value, datetime.datetime | datetime.time):
        return str(value).removesuffix(":00")
    return str(value).upper() if isinstance(value, bool) else str(value)


if __name__ == "__main__":
    import resource

    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    resource.setrlimit(resource.RLIMIT_AS, (_TRIAL_BYTES, _TRIAL_BYTES))
    try:
        lines = export_sheet(sys.stdin.buffer.read(), None)
        sys.exit(sum(len(line.encode()) for line in lines) > float(sys.argv[1]) * 2**20)
    except RowProblem as problem:
        sys.stdout.buffer.write(str(problem).encode())

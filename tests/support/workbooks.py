"""Writes Excel workbooks."""

import io
from collections.abc import Mapping, Sequence

import openpyxl
from openpyxl.worksheet.cell_range import CellRange


def build_workbook(
    sheets: Mapping[str, Sequence[Sequence[object]]], hidden: str = "", merged: Sequence[str] = ()
) -> bytes:
    """Returns an .xlsx file with each sheet's rows. A tuple is a value with its number format."""
    workbook = openpyxl.Workbook()
    workbook.remove(workbook.active)
    for name, rows in sheets.items():
        sheet = workbook.create_sheet(name)
        sheet.sheet_state = "hidden" if name == hidden else "visible"
        for row, values in enumerate(rows, 1):
            for column, value in enumerate(values, 1):
                if isinstance(value, tuple):
                    sheet.cell(row, column, value[0]).number_format = value[1]
                else:
                    sheet.cell(row, column, value)
        for cells in merged:
            sheet.merged_cells.add(CellRange(cells))
    content = io.BytesIO()
    workbook.save(content)
    return content.getvalue()

"""Writes Excel workbooks."""

import io
import struct
import zipfile
from collections.abc import Mapping, Sequence

import openpyxl
from openpyxl.worksheet.cell_range import CellRange


def build_workbook(
    sheets: Mapping[str, Sequence[Sequence[object]]],
    hidden: str = "",
    merged: Sequence[str] = (),
    hidden_rows: Sequence[int] = (),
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
        for row in hidden_rows:
            sheet.row_dimensions[row].hidden = True
        for cells in merged:
            sheet.merged_cells.add(CellRange(cells))
    content = io.BytesIO()
    workbook.save(content)
    return content.getvalue()


def build_xls(rows: Sequence[Sequence[str]], hidden_rows: Sequence[int] = ()) -> bytes:
    """Returns an .xls file with one sheet of text. Like Excel's own, it has a ZIP file inside."""

    def record(kind: int, body: bytes = b"") -> bytes:
        return struct.pack("<HH", kind, len(body)) + body

    def begin(kind: int) -> bytes:
        return record(0x809, struct.pack("<HH12x", 0x600, kind))

    def list_sheet(offset: int) -> bytes:
        return begin(5) + record(0x85, struct.pack("<IHBB", offset, 0, 1, 0) + b"A") + record(0x0A)

    stream = list_sheet(len(list_sheet(0))) + begin(0x10)
    for row, cells in enumerate(rows):
        stream += record(0x208, struct.pack("<H10xI", row, 0x120 if row + 1 in hidden_rows else 0x100))
        for column, cell in enumerate(cells):
            stream += record(0x204, struct.pack("<4HB", row, column, 0, len(cell), 0) + cell.encode("latin-1"))
    theme = io.BytesIO()
    with zipfile.ZipFile(theme, "w") as archive:
        archive.writestr("theme/theme1.xml", "<theme/>")
    return _build_compound_file(stream + record(0x0A) + theme.getvalue())


def _build_compound_file(stream: bytes) -> bytes:
    """Sector 0 is the allocation table, sector 1 the directory, and the stream follows."""
    end = 0xFFFFFFFE
    free = 0xFFFFFFFF
    num_sectors = max(8, len(stream) // 512 + 1)

    def entry(name: str, kind: int, child: int, start: int, size: int) -> bytes:
        spelled = name.encode("utf-16-le")
        return struct.pack("<64sHBB3I36xIQ", spelled, len(spelled) + 2, kind, 1, free, free, child, start, size)

    header = struct.pack("<8s16x5H10x", bytes.fromhex("d0cf11e0a1b11ae1"), 0x3E, 3, 0xFFFE, 9, 6)
    header += struct.pack("<9I", 1, 1, 0, 4096, end, 0, end, 0, 0)
    table = struct.pack(f"<{num_sectors + 2}I", 0xFFFFFFFD, end, *range(3, num_sectors + 2), end)
    directory = entry("Root Entry", 5, 1, end, 0) + entry("Workbook", 2, free, 2, 512 * num_sectors)
    parts = [header.ljust(512, b"\xff"), table.ljust(512, b"\xff"), directory.ljust(512, b"\0")]
    return b"".join([*parts, stream.ljust(512 * num_sectors, b"\0")])

"""Writes minimal Excel workbooks."""

import io
import zipfile
from collections.abc import Mapping, Sequence
from datetime import datetime, timedelta
from html import escape

_RELATIONS = "http://schemas.openxmlformats.org/officeDocument/2006/relationships"
_STYLES = '<styleSheet><cellXfs><xf numFmtId="0"/><xf numFmtId="22"/></cellXfs></styleSheet>'


def build_workbook(
    sheets: Mapping[str, Sequence[Sequence[object]]], hidden: str = "", merged: Sequence[str] = ()
) -> bytes:
    """Returns an .xlsx file with each sheet's rows."""
    content = io.BytesIO()
    entries = ""
    links = ""
    with zipfile.ZipFile(content, "w", zipfile.ZIP_DEFLATED) as archive:
        for name, rows in sheets.items():
            entries += f'<sheet name="{name}" r:id="{name}" state="{"hidden" if name == hidden else "visible"}"/>'
            links += f'<Relationship Id="{name}" Type="{_RELATIONS}/worksheet" Target="worksheets/{name}.xml"/>'
            body = "".join(f"<row>{''.join(map(_write_cell, row))}</row>" for row in rows)
            ranges = "".join(f'<mergeCell ref="{cells}"/>' for cells in merged)
            sheet = f"<worksheet><sheetData>{body}</sheetData><mergeCells>{ranges}</mergeCells></worksheet>"
            archive.writestr(f"xl/worksheets/{name}.xml", sheet)
        root = f'<Relationship Id="root" Type="{_RELATIONS}/officeDocument" Target="xl/workbook.xml"/>'
        archive.writestr("_rels/.rels", f"<Relationships>{root}</Relationships>")
        archive.writestr("xl/_rels/workbook.xml.rels", f"<Relationships>{links}</Relationships>")
        archive.writestr("xl/workbook.xml", f'<workbook xmlns:r="{_RELATIONS}"><sheets>{entries}</sheets></workbook>')
        archive.writestr("xl/styles.xml", _STYLES)
    return content.getvalue()


def _write_cell(value: object) -> str:
    if isinstance(value, str):
        return f'<c t="inlineStr"><is><t>{escape(value)}</t></is></c>'
    if isinstance(value, datetime):
        return f'<c s="1"><v>{(value - datetime(1899, 12, 30)) / timedelta(days=1)}</v></c>'
    return f'<c t="b"><v>{value:d}</v></c>' if isinstance(value, bool) else f"<c><v>{value}</v></c>"

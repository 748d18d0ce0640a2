"""Finds what the form has to ask before an upload can be read: its sheet, its encoding, or what a text file holds."""

import codecs
from dataclasses import dataclass, replace
from functools import lru_cache
from pathlib import Path

from raylm.errors import DataError
from raylm.storage.text import START_BYTES, decode_start, find_encoding
from raylm.ui.fine_tuning.request import ENCODINGS, FileLayout
from raylm.ui.fine_tuning.settings import list_upload_sheets
from raylm.ui.new_run.advice import adapt_advice
from raylm.ui.new_run.first_rows import FirstRows, read_upload_start

_CHUNK_BYTES = 2**20
_NUM_TABLE_LINES = 20


@dataclass(frozen=True, slots=True)
class UploadView:
    """What the form shows of an upload.

    Attributes:
        layout: The sheet and encoding that were chosen, if they apply.
        sheets: The sheets to choose from, if there are several.
        is_text: Whether it's a document or lines, without columns.
        may_be_table: Whether it's a text file whose lines look like rows.
        start: None for a text file, and until the rows can be read.
        problem: Why the rows can't be read with this sheet or encoding.
    """

    layout: FileLayout
    sheets: list[str]
    needs_encoding: bool
    is_text: bool
    may_be_table: bool
    start: FirstRows | None = None
    problem: str = ""


def inspect_upload(path: Path, *, sheet: str | None = None, encoding: str | None = None) -> UploadView:
    """Returns an upload's questions, and its first rows once they're answered.

    Args:
        sheet: Ignored if the file doesn't have it, because it may have been chosen for an earlier upload.
        encoding: Ignored if the file doesn't need one.

    Raises:
        DataError: The file can't be used, whatever the user chooses.
    """
    from raylm.data.files.readers import TEXT_SUFFIXES
    from raylm.data.files.spreadsheets import looks_like_table

    sheets = list_upload_sheets(path)
    is_text = path.suffix in TEXT_SUFFIXES
    lines = [] if sheets else _read_first_lines(path, is_text=is_text)
    needs_encoding = not sheets and not _is_unicode(path)
    layout = FileLayout(
        sheet=sheet if sheet in sheets else None,
        encoding=encoding if needs_encoding and encoding in ENCODINGS else None,
    )
    view = UploadView(
        layout, sheets if sheets[1:] else [], needs_encoding, is_text, is_text and looks_like_table(lines)
    )
    if is_text or (view.sheets and not layout.sheet):
        return view
    try:
        return replace(view, start=read_upload_start(path, sheet=layout.sheet, encoding=layout.encoding))
    except DataError as error:
        if not (view.sheets or needs_encoding):
            raise
        if not (layout.sheet or layout.encoding):  # the form asks for the encoding
            return view
        return replace(view, problem=adapt_advice(f"The file {error.problem} {error.remedy}"))


def _read_first_lines(path: Path, *, is_text: bool) -> list[str]:
    """Raises DataError for a file that only has the name of a dataset."""
    with path.open("rb") as file:
        start = decode_start(file.read(START_BYTES))
    if start.startswith("PK\x03\x04"):
        problem = "is an Excel workbook or a ZIP file, not text."
        raise DataError(str(path), problem, "Rename it to end with .xlsx, or unpack it.")
    if "\0" in start and "\N{REPLACEMENT CHARACTER}" in start:
        raise DataError(str(path), "isn't a text file, despite its name.", "Export the data as CSV, Excel or JSONL.")
    if not is_text and start.lstrip().lower().startswith(("<!doctype html", "<html")):
        raise DataError(str(path), "is a web page, not a dataset.", "Download the raw file, and upload that.")
    return [line for line in start.splitlines() if line][:_NUM_TABLE_LINES]


@lru_cache(maxsize=64)  # an upload never changes
def _is_unicode(path: Path) -> bool:
    with path.open("rb") as file:
        decoder = codecs.getincrementaldecoder(find_encoding(file.peek()))()
        try:
            while chunk := file.read(_CHUNK_BYTES):
                decoder.decode(chunk)
            decoder.decode(b"", final=True)
        except UnicodeError:
            return False
    return True

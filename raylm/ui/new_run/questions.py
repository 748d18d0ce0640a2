"""Finds what the form has to ask before an upload can be read: its sheet, encoding, separator and header, what a
text file holds, or what to do with unclear rows."""

import codecs
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import lru_cache
from pathlib import Path

from raylm.errors import DataError
from raylm.storage.text import START_BYTES, decode_start, find_encoding
from raylm.ui.fine_tuning.request import ENCODINGS, FileLayout
from raylm.ui.fine_tuning.settings import list_upload_sheets
from raylm.ui.folder import RequestError
from raylm.ui.new_run.advice import explain_error
from raylm.ui.new_run.first_rows import FirstRows, describe_upload, read_upload_start

_CHOICES = {
    "separator": {"comma": "comma", "semicolon": "semicolon", "tab": "tab", "pipe": "pipe"},
    "first_row": {"header": "column names", "data": "an example: there's no header"},
    "hidden_rows": {"skip": "skip them", "keep": "use them too"},
    "null_cells": {"empty": "treat them as empty", "text": "use the word as text"},
    "python_literals": {"json": "convert them to JSON", "text": "use them as they are"},
}
"""One of the SHEET_CHOICES -> its values, with their labels."""
_CHUNK_BYTES = 2**20
_NUM_TABLE_LINES = 20


@dataclass(frozen=True, slots=True)
class UploadView:
    """What the form shows of an upload.

    Attributes:
        layout: The answers that apply to this file.
        sheets: The sheets to choose from, if there are several.
        is_text: Whether it's a document or lines, without columns.
        may_be_table: Whether it's a text file whose lines look like rows.
        choices: The SHEET_CHOICES that apply, with the label of each value.
        open_choice: The one that has to be answered next, or "".
        start: None for a text file, and until the rows can be read.
        problem: Why the rows can't be read with these answers.
    """

    layout: FileLayout
    sheets: list[str]
    needs_encoding: bool
    is_text: bool
    may_be_table: bool
    choices: dict[str, dict[str, str]] = field(default_factory=dict)
    open_choice: str = ""
    start: FirstRows | None = None
    problem: str = ""


def inspect_upload(path: Path, answers: Mapping[str, str]) -> UploadView:
    """Returns an upload's questions, and its first rows once they're answered.

    Args:
        answers: By field of FileLayout. Those that don't apply are ignored, since a cloned API request may have them.

    Raises:
        RaylmError: The file can't be used, whatever the user chooses.
    """
    from raylm.data.files.readers import SHEET_SUFFIXES, TEXT_SUFFIXES
    from raylm.data.files.spreadsheets import looks_like_table

    sheets = list_upload_sheets(path)
    is_text = path.suffix in TEXT_SUFFIXES
    lines = [] if sheets else _read_first_lines(path, is_text=is_text)
    needs_encoding = not sheets and not _is_unicode(path)
    sheet = answers.get("sheet")
    encoding = answers.get("encoding")
    layout = FileLayout(
        sheet=sheet if sheet in sheets else None,
        encoding=encoding if needs_encoding and encoding in ENCODINGS else None,
    )
    view = UploadView(
        layout, sheets if sheets[1:] else [], needs_encoding, is_text, is_text and looks_like_table(lines)
    )
    if is_text or (view.sheets and not layout.sheet):
        return view
    if path.suffix in SHEET_SUFFIXES:
        for name in ["first_row"] if sheets else ["separator", "first_row"]:
            view = _ask(view, name, answers)
    try:
        if name := _find_open_choice(path, view.layout):
            view = _ask(view, name, answers)
            if not getattr(view.layout, name):
                return replace(view, open_choice=name)
        for name in _find_unclear_cells(path, view.layout.model_dump_json()):
            view = _ask(view, name, answers)
        start = read_upload_start(path, view.layout)
        return replace(view, start=start, open_choice="first_row" if start.may_lack_header else "")
    except (DataError, RequestError) as error:
        if not (view.sheets or needs_encoding or view.choices):
            raise
        if needs_encoding and not layout.encoding:  # the form asks for it
            return view
        return replace(view, problem=explain_error(error))


def _ask(view: UploadView, name: str, answers: Mapping[str, str]) -> UploadView:
    """Adds one of _CHOICES, with its answer if there is one."""
    answer = answers.get(name)
    layout = FileLayout.model_validate({**dict(view.layout), name: answer if answer in _CHOICES[name] else None})
    return replace(view, layout=layout, choices=view.choices | {name: _CHOICES[name]})


def _find_open_choice(path: Path, layout: FileLayout) -> str:
    """Returns the setting without which no row can be read, or ""."""
    from raylm.data.detection.choices import check_choices

    try:
        check_choices([describe_upload(path, layout)], {}, uses_answers=False)
    except DataError as error:
        if not error.overrides:
            raise
        return error.overrides[0].partition("=")[0]
    return ""


@lru_cache(maxsize=64)  # an upload never changes
def _find_unclear_cells(path: Path, layout_json: str) -> list[str]:
    """Returns the settings that would change any cell. The preview tells whether the columns' roles require them."""
    from raylm.data.files.readers import SHEET_SUFFIXES, read_rows
    from raylm.data.row_json import MISSING_MARK, PYTHON_MARK

    if path.suffix not in SHEET_SUFFIXES:
        return []
    marks = {"null_cells": MISSING_MARK, "python_literals": PYTHON_MARK}
    file = describe_upload(path, FileLayout.model_validate_json(layout_json))
    texts = (raw.text for raw in read_rows(file.path, file.options) if raw.text)
    return sorted({name for text in texts for name, mark in marks.items() if mark in text})


def _read_first_lines(path: Path, *, is_text: bool) -> list[str]:
    """Raises RequestError for a file that only has the name of a dataset."""
    with path.open("rb") as file:
        start = decode_start(file.read(START_BYTES))
    if start.startswith("PK\x03\x04"):
        problem = "is an Excel workbook or a ZIP file, not text."
        raise RequestError(str(path), problem, "Rename it to end with .xlsx, or unpack it.")
    if "\0" in start and "\N{REPLACEMENT CHARACTER}" in start:
        raise RequestError(str(path), "isn't a text file, despite its name.", "Export the data as CSV, Excel or JSONL.")
    if not is_text and start.lstrip().lower().startswith(("<!doctype html", "<html")):
        raise RequestError(str(path), "is a web page, not a dataset.", "Download the raw file, and upload that.")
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

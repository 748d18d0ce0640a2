"""Reads an upload's first rows and shows the column roles and objective that training detects."""

import json
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, get_args

from pydantic import JsonValue

from raylm.config.objective import PAIRS
from raylm.errors import DataError
from raylm.ui.fine_tuning.request import ColumnKey

if TYPE_CHECKING:
    from raylm.data.formats.parse import ParsedRow
    from raylm.data.sources.resolve import SourceFile

_NUM_SHOWN_ROWS = 4
_MAX_CELL_CHARS = 300
_MAX_COLUMNS = 100
_ROLES = {key: key for key in get_args(ColumnKey)} | {"question": "prompt", "answer": "response"}
"""Key of a format -> its role in the web UI."""


@dataclass(frozen=True, slots=True)
class UploadColumn:
    """A column of an upload.

    Attributes:
        key: Its detected key in `columns`, or "".
        is_listed: Whether `columns` must name it in a list, which allows missing values and converts numbers to text.
        cells: Its values in the first rows, shortened.
    """

    name: str
    key: str
    is_listed: bool
    cells: list[str]


@dataclass(frozen=True, slots=True)
class FirstRows:
    """A preview of an upload's first rows.

    Attributes:
        is_automatic: Whether each row's format is detected from its keys, so the columns don't need roles.
    """

    columns: list[UploadColumn]
    is_automatic: bool
    has_pairs: bool


def read_upload_start(path: Path) -> FirstRows:
    """Returns the columns of a file. It has none if no row can be read; the check of the job reports why.

    Raises:
        DataError: The file has too many columns.
    """
    from raylm.data.formats.columns import list_columns
    from raylm.data.formats.content import has_value
    from raylm.data.formats.preference_pairs import classify_row
    from raylm.data.schema import parse_if_json
    from raylm.data.sources.resolve import SourceFile, decide_columns, read_first_raw_rows

    values = (parse_if_json(raw.text) for raw in read_first_raw_rows(SourceFile(str(path))))
    rows = [value for value in values if isinstance(value, dict)]
    names_in_file = list_columns(rows)
    if len(names_in_file) > _MAX_COLUMNS:
        problem = f"has {len(names_in_file):,} columns, but the web UI can only show {_MAX_COLUMNS}."
        raise DataError(path.name, problem, "Remove the columns you don't need and upload it again.")
    file = decide_columns(SourceFile(str(path)))
    with suppress(DataError):  # the model isn't chosen yet, and only a vision model needs a single image column
        file = decide_columns(file, lambda: True)
    parsed_rows = _parse_first_rows(file)
    roles = {}
    if not parsed_rows:
        roles = dict.fromkeys(names_in_file, "")
    elif path.suffix in (".csv", ".tsv", ".xlsx") or (
        file.aliases and all(row.keys() == rows[0].keys() for row in rows)
    ):
        unused = {name for row in parsed_rows for name in row.ignored_columns}
        used = {name for row in rows for name, value in row.items() if has_value(value)} - unused
        keys = {name: file.aliases.get(name, name) for name in used}
        if set(keys.values()) <= _ROLES.keys():
            roles = {name: _ROLES[key] for name, key in keys.items()}
    columns = []
    for name in names_in_file:
        key = roles.get(name, "")
        cells = [_format_cell(row.get(name, "")) for row in rows[:_NUM_SHOWN_ROWS]]
        needs_conversion = not parsed_rows and any(_needs_conversion(name, row.get(name)) for row in rows)
        is_listed = needs_conversion or any(name not in row for row in rows)
        columns.append(UploadColumn(name, key, is_listed, cells))
    has_pairs = any(classify_row(row) == PAIRS for row in parsed_rows[:1])
    if not parsed_rows:
        has_pairs = {"chosen", "rejected"}.issubset(names_in_file)
    return FirstRows(columns, is_automatic=not roles, has_pairs=has_pairs)


def _parse_first_rows(file: "SourceFile") -> "list[ParsedRow]":
    """Returns the first valid rows, or none if the file needs `columns`."""
    from raylm.data.sources.rows import read_first_rows

    with suppress(DataError):  # the detected format leaves content unused
        return [first.row for first in read_first_rows(file, {}) if first.row]
    return []


def _needs_conversion(name: str, value: JsonValue) -> bool:
    """Returns whether a value, such as a number or a list of choices, must become text to be part of a prompt."""
    from raylm.data.formats.content import is_messages
    from raylm.data.formats.renaming import COMPLETION_KEYS

    return not isinstance(value, str | None) and not is_messages(value) and name not in COMPLETION_KEYS


def _format_cell(value: JsonValue) -> str:
    text = value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
    text = text.encode(errors="replace").decode()  # JSON can have half of a surrogate pair
    return text if len(text) <= _MAX_CELL_CHARS else f"{text[:_MAX_CELL_CHARS]}…"

"""Reads an upload's first rows and shows the column roles and objective that training detects."""

import json
from dataclasses import dataclass
from pathlib import Path
from typing import get_args

from pydantic import JsonValue

from raylm.errors import DataError
from raylm.ui.fine_tuning.request import ColumnKey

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
        DataError: The file has too many columns, or one message per row.
    """
    from raylm.data.detection.resolve import NUM_CHECKED_ROWS, SourceFile, load_objects, read_first_raw_rows
    from raylm.ui.new_run.column_survey import ColumnSurvey

    rows = load_objects(read_first_raw_rows(SourceFile(str(path)), NUM_CHECKED_ROWS))
    survey = ColumnSurvey(path, rows)
    if len(survey.names) > _MAX_COLUMNS:
        problem = f"has {len(survey.names):,} columns, but the web UI can only show {_MAX_COLUMNS}."
        raise DataError(path.name, problem, "Remove the columns you don't need and upload it again.")
    keys = survey.find_keys()
    roles = {}
    if not survey.has_format:
        roles = dict.fromkeys(survey.names, "")
    elif set(keys.values()) <= _ROLES.keys():
        roles = {name: _ROLES[key] for name, key in keys.items()}
    columns = []
    for name in survey.names:
        cells = [_format_cell(row.get(name, "")) for row in rows[:_NUM_SHOWN_ROWS]]
        columns.append(UploadColumn(name, roles.get(name, ""), survey.must_be_listed(name), cells))
    return FirstRows(columns, is_automatic=not roles, has_pairs=survey.has_pairs)


def _format_cell(value: JsonValue) -> str:
    text = value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
    text = text.encode(errors="replace").decode()  # JSON can have half of a surrogate pair
    return text if len(text) <= _MAX_CELL_CHARS else f"{text[:_MAX_CELL_CHARS]}…"

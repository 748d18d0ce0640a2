"""Reads an upload's first rows and shows the column roles and objective that training detects."""

import json
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, get_args

from pydantic import JsonValue

from raylm.config.data import SHEET_CHOICES
from raylm.ui.fine_tuning.request import ColumnKey, FileLayout
from raylm.ui.folder import RequestError
from raylm.utils.formatting import shorten_text

if TYPE_CHECKING:
    from raylm.data.detection.resolve import SourceFile

_NUM_SHOWN_ROWS = 4
_MAX_CELL_CHARS = 300
_MAX_COLUMNS = 100
_ROLES = {key: key for key in get_args(ColumnKey)} | {"question": "prompt", "answer": "response"}
"""Key of a format -> its role in the web UI."""


@dataclass(frozen=True, slots=True)
class UploadColumn:
    """A column of an upload.

    Attributes:
        key: Its detected key in `columns`, "" if it's unused, or `automatic` if each row's format decides.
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
        merged_row: The number of a CSV row in which a stray quote seems to have swallowed other rows.
    """

    columns: list[UploadColumn]
    is_automatic: bool
    has_pairs: bool
    may_lack_header: bool
    merged_row: int | None


def describe_upload(path: Path, layout: FileLayout) -> "SourceFile":
    """Returns an upload with the answers that say how to read it, but no columns."""
    from raylm.data.detection.resolve import SourceFile
    from raylm.data.files.readers import ReadOptions

    answers = layout.model_dump(include={"sheet", "encoding", *SHEET_CHOICES})
    return SourceFile(str(path), options=ReadOptions(**answers))


def read_upload_start(path: Path, layout: FileLayout | None = None) -> FirstRows:
    """Returns a file's columns.

    Raises:
        RaylmError: No row can be read, or the file has too many columns or one message per row.
    """
    from raylm.data.detection.resolve import NUM_CHECKED_ROWS, load_objects, read_first_raw_rows
    from raylm.data.files.readers import format_position
    from raylm.ui.new_run.column_survey import ColumnSurvey

    file = describe_upload(path, layout or FileLayout())
    raw_rows = read_first_raw_rows(file, NUM_CHECKED_ROWS)
    if not raw_rows:
        raise RequestError(str(path), "has no rows.", "Add examples, below the column names if it's a table.")
    rows = load_objects(raw_rows)
    if raw_rows[-1].index < 0 or not rows:
        bad = raw_rows[-1] if raw_rows[-1].index < 0 else raw_rows[0]
        remedy = ""  # a problem with the whole file has its own
        if bad.index >= 0:
            check = "Check the separator, or fix" if path.suffix in (".csv", ".tsv") else "Fix"
            remedy = f"No row can be read. {check} the file and upload it again."
        where = format_position(file.path, bad.index, bad.line)
        raise RequestError(where, bad.problem or "isn't a JSON object.", remedy)
    survey = ColumnSurvey(file, rows)
    if len(survey.names) > _MAX_COLUMNS:
        problem = f"has {len(survey.names):,} columns, but the web UI can only show {_MAX_COLUMNS}."
        raise RequestError(str(path), problem, "Remove the columns you don't need and upload it again.")
    keys = survey.find_keys()
    names = survey.names
    roles = {}
    if not survey.has_format:
        names = names + survey.list_advised_paths()
        roles = dict.fromkeys(names, "")
    elif set(keys.values()) <= _ROLES.keys():
        roles = {name: _ROLES[key] for name, key in keys.items()}
    columns = []
    for name in names:
        cells = [_format_cell(row, name) for row in rows[:_NUM_SHOWN_ROWS]]
        key = roles.get(name, "") if roles else "automatic"
        columns.append(UploadColumn(name, key, survey.must_be_listed(name), cells))
    suspects = (
        raw.line for raw in raw_rows if raw.text and path.suffix == ".csv" and _holds_rows(json.loads(raw.text))
    )
    return FirstRows(
        columns,
        is_automatic=not roles,
        has_pairs=survey.has_pairs,
        may_lack_header=survey.may_lack_header,
        merged_row=next(suspects, None),
    )


def _holds_rows(row: dict[str, str]) -> bool:
    """Whether a cell has several lines that each look like a row. That is valid CSV, so it only deserves a warning."""
    for cell in row.values():
        lines = cell.splitlines()[1:-1]
        for separator in ",;":
            if len(lines) > 1 and len(row) > 1 and all(line.count(separator) == len(row) - 1 for line in lines):
                return True
    return False


def _format_cell(row: Mapping[str, JsonValue], name: str) -> str:
    from raylm.data.formats.nested_values import read_column
    from raylm.data.problems import RowProblem

    try:
        value = read_column(row, name)
    except (LookupError, RowProblem):
        return ""
    text = value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
    text = text.encode(errors="replace").decode()  # JSON can have half of a surrogate pair
    return shorten_text(text, _MAX_CELL_CHARS)

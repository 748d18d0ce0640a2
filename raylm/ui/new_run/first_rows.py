"""The first rows of an upload, and a suggestion for its columns and its objective."""

import json
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import get_args

from pydantic import JsonValue

from raylm.config.objective import PAIRS
from raylm.errors import DataError
from raylm.ui.fine_tuning.request import ColumnKey

_NUM_EXAMPLES = 100
_NUM_SHOWN_ROWS = 4
_MAX_CELL_CHARS = 300
_MAX_COLUMNS = 100


@dataclass(frozen=True, slots=True)
class UploadColumn:
    """A column of an upload.

    key: its suggested key in `columns`, or "".
    is_listed: whether `columns` must name it in a list, which allows missing values and converts numbers to text.
    cells: its values in the first rows, shortened.
    """

    name: str
    key: str
    is_listed: bool
    cells: list[str]


@dataclass(frozen=True, slots=True)
class FirstRows:
    """The beginning of an upload. is_recognized: whether raylm can read its rows without `columns`."""

    columns: list[UploadColumn]
    is_recognized: bool
    has_pairs: bool


def read_upload_start(path: Path) -> FirstRows:
    """Returns the columns of a file. It has none if no row can be read; the check of the job reports why.

    Raises DataError if it has too many.
    """
    from raylm.data.formats.columns import suggest_columns
    from raylm.data.schema import parse_if_json
    from raylm.data.sources.readers import read_rows

    values = (parse_if_json(raw.text) for raw in islice(read_rows(str(path)), _NUM_EXAMPLES))
    rows = [value for value in values if isinstance(value, dict)]
    names_in_file = list(dict.fromkeys(name for row in rows for name in row))
    if len(names_in_file) > _MAX_COLUMNS:  # the time of a suggestion grows with the square of their number
        problem = f"has {len(names_in_file):,} columns, but the page can show {_MAX_COLUMNS}."
        raise DataError(path.name, problem, "Remove those that are not needed, and upload it again.")
    row_kind = _detect_row_kind(path)
    suggestion = suggest_columns(rows) if rows and not row_kind else {}
    columns = []
    for name in names_in_file:
        keys = [key for key, names in suggestion.items() if name in ([names] if isinstance(names, str) else names)]
        key = next((key for key in [*keys, name] if key in get_args(ColumnKey) and not row_kind), "")
        cells = [_format_cell(row.get(name, "")) for row in rows[:_NUM_SHOWN_ROWS]]
        columns.append(UploadColumn(name, key, isinstance(suggestion.get(key), tuple), cells))
    has_pairs = row_kind == PAIRS or any(column.key == "rejected" for column in columns)
    return FirstRows(columns, is_recognized=row_kind is not None, has_pairs=has_pairs)


def _detect_row_kind(path: Path) -> str | None:
    """Returns the kind of the first valid row, or None if the file needs `columns`."""
    from raylm.data.formats.preference_pairs import classify_row
    from raylm.data.sources.resolve import SourceFile
    from raylm.data.sources.rows import read_first_rows

    with suppress(DataError):  # the detected format leaves content unused
        return next(
            (classify_row(first.row) for first in read_first_rows(SourceFile(str(path)), {}) if first.row), None
        )
    return None


def _format_cell(value: JsonValue) -> str:
    text = value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
    text = text.encode(errors="replace").decode()  # JSON can have half of a surrogate pair
    return text if len(text) <= _MAX_CELL_CHARS else f"{text[:_MAX_CELL_CHARS]}…"

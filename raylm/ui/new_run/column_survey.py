"""Works out the column roles that training would detect in an upload, so that the form can preselect them."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cached_property

from pydantic import JsonValue

from raylm.config.objective import PAIRS
from raylm.data.detection.advice import check_whole_examples, may_lack_header
from raylm.data.detection.columns import list_columns
from raylm.data.detection.resolve import SourceFile, decide_columns
from raylm.data.detection.rows import check_columns, read_first_rows
from raylm.data.files.readers import SHEET_SUFFIXES, read_rows
from raylm.data.formats.content import has_value, is_filled, is_messages
from raylm.data.formats.nested_values import has_column
from raylm.data.formats.parsed_row import ParsedRow
from raylm.data.formats.preference_pairs import classify_row
from raylm.data.formats.renaming import (
    COMPLETION_KEYS,
)
from raylm.data.schema import parse_if_json
from raylm.errors import ColumnsError, DataError


class ColumnSurvey:
    """What training would make of a file's columns without any settings. Only `names` is computed right away.

    Args:
        file: With its read options, but no columns.
        rows: The file's first rows.
    """

    def __init__(self, file: SourceFile, rows: Sequence[Mapping[str, JsonValue]]) -> None:
        self.names = list_columns(rows)
        self._unmapped = file
        self._rows = rows

    @property
    def has_format(self) -> bool:
        """Whether the rows can be used without `columns`."""
        return bool(self._parsed_rows)

    @property
    def has_pairs(self) -> bool:
        """Whether the rows are preference pairs, or their columns are named like them."""
        if self.has_format:
            return classify_row(self._parsed_rows[0]) == PAIRS
        return {"chosen", "rejected"}.issubset(self.names)

    @property
    def may_lack_header(self) -> bool:
        """Whether training would ask if the first row is data."""
        return not self.has_format and may_lack_header(self._unmapped, self._rows)

    def find_keys(self) -> dict[str, str]:
        """Returns each used column's key in the format. Empty if there's none, or if each row decides its own."""
        rows = self._rows
        aliases = self._file.aliases
        is_table = self._file.path.endswith(SHEET_SUFFIXES)
        has_one_mapping = aliases and all(row.keys() == rows[0].keys() for row in rows)
        if not (self.has_format and (is_table or has_one_mapping)):
            return {}
        unused = {name for row in self._parsed_rows for name in row.ignored_columns}
        used = {name for row in rows for name, value in row.items() if has_value(value)} - unused
        used |= {row.empty for row in self._parsed_rows if row.empty in self.names}  # so the preview says it's empty
        return {name: aliases.get(name, name) for name in used}

    def list_advised_paths(self) -> list[str]:
        """Returns the nested values that the preview's advice would name, such as `translation.en`."""
        try:
            check_columns([self._file], {})
        except DataError as error:
            advised = error.columns.values() if isinstance(error, ColumnsError) else ()
            names = [name for names in advised for name in ([names] if isinstance(names, str) else names)]
            return [name for name in dict.fromkeys(names) if name not in self.names]
        return []

    def must_be_listed(self, name: str) -> bool:
        """Returns whether `columns` must name a column in a list, which allows missing values and converts to text."""
        needs_conversion = not self.has_format and any(_needs_conversion(name, row.get(name)) for row in self._rows)
        return needs_conversion or any(not has_column(row, name) for row in self._rows)

    @cached_property
    def _file(self) -> SourceFile:
        file = decide_columns(self._unmapped)
        with suppress(DataError):  # the model isn't chosen yet, and only a vision model needs a single image column
            file = decide_columns(file, lambda: True)
        return file

    @cached_property
    def _parsed_rows(self) -> list[ParsedRow]:
        file = self._file  # an unreadable file is an error
        check_whole_examples(file)  # no choice of columns would help
        if self._has_late_values():  # the form would preselect "not used" for a column that nobody has seen
            return []
        with suppress(DataError):  # the columns match no format, or leave content unused
            check_columns([file], {})
            return [first.row for first in read_first_rows(file, {}) if first.row]
        return []

    def _has_late_values(self) -> bool:
        """Whether a column that looks empty is filled in further down."""
        checked = self._file.checked_columns
        blank = set(self.names) - checked if checked else set()
        rows = (parse_if_json(raw.text) for raw in read_rows(self._file.path, self._file.options)) if blank else ()
        return any(is_filled(name, row.get(name)) for row in rows if isinstance(row, dict) for name in blank)


def _needs_conversion(name: str, value: JsonValue) -> bool:
    """Returns whether a value, such as a number or a list of choices, must become text to be part of a prompt."""
    return not isinstance(value, str | None) and not is_messages(value) and name not in COMPLETION_KEYS

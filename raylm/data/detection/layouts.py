"""A file's layout is its format and the roles of its columns. Finds the layout of a model's run that fits a file, and
describes the layout that training would detect."""

import logging
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from pathlib import Path

from pydantic import JsonValue

from raylm.config.data import SourceConfig
from raylm.config.objective import PAIRS
from raylm.data.detection.columns import list_columns
from raylm.data.detection.resolve import NEUTRAL_KEYS, SourceFile, decide_columns, read_sample
from raylm.data.detection.rows import read_first_rows
from raylm.data.files.readers import LINES
from raylm.data.formats.content import has_value, is_messages
from raylm.data.formats.parse import FORMATS, ParsedRow
from raylm.data.formats.parse_prompts import OPTIONAL_KEYS
from raylm.data.formats.preference_pairs import classify_row
from raylm.data.formats.renaming import (
    COMPLETION_KEYS,
    IMAGE_KEYS,
    MESSAGE_COLUMNS,
    PROMPT_SOURCE_KEYS,
    fold_name,
    get_mapped_columns,
    respell_columns,
)
from raylm.data.schema import parse_if_json
from raylm.errors import DataError
from raylm.models.files.export_record import DatasetLayout, ExportRecord
from raylm.utils.formatting import format_labeled

logger = logging.getLogger(__name__)

_GENERATED_COLUMNS = {"row", "prompt_tokens"}
"""These mark the output of raylm generate, whose columns are already mapped."""


class ColumnSurvey:
    """What training would make of a file's columns without any settings. Only `names` is computed right away.

    Args:
        rows: The file's first rows.
    """

    def __init__(self, path: Path, rows: Sequence[Mapping[str, JsonValue]]) -> None:
        self.names = list_columns(rows)
        self._path = path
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

    def find_keys(self) -> dict[str, str]:
        """Returns each used column's key in the format. Empty if there's none, or if each row decides its own."""
        rows = self._rows
        aliases = self._file.aliases
        is_table = self._path.suffix in (".csv", ".tsv", ".xlsx")
        has_one_mapping = aliases and all(row.keys() == rows[0].keys() for row in rows)
        if not (self.has_format and (is_table or has_one_mapping)):
            return {}
        unused = {name for row in self._parsed_rows for name in row.ignored_columns}
        used = {name for row in rows for name, value in row.items() if has_value(value)} - unused
        return {name: aliases.get(name, name) for name in used}

    def must_be_listed(self, name: str) -> bool:
        """Returns whether `columns` must name a column in a list, which allows missing values and converts to text."""
        needs_conversion = not self.has_format and any(_needs_conversion(name, row.get(name)) for row in self._rows)
        return needs_conversion or any(name not in row for row in self._rows)

    @cached_property
    def _file(self) -> SourceFile:
        file = decide_columns(SourceFile(str(self._path)))
        with suppress(DataError):  # the model isn't chosen yet, and only a vision model needs a single image column
            file = decide_columns(file, lambda: True)
        return file

    @cached_property
    def _parsed_rows(self) -> list[ParsedRow]:
        file = self._file  # an unreadable file is an error
        with suppress(DataError):  # the detected format leaves content unused
            return [first.row for first in read_first_rows(file, {}) if first.row]
        return []


def has_own_layout(source: SourceConfig) -> bool:
    """Returns whether the user has chosen a dataset's format or any of its text columns."""
    return source.format != "auto" or not source.columns.keys() <= NEUTRAL_KEYS


def has_own_prompt(source: SourceConfig) -> bool:
    """Returns whether the user has chosen a dataset's format or its prompt column."""
    return source.format != "auto" or not source.columns.keys().isdisjoint(PROMPT_SOURCE_KEYS)


def apply_complete_layout(source: SourceConfig, file: SourceFile, record: ExportRecord) -> SourceConfig:
    """Gives a dataset a recorded layout, if its first `file` has all of that layout's columns."""
    names = _read_column_names(file)
    if names >= _GENERATED_COLUMNS:
        return source
    return _apply_best_layout(source, [layout for layout in record.layouts if _fits_fully(layout, names)], record)


def apply_closest_layout(
    source: SourceConfig, file: SourceFile, record: ExportRecord, *, as_prompts: bool
) -> SourceConfig:
    """Gives a dataset the most specific recorded layout that fits its first `file`, which may lack the answers.

    Args:
        as_prompts: The command only generates from the rows.
    """
    names = _read_column_names(file)
    if names >= _GENERATED_COLUMNS:
        return source
    trained = list(record.layouts)
    for dataset in record.layouts:
        is_plain_text = not as_prompts and "text" in dataset.guessed and dataset.guessed.keys() - names  # perplexity
        if dataset.guessed != file.aliases and not is_plain_text:
            roles = {key: name for name, key in dataset.guessed.items() if key != fold_name(name)}
            if as_prompts and record.has_rewards:  # rewards ask for the column by its own name
                roles.pop("response", None)
            trained.append(DatasetLayout(dataset.format, {**roles, **dataset.columns}))
    if as_prompts and not record.is_online:  # plain text has no prompt, and may include the answer
        trained = [dataset for dataset in trained if "text" not in dataset.columns and dataset.format != "text"]
    layouts = [layout for candidate in trained if (layout := _fit_layout(candidate, names))]
    return _apply_best_layout(source, layouts, record)


def _fits_fully(layout: DatasetLayout, names: set[str]) -> bool:
    if layout.format == LINES:
        return not names
    return _fit_layout(layout, names) is layout and get_mapped_columns(respell_columns(layout.columns, names)) <= names


def _read_column_names(file: SourceFile) -> set[str]:
    rows = [parse_if_json(raw.text) for raw in read_sample(file)]
    return {name for row in rows if isinstance(row, dict) for name in row}


def _apply_best_layout(source: SourceConfig, layouts: list[DatasetLayout], record: ExportRecord) -> SourceConfig:
    best = max(layouts, key=lambda layout: len(layout.columns), default=DatasetLayout())
    ignores_images = all(() in map(dataset.columns.get, IMAGE_KEYS) for dataset in record.layouts)
    inherited = {key: name for key, name in best.columns.items() if name or ignores_images}
    if columns := inherited | source.columns:
        mapping = (
            f"{key}: {name if isinstance(name, str) else ','.join(name) or 'none'}" for key, name in columns.items()
        )
        logger.info("%s", format_labeled([("columns", ", ".join(mapping))]))
    return source.replace({"columns": columns, "format": best.format})


def _fit_layout(trained: DatasetLayout, names: Collection[str]) -> DatasetLayout | None:
    """Returns a training dataset's layout for a file with these columns, or None. The file may lack the answers."""
    keys = FORMATS[trained.format].keys if trained.format in FORMATS else ()
    needed = respell_columns({**{key: key for key in keys}, **trained.columns}, names)
    missing = {key for key in needed if needed[key] and get_mapped_columns({key: needed[key]}).isdisjoint(names)}
    if not missing:
        return trained
    columns = {key: name for key, name in trained.columns.items() if key not in missing}
    own_prompts = {*columns, *MESSAGE_COLUMNS}.intersection(names) - get_mapped_columns(needed)
    if own_prompts or missing.intersection(PROMPT_SOURCE_KEYS):
        return None
    return DatasetLayout(trained.format if trained.format in OPTIONAL_KEYS else "auto", columns)


def _needs_conversion(name: str, value: JsonValue) -> bool:
    """Returns whether a value, such as a number or a list of choices, must become text to be part of a prompt."""
    return not isinstance(value, str | None) and not is_messages(value) and name not in COMPLETION_KEYS

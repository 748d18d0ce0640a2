"""A file's layout is its format and the roles of its columns. Finds the layout of a model's run that fits a file."""

import logging
from collections.abc import Collection

from raylm.config.data import SourceConfig
from raylm.data.detection.columns import list_columns
from raylm.data.detection.resolve import NEUTRAL_KEYS, SourceFile, load_objects, read_sample
from raylm.data.files.readers import LINES
from raylm.data.formats.nested_values import has_column
from raylm.data.formats.parse import FORMATS
from raylm.data.formats.parse_prompts import OPTIONAL_KEYS
from raylm.data.formats.renaming import (
    IMAGE_KEYS,
    MESSAGE_COLUMNS,
    PROMPT_SOURCE_KEYS,
    fold_name,
    get_ignored_columns,
    get_mapped_columns,
    get_mapped_names,
    respell_columns,
)
from raylm.models.files.export_record import DatasetLayout, ExportRecord
from raylm.utils.formatting import format_labeled

logger = logging.getLogger(__name__)

_GENERATED_COLUMNS = {"row", "prompt_tokens"}
"""These mark the output of raylm generate, whose columns are already mapped."""


def has_own_layout(source: SourceConfig) -> bool:
    """Returns whether the user has chosen a dataset's format or any of its text columns."""
    return source.format != "auto" or not source.columns.keys() <= NEUTRAL_KEYS


def has_own_prompt(source: SourceConfig) -> bool:
    """Returns whether the user has chosen a dataset's format or its prompt column."""
    return source.format != "auto" or not source.columns.keys().isdisjoint(PROMPT_SOURCE_KEYS)


def apply_complete_layout(source: SourceConfig, file: SourceFile, record: ExportRecord) -> SourceConfig:
    """Gives a dataset a recorded layout, if its first `file` has all of that layout's columns."""
    names = _read_column_names(file, record)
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
    names = _read_column_names(file, record)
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
    return _fit_layout(layout, names) is layout and get_mapped_names(respell_columns(layout.columns, names)) <= names


def _read_column_names(file: SourceFile, record: ExportRecord) -> set[str]:
    """Returns a file's columns, and the recorded paths that lead to a value in them."""
    rows = load_objects(read_sample(file))
    names = set(list_columns(rows))
    recorded = {name for layout in record.layouts for name in get_mapped_names(respell_columns(layout.columns, names))}
    return names | {name for name in recorded - names if any(has_column(row, name) for row in rows)}


def _apply_best_layout(source: SourceConfig, layouts: list[DatasetLayout], record: ExportRecord) -> SourceConfig:
    best = max(layouts, key=lambda layout: len(layout.columns), default=DatasetLayout())
    ignores_images = all(() in map(dataset.columns.get, IMAGE_KEYS) for dataset in record.layouts)
    inherited = {key: name for key, name in best.columns.items() if name or ignores_images or key not in IMAGE_KEYS}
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
    missing = {key for key in needed if needed[key] and get_mapped_names({key: needed[key]}).isdisjoint(names)}
    if not missing:
        return trained
    columns = {key: name for key, name in trained.columns.items() if key not in missing}
    known = get_mapped_columns(needed) | get_ignored_columns(needed)
    own_prompts = {*columns, *MESSAGE_COLUMNS}.intersection(names) - known
    if own_prompts or missing.intersection(PROMPT_SOURCE_KEYS):
        return None
    return DatasetLayout(trained.format if trained.format in OPTIONAL_KEYS else "auto", columns)

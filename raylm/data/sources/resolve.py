"""Resolves the configured datasets into files and their read settings."""

import logging
from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field, replace
from difflib import get_close_matches
from itertools import islice, pairwise
from typing import Any

from raylm.config.data import SourceConfig
from raylm.data.formats.parse import check_format
from raylm.data.formats.renaming import IMAGE_KEYS, Columns, get_mapped_columns
from raylm.data.schema import parse_if_json
from raylm.data.sources.copies import reject_incomplete_copy
from raylm.data.sources.files import check_readable, fingerprint_file, get_suffix
from raylm.data.sources.readers import TEXT_SUFFIXES, ReadOptions, read_rows
from raylm.data.sources.selection import select_files
from raylm.errors import DataError, suggest_name
from raylm.storage.filesystem import format_path, get_scheme
from raylm.storage.hub_files import HUB_SCHEME
from raylm.utils.formatting import format_count, format_labeled

logger = logging.getLogger(__name__)

NEUTRAL_KEYS = frozenset((*IMAGE_KEYS, "id"))
"""Keys of `columns` that say nothing about the format of the texts."""
NUM_FIRST_ROWS = 200
"""Number of rows per file whose columns are checked up front."""
_MAX_SEARCHED_ROWS = 20_000
"""Number of rows of a dataset in which a column of `columns` is searched."""


@dataclass(frozen=True, slots=True)
class SourceFile:
    """One file in a dataset.

    Attributes:
        source: Index of the dataset in the configuration.
        format: The dataset's `format` setting.
        columns: Its `columns` setting.
        weight: Its `weight` setting.
        dataset: All its settings, for advice; None for rows that are not read from a file.
    """

    path: str
    source: int = 0
    format: str = "auto"
    columns: Columns = field(default_factory=dict)
    weight: float = 1.0
    options: ReadOptions = field(default_factory=ReadOptions)
    dataset: SourceConfig | None = field(default=None, compare=False)

    def is_guessed(self, declared_format: str) -> bool:
        """Returns whether the format of the rows is a guess: neither the user nor the file itself names it."""
        return self.format == "auto" and not declared_format and self.columns.keys() <= NEUTRAL_KEYS

    def get_row_settings(self) -> dict[str, Any]:
        """Returns the values that determine the rows of the file, for fingerprints."""
        settings = asdict(replace(self, weight=1.0))
        del settings["dataset"]
        return settings


def list_files(
    sources: Sequence[SourceConfig],
    setting: str = "data.train and data.eval",
    *,
    for_training: bool = True,
    by_line: bool = False,
) -> list[SourceFile]:
    """Returns the files of all datasets, in order.

    Args:
        setting: Name of the setting, for messages.
        for_training: False accepts a folder that holds only a test or validation split without an explicit `split`.
        by_line: Whether text files have one row per line, as prompts do, instead of being documents.

    Raises:
        DataError: For files that are missing, unreadable or listed twice, for a setting that would have no effect, and
            for a column in a list of `columns` that no row has.
    """
    files: list[SourceFile] = []
    for number, source in enumerate(sources):
        reject_incomplete_copy(source.path)
        check_format(source.format, format_path(source.path))
        parts = select_files(source, setting, for_training=for_training, by_line=by_line).parts
        for position, (path, options) in enumerate(parts):
            if position == 0 or get_scheme(path) != HUB_SCHEME:  # the Hub grants access to a whole repository
                check_readable(path)
            files.append(SourceFile(path, number, source.format, source.columns, source.weight, options, source))
    _check_no_overlap(files)
    for number, source in enumerate(sources):
        _check_listed_columns(source, [file for file in files if file.source == number])
    return files


def log_documents(files: Sequence[SourceFile]) -> None:
    """Logs the header line that says how text files are read, if any of them are documents."""
    if count := sum(get_suffix(file.path) in TEXT_SUFFIXES for file in files if file.options.num_blocks):
        text = f"{format_count(count, 'document')}, read in blocks. For one example per line, use"
        logger.info("%s", format_labeled([("text", text), ("", "'data={path: FILE, format: lines}'")]))


def select_first_local_files(files: Sequence[SourceFile]) -> list[SourceFile]:
    """Returns the first local file of each dataset."""
    first_files: dict[int, SourceFile] = {}
    for file in files:
        if not get_scheme(file.path):
            first_files.setdefault(file.source, file)
    return list(first_files.values())


def name_files(files: Sequence[SourceFile]) -> list[str]:
    """Returns a unique name for each file: its path without secrets, plus a number if the path repeats, as with two
    slices of a split."""
    counts = Counter[str]()
    names = []
    for path in (format_path(file.path) for file in files):
        counts[path] += 1
        names.append(path if counts[path] == 1 else f"{path}#{counts[path]}")
    return names


def fingerprint_rows(file: SourceFile) -> str:
    """Returns a string that changes when the rows of a file change; empty if changes cannot be detected."""
    return fingerprint_file(file.path)


def _check_no_overlap(files: Sequence[SourceFile]) -> None:
    for first, second in pairwise(
        sorted(files, key=lambda file: (file.path, file.options.sheet or "", file.options.start))
    ):
        stop = first.options.stop
        is_same = first.path == second.path and first.options.sheet == second.options.sheet
        if is_same and (stop is None or second.options.start < stop):
            remedy = "List each file once, or use slices that don't overlap. To repeat rows, set a weight above 1."
            raise DataError(format_path(first.path), "is listed twice.", remedy)


def _check_listed_columns(source: SourceConfig, files: Sequence[SourceFile]) -> None:
    """Raises DataError for a wrong name in a list of `columns`. A single row does not show it, because it may lack
    these columns. If the dataset is too large to search, and no column has a similar name, it only warns."""
    listed = [name for names in source.columns.values() if not isinstance(names, str) for name in names]
    if not listed:
        return
    present: set[str] = set()
    raw_rows = (raw for file in files for raw in read_rows(file.path, file.options))
    for raw in islice(raw_rows, _MAX_SEARCHED_ROWS):
        row = parse_if_json(raw.text)
        if isinstance(row, dict):
            present.update(row)
        if present.issuperset(listed):
            return
    if not present:  # the problems of the rows are reported later
        return
    name = next(name for name in listed if name not in present)
    if next(raw_rows, None) is None or get_close_matches(name, present - get_mapped_columns(source.columns)):
        problem = f"no row has the column {name!r}, which is set in columns."
        raise DataError(format_path(source.path), problem, suggest_name(name, sorted(present)))
    logger.warning("%s: the first %d rows have no column %r", format_path(source.path), _MAX_SEARCHED_ROWS, name)

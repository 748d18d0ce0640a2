"""Lists the files of the configured datasets, and how each is read."""

import json
import logging
import os
import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field, replace
from difflib import get_close_matches
from itertools import islice
from pathlib import Path
from typing import Any

from raylm.config.data import SourceConfig
from raylm.data.formats.parse import check_format
from raylm.data.formats.renaming import IMAGE_KEYS, Columns, get_mapped_columns
from raylm.data.schema import parse_if_json
from raylm.data.sources.files import HUB_SCHEME, check_readable, expand_path, fingerprint_file
from raylm.data.sources.readers import READERS, ReadOptions, read_rows
from raylm.errors import DataError, suggest_name
from raylm.utils.filesystem import format_path, get_scheme
from raylm.utils.urls import HUB_TIMEOUT_S

logger = logging.getLogger(__name__)

NEUTRAL_KEYS = frozenset((*IMAGE_KEYS, "id"))
"""Keys of `columns` that say nothing about the format of the texts."""
NUM_FIRST_ROWS = 200
"""Number of rows of a file whose columns are checked before all rows are read."""
_MAX_SEARCHED_ROWS = 20_000
"""Number of rows of a dataset in which a column of `columns` is searched."""
_COMMIT = re.compile(r"[0-9a-f]{40}")


@dataclass(frozen=True, slots=True)
class SourceFile:
    """A file of a dataset.

    source: index of the dataset in the configuration.
    format, columns, weight: settings of the dataset.
    dataset: all its settings, for advice; None for rows that are not read from a file.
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


def list_files(sources: Sequence[SourceConfig], setting: str = "data.train and data.eval") -> list[SourceFile]:
    """Returns the files of all datasets, in order. setting: name of the setting, for messages.

    Raises DataError for files that are missing, unreadable or listed twice, and for a column in a list of `columns`
    that no row has.
    """
    files: list[SourceFile] = []
    for number, source in enumerate(sources):
        check_format(source.format, format_path(source.path))
        options = ReadOptions(source.config, source.split, source.revision, source.streaming)
        for path in _list_paths(source.path, setting):
            file = SourceFile(path, number, source.format, source.columns, source.weight, options, source)
            files.append(file)
    seen: set[tuple[str, ReadOptions | None]] = set()
    for file in files:
        hub_options = file.options if get_scheme(file.path) == HUB_SCHEME else None  # two splits are different files
        key = (file.path, hub_options)
        if key in seen:
            raise DataError(
                format_path(file.path),
                "is listed twice.",
                "List each file once. To repeat its rows, set a weight above 1.",
            )
        seen.add(key)
        check_readable(file.path)
    for number, source in enumerate(sources):
        _check_listed_columns(source, [file for file in files if file.source == number])
    return files


def select_first_local_files(files: Sequence[SourceFile]) -> list[SourceFile]:
    """Returns the first local file of each dataset."""
    first_files: dict[int, SourceFile] = {}
    for file in files:
        if not get_scheme(file.path):
            first_files.setdefault(file.source, file)
    return list(first_files.values())


def name_files(files: Sequence[SourceFile]) -> list[str]:
    """Returns a different name for each file: its path without secrets, and a number if the path occurs again, as for
    two splits of a hub dataset."""
    counts = Counter[str]()
    names = []
    for path in (format_path(file.path) for file in files):
        counts[path] += 1
        names.append(path if counts[path] == 1 else f"{path}#{counts[path]}")
    return names


def fingerprint_rows(file: SourceFile) -> str:
    """Returns a string that changes when the rows of a file change; empty if changes cannot be detected."""
    if get_scheme(file.path) == HUB_SCHEME:
        return _find_hub_commit(file)
    return fingerprint_file(file.path)


def _find_hub_commit(file: SourceFile) -> str:
    """Returns the commit of a hub dataset, because branches and tags move. Empty if the hub does not respond."""
    from huggingface_hub import HfApi

    repository = file.path.removeprefix(f"{HUB_SCHEME}://")
    revision = file.options.revision
    if os.path.isdir(repository):
        return ""
    if revision and _COMMIT.fullmatch(revision):
        return revision
    try:
        return HfApi().dataset_info(repository, revision=revision, timeout=HUB_TIMEOUT_S).sha or ""
    except Exception as error:  # the errors of the hub and of its HTTP client have no common class
        logger.debug("%s: the commit is unknown: %s", file.path, error)
        return ""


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


def _list_paths(path: str, setting: str) -> list[str]:
    if get_scheme(path) == HUB_SCHEME:
        return [path]
    saved = Path(path).expanduser()
    if (saved / "state.json").is_file():  # written by datasets.save_to_disk
        return _list_saved_dataset(saved)
    paths = expand_path(path, tuple(READERS), setting)
    if (saved / "dataset_dict.json").is_file():
        raise DataError(path, "contains several splits.", "Set the path to the folder of one of them.")
    return paths


def _list_saved_dataset(folder: Path) -> list[str]:
    try:
        names = [entry["filename"] for entry in json.loads((folder / "state.json").read_text())["_data_files"]]
    except (OSError, ValueError, KeyError, TypeError):
        raise DataError(str(folder), "has a state.json that datasets.save_to_disk did not write.") from None
    return [str((folder / name).resolve()) for name in names]

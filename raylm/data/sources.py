"""Lists the files of the configured datasets, and how each is read."""

import hashlib
from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

from raylm.config.data import SourceSection
from raylm.data.files import HUB_SCHEME, check_readable, expand, fingerprint
from raylm.data.formats import check_format
from raylm.data.readers import READERS, ReadOptions, read_rows
from raylm.data.recorded import is_recorded
from raylm.data.remote import scheme_of, shown
from raylm.data.renaming import IMAGE_KEYS, Columns
from raylm.errors import DataError

NEUTRAL_KEYS = frozenset((*IMAGE_KEYS, "id"))
"""Keys of `columns` that say nothing about the format of the texts."""


@dataclass(frozen=True, slots=True)
class SourceFile:
    """A file of a dataset. source: index of the dataset in the configuration. dataset: its settings, for advice; None
    for rows that are not read from a file."""

    path: str
    source: int = 0
    format: str = "auto"
    columns: Columns = field(default_factory=dict)
    weight: float = 1.0
    template: str | None = None
    options: ReadOptions = field(default_factory=ReadOptions)
    dataset: SourceSection | None = field(default=None, compare=False)

    def is_guessed(self, declared_format: str) -> bool:
        """Returns whether the format of the rows is a guess: neither the user nor the file itself names it."""
        return self.format == "auto" and not declared_format and self.columns.keys() <= NEUTRAL_KEYS

    def row_settings(self) -> dict[str, Any]:
        """Returns the values that determine the rows of the file, for digests."""
        settings = asdict(replace(self, weight=1.0))
        del settings["dataset"]
        return settings


def list_files(sources: Sequence[SourceSection], setting: str = "data.train and data.eval") -> list[SourceFile]:
    """Returns the files of all datasets, in order. setting: name of the setting, for messages.

    Raises DataError for files that are missing, unreadable or listed twice.
    """
    files: list[SourceFile] = []
    for number, source in enumerate(sources):
        check_format(source.format, shown(source.path))
        recorded = source if is_recorded(source) else None
        options = ReadOptions(source.config, source.split, source.revision, source.streaming, recorded)
        form = "auto" if recorded else source.format  # each recorded row has its format
        for path in [str(Path(source.path).expanduser().resolve())] if recorded else _paths(source.path, setting):
            file = SourceFile(path, number, form, source.columns, source.weight, source.template, options, source)
            files.append(file)
    seen: set[tuple[str, Any]] = set()
    for file in files:
        key = (file.path, file.options if scheme_of(file.path) == HUB_SCHEME else None)
        if key in seen:
            raise DataError(
                shown(file.path), "is listed twice.", "List each file once. To repeat its rows, set a weight above 1."
            )
        seen.add(key)
        if not file.options.recorded:
            check_readable(file.path)
    return files


def name_files(files: Sequence[SourceFile]) -> list[str]:
    """Returns a different name for each file: its path without secrets, and a number if the path occurs again, as for
    two splits of a hub dataset."""
    counts = Counter[str]()
    names = []
    for path in (shown(file.path) for file in files):
        counts[path] += 1
        names.append(path if counts[path] == 1 else f"{path}#{counts[path]}")
    return names


def version_of_rows(file: SourceFile) -> str:
    """Returns a string that changes when the rows of a file change; empty if changes cannot be detected."""
    if scheme_of(file.path) == HUB_SCHEME:
        return file.options.revision or ""
    if file.options.recorded:  # the server may still write to the folder
        return hashlib.sha256(
            "".join(row.text or "" for row in read_rows(file.path, file.options)).encode()
        ).hexdigest()
    return fingerprint(file.path)


def _paths(path: str, setting: str) -> list[str]:
    if scheme_of(path) == HUB_SCHEME:
        return [path]
    saved = Path(path).expanduser()
    if (saved / "state.json").is_file():  # written by datasets.save_to_disk
        return _saved_dataset(saved)
    paths = expand(path, tuple(READERS), setting)
    if (saved / "dataset_dict.json").is_file():
        raise DataError(path, "contains several splits.", "Set the path to the folder of one of them.")
    return paths


def _saved_dataset(folder: Path) -> list[str]:
    import json

    try:
        names = [entry["filename"] for entry in json.loads((folder / "state.json").read_text())["_data_files"]]
    except (OSError, ValueError, KeyError, TypeError):
        raise DataError(str(folder), "has a state.json that datasets.save_to_disk did not write.") from None
    return [str((folder / name).resolve()) for name in names]

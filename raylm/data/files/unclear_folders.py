"""Refuses a folder if raylm would have to guess which of its files are meant. Each choice is another `path`."""

import json
import posixpath
import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import combinations, islice

from raylm.data.files.listing import Listing
from raylm.data.files.readers import TEXT_SUFFIXES, WORKBOOK_SUFFIXES, ReadOptions, read_rows
from raylm.data.files.splits import FolderLayout, find_clear_splits, guess_split
from raylm.errors import DataError, join_names
from raylm.storage.filesystem import get_suffix


def check_skipped_files(folder: Listing, layout: FolderLayout) -> None:
    """Raises DataError if files are left out because another one has a name like `staff-training.csv`."""
    train = layout.splits.get("train", [])
    if not train or any(re.search(r"(^|/)train([-_ ]*\d[^/]*)?[./]", name, re.IGNORECASE) for name in train):
        return
    clear = find_clear_splits(layout.names)
    stems = {_remove_suffixes(name) for files in layout.splits.values() for name in files}
    others = [name for name in layout.others if _remove_suffixes(name) not in stems]
    held_out = [name for split, files in layout.splits.items() if split != "train" for name in files]
    may_be_topic = any("training" in name.lower() for name in train)  # unlike `train`
    if held_out and (not may_be_topic or (clear.keys() & train and clear.keys() & held_out)):
        return
    if others or not clear.keys() >= set(held_out):
        skipped = join_names(name for name in layout.names if name not in train)
        problem = f"{join_names(train)} is named like a train split, which would leave out {skipped}."
        remedy = f"To read all files, use the path {_match_all(folder, layout.names)}. To read only that split, use"
        raise DataError(folder.where, problem, f"{remedy} {_name_train_split(folder)}.")


def check_test_files(folder: Listing, names: Sequence[str]) -> None:
    """Raises DataError if some of the tables to train on are named like test or validation files."""
    tables = [name for name in names if get_suffix(name) not in TEXT_SUFFIXES]  # documents are named after topics
    spaced = {name: re.sub("(?<=[a-z])(?=[A-Z])", "_", name) for name in names}  # `TestData` beside `TrainData`
    clear = find_clear_splits(list(spaced.values()))
    strays = [name for name in tables if clear.get(spaced[name], guess_split(name)) != "train"]
    if 0 < len(strays) < len(names):
        kept = [name for name in names if name not in strays]
        problem = f"would be trained together with {join_names(strays)}, which is named like a held-out split."
        remedy = f"To leave that out, use the path {_format_paths(folder, kept)}. To train on it too, use"
        raise DataError(folder.where, problem, f"{remedy} {_name_train_split(folder)}.")


def check_copies(folder: Listing, names: Sequence[str], options: Mapping[str, ReadOptions]) -> None:
    """Raises DataError if two tables seem to be the same one in different file types."""
    by_stem = defaultdict[str, list[str]](list)
    for name in names:
        if get_suffix(name) not in TEXT_SUFFIXES:
            by_stem[_remove_suffixes(name)].append(name)
    for first, second in (pair for group in by_stem.values() for pair in combinations(group, 2)):
        is_export = get_suffix(first) in WORKBOOK_SUFFIXES or get_suffix(second) in WORKBOOK_SUFFIXES
        if is_export or _start_alike(folder, (first, second), options):
            paths = " or ".join(_format_paths(folder, _prefer_type(names, kept)) for kept in (first, second))
            problem = f"{first} and {second} seem to be the same table, so its rows would be read twice."
            remedy = f"To read one, use the path {paths}. To read both, use {_name_train_split(folder)}."
            raise DataError(folder.where, problem, remedy)


def _start_alike(folder: Listing, names: Sequence[str], options: Mapping[str, ReadOptions]) -> bool:
    texts = {_find_longest_text(folder.locate(name), options[name]) for name in names}
    return len(texts) == 1 and "" not in texts


def _find_longest_text(path: str, options: ReadOptions) -> str:
    """Returns the longest text in a file's first row, however it's nested."""
    texts = [""]

    def collect(part: dict[str, object]) -> None:
        texts.extend(value for value in part.values() if isinstance(value, str))

    for row in islice(read_rows(path, options), 1):
        with suppress(ValueError, RecursionError):
            json.loads(row.text or "", object_hook=collect)
    return max(texts, key=len)


def _prefer_type(names: Sequence[str], example: str) -> list[str]:
    """Returns the names without those that also exist with the example's file type."""
    suffixes = example[len(_remove_suffixes(example)) :]
    return [name for name in names if name.endswith(suffixes) or _remove_suffixes(name) + suffixes not in names]


def _remove_suffixes(name: str) -> str:
    return name[: name.lower().rindex(get_suffix(name))]


def _match_all(folder: Listing, names: Sequence[str]) -> str:
    return _format_list([posixpath.join(folder.where, f"**/*{suffix}") for suffix in _list_suffixes(names)])


def _list_suffixes(names: Sequence[str]) -> list[str]:
    return sorted({name[len(_remove_suffixes(name)) :] for name in names})


def _format_paths(folder: Listing, names: Sequence[str]) -> str:
    """Returns a value for a dataset setting that selects exactly these files."""
    suffixes = tuple(_list_suffixes(names))
    if len(names) > 1 and {name for name in folder.paths if name.endswith(suffixes)} == set(names):
        return _match_all(folder, names)
    return _format_list([posixpath.join(folder.where, name) for name in names])


def _format_list(paths: Sequence[str]) -> str:
    return f"`{paths[0]}`" if len(paths) == 1 else f"`[{', '.join(paths)}]`"


def _name_train_split(folder: Listing) -> str:
    return f"`{{path: {folder.where}, split: train}}`"

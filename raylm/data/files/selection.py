"""Turns a dataset's `path`, `config`, `split` and `revision` into row ranges of files.

Each of these settings either takes effect or is refused. After this step, nothing knows about splits.
"""

import logging
import posixpath
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache

from raylm.config.data import SHEET_CHOICES, EvalSourceConfig, SourceConfig
from raylm.data.files.listing import Listing, is_image
from raylm.data.files.readers import (
    LINES,
    READERS,
    SHEET_SUFFIXES,
    TEXT_SUFFIXES,
    WORKBOOK_SUFFIXES,
    ReadOptions,
    count_rows,
    find_readable_files,
)
from raylm.data.files.splits import SAVED_STATE, FolderLayout, guess_split, read_layout
from raylm.data.files.unclear_folders import check_copies, check_skipped_files, check_test_files
from raylm.errors import DataError, first_line, join_names
from raylm.storage.filesystem import get_suffix
from raylm.storage.hub_files import download_small_parquet, prepare_dataset
from raylm.storage.locations import parse_location
from raylm.utils.display import warn_once

logger = logging.getLogger(__name__)

FilePart = tuple[str, ReadOptions]
"""A file's path, and which of its rows to read."""
_TRAIN = "train"
_HUB_CHOICES = {"separator": "guess", "hidden_rows": "keep", "null_cells": "empty", "python_literals": "text"}
"""A Hub dataset's rows are the ones that `datasets` and the Hub's viewer show."""


@dataclass(frozen=True, slots=True)
class Selection:
    """The rows to read from a dataset. `split` is the requested or default split, or None if everything is read."""

    parts: list[FilePart]
    split: str | None = None
    images: Sequence[str] = ()
    """The names of the folder's image files."""
    captions: Mapping[str, str] = field(default_factory=dict)
    """The name of the image next to each caption file, by the caption's path."""


def select_files(source: SourceConfig, setting: str, *, for_training: bool = True, by_line: bool = False) -> Selection:
    """Returns the parts of files that make up a dataset. Arguments and errors: see `list_files`."""
    listing = find_readable_files(source.path, setting, revision=source.revision)
    if source.revision and not listing.is_on_hub:
        raise DataError(listing.where, "is not a Hub dataset, so it has no revisions.", "Remove `revision`.")
    if not listing.is_folder or SAVED_STATE in listing.paths:
        for name in source.model_dump(include={"config", "split"}, exclude_none=True):
            remedy = f"Remove `{name}`, or use the dataset's top folder. To limit training rows, set max_rows."
            raise DataError(listing.where, f"has no {name}s.", remedy)
    layout = read_layout(listing, source.config) if listing.is_folder else FolderLayout({}, list(listing.paths))
    images = list(filter(is_image, listing.unread))
    if unread := sorted({*listing.unread, *layout.unread}.difference(images)):
        remedy = f"To choose files, use a pattern such as {posixpath.join(listing.where, '**/*.md')}."
        warn_once(logger, f"{listing.where}: these files aren't read as data: {join_names(unread)}. {remedy}")
    options = _choose_options(source, listing, by_line=by_line or source.format == LINES)
    if layout.is_inferred and not (source.split or listing.is_on_hub):
        _refuse_guesses(source, listing, layout, options, for_training=for_training)
    if not layout.splits and not source.split:
        selection = Selection([(listing.locate(name), options[name]) for name in layout.others])
        if listing.is_folder and SAVED_STATE not in listing.paths:
            _warn_of_mixed_splits(listing, _TRAIN, layout.others)
    else:
        split = source.split or _choose_split(source, listing, layout, for_training=for_training)
        splits = layout.splits or {_TRAIN: list(layout.others)}
        terms = list(splits) if split == "all" and split not in splits else split.split("+")
        parts = [part for term in terms for part in _select_term(term.strip(), listing, splits, options)]
        selection = Selection(parts, split)
    if not selection.parts:
        problem = f"split={selection.split} has no rows." if selection.split else "has no data files."
        raise DataError(listing.where, problem, f"Check {setting}.")
    if layout.splits and layout.others:
        selected = {path for path, _ in selection.parts}
        skipped = join_names([name for name in layout.names if listing.locate(name) not in selected])
        warn_once(
            logger, f"{listing.where}: split={selection.split} skips {skipped}. {_suggest_patterns(listing, layout)}"
        )
    _warn_of_exports([path for path, _ in selection.parts])
    prepare_dataset([path for path, _ in selection.parts])
    return replace(selection, images=images, captions=_pair_captions(listing, images))


def _refuse_guesses(
    source: SourceConfig, folder: Listing, layout: FolderLayout, options: dict[str, ReadOptions], *, for_training: bool
) -> None:
    is_evaluation = isinstance(source, EvalSourceConfig)
    if not is_evaluation:  # which has to name its split anyway
        check_skipped_files(folder, layout)
    if for_training and not is_evaluation:
        check_test_files(folder, layout.splits.get(_TRAIN, []) if layout.splits else layout.others)
    if not layout.splits:
        check_copies(folder, layout.others, options)


def _pair_captions(folder: Listing, images: Sequence[str]) -> dict[str, str]:
    """Pairs `0.txt` with `0.png`, if most text files have an image. The others are then reported as missing theirs."""
    suffixes = dict(map(posixpath.splitext, images))
    stems = {path: name.removesuffix(".txt") for name, path in folder.paths.items() if name.endswith(".txt")}
    found = [suffixes[stem] for stem in stems.values() if stem in suffixes]
    if 2 * len(found) < len(stems):
        return {}
    return {path: posixpath.basename(stem) + suffixes.get(stem, found[0]) for path, stem in stems.items()}


def _choose_options(source: SourceConfig, listing: Listing, *, by_line: bool) -> dict[str, ReadOptions]:
    """Returns how to read each file, by name."""
    texts = [name for name, path in listing.paths.items() if get_suffix(path) in TEXT_SUFFIXES]
    workbooks = [name for name, path in listing.paths.items() if get_suffix(path) in WORKBOOK_SUFFIXES]
    if source.sheet and not workbooks:
        raise DataError(listing.where, "is not an Excel workbook, so it has no sheets.", "Remove `sheet`.")
    options = dict.fromkeys(listing.paths, ReadOptions(encoding=source.encoding))
    options |= dict.fromkeys(texts, ReadOptions(by_line=by_line, encoding=source.encoding))
    options |= dict.fromkeys(workbooks, ReadOptions(sheet=source.sheet))
    choices = source.model_dump(include=set(SHEET_CHOICES), exclude_none=True)
    if listing.is_on_hub:
        choices = _HUB_CHOICES | choices
    sheets = [name for name, path in listing.paths.items() if get_suffix(path) in SHEET_SUFFIXES]
    return options | {name: replace(options[name], **choices) for name in sheets}


def _suggest_patterns(folder: Listing, layout: FolderLayout) -> str:
    """Returns advice for a folder whose names may look like splits by accident, as `safety-training.txt` does."""
    suffixes = sorted({posixpath.splitext(name)[1] for name in layout.names})
    patterns = " and ".join(posixpath.join(folder.where, f"**/*{suffix}") for suffix in suffixes)
    return f"If the file names aren't meant as splits, read all files with {patterns}."


def _warn_of_exports(paths: Sequence[str]) -> None:
    stems = {posixpath.splitext(path)[0] for path in paths if get_suffix(path) in WORKBOOK_SUFFIXES}
    others = (path for path in paths if get_suffix(path) not in WORKBOOK_SUFFIXES)
    if exports := [path for path in others if posixpath.splitext(path)[0] in stems]:
        problem = "a workbook with the same name is read too, so rows may be duplicated."
        warn_once(logger, f"{join_names(exports)}: {problem} To read only one, set the path to a file or a pattern.")


def _warn_of_mixed_splits(folder: Listing, split: str, names: Sequence[str]) -> None:
    """Warns where the rules of `datasets` are surprising: `Test.csv` and `training_data/test.csv` are in `train`."""
    strays = [name for name in names if guess_split(f"{split}/{name}") != guess_split(split)]
    if 0 < len(strays) < len(names):
        problem = f"the {split} split includes files named like another split: {join_names(strays)}."
        warn_once(logger, f"{folder.where}: {problem} To leave them out, set the path to a file or a pattern.")


def _choose_split(source: SourceConfig, folder: Listing, layout: FolderLayout, *, for_training: bool) -> str:
    """Returns the default split. Never picks training rows for an evaluation, or test rows for training."""
    is_evaluation = isinstance(source, EvalSourceConfig)
    if _TRAIN in layout.splits and not is_evaluation:
        return _TRAIN
    last = list(layout.splits)[-1]
    is_test_folder = list(layout.splits) in (["test"], ["validation"]) and not layout.others
    if is_test_folder and (is_evaluation or not for_training):
        return last
    problem = "evaluation needs an explicit `split`" if is_evaluation else "has no train split"
    example = last if is_evaluation else next((name for name in layout.splits if _TRAIN in name), last)
    remedy = f"Choose one, as in {{path: {folder.where}, split: {example}}}, or set the path to a file or a pattern."
    if layout.others:
        remedy = f"{_suggest_patterns(folder, layout)} Otherwise, set `split`."
    raise DataError(folder.where, f"{problem}. Its splits: {join_names(layout.splits)}.", remedy)


def _select_term(
    term: str, folder: Listing, splits: dict[str, list[str]], options: dict[str, ReadOptions]
) -> list[FilePart]:
    """Returns the rows of one term of a split expression, such as `test` or `train[:10%]`."""
    name, _, bounds = term.partition("[")
    if name not in splits:
        raise DataError(folder.where, f"has no split {name!r}.", f"Set `split` to one of: {join_names(splits)}.")
    paths = [folder.locate(file) for file in splits[name]]
    if not paths:
        problem = f"the split {name} has no files of a supported type ({', '.join(READERS)})."
        raise DataError(folder.where, problem, "Download or convert its files.")
    _warn_of_mixed_splits(folder, name, splits[name])
    files = [(folder.locate(file), options[file]) for file in splits[name]]
    if term == name:
        return files
    from datasets import ReadInstruction

    try:
        instruction = ReadInstruction.from_spec(term)
        needs_total = "%" in bounds or "-" in bounds  # train[:1000] shouldn't open every file
        if needs_total:
            prepare_dataset(paths)
        total = (
            sum(_count_rows(*file, parse_location(file[0]).read_version()) for file in files)
            if needs_total
            else sys.maxsize
        )
        (rows,) = instruction.to_absolute({name: total})
    except ValueError as error:
        problem = f"split={term} is invalid: {first_line(error).rstrip('.')}."
        raise DataError(folder.where, problem, f"Write a slice as {name}[:1000] or {name}[10%:20%].") from None
    if rows.from_:
        download_small_parquet(paths)  # an offline run must count the skipped rows too
    return list(_slice_files(files, rows.from_, rows.to))


def _slice_files(files: Sequence[FilePart], start: int, stop: int) -> Iterator[FilePart]:
    """Yields the parts of consecutive files that hold the rows from `start` up to `stop`."""
    for path, options in files:
        if stop <= start:
            return
        num_rows = _count_rows(path, options, parse_location(path).read_version())
        if start < num_rows:
            yield path, replace(options, start=start, stop=stop if stop < num_rows else None)
        start = max(0, start - num_rows)
        stop -= num_rows


# One command lists its datasets several times.
@cache
def _count_rows(path: str, options: ReadOptions, version: str) -> int:
    return count_rows(path, options)

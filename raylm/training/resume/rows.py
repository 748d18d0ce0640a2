"""Tells a release that only tokenizes a run's text differently from one that reads other rows from it.

A run continues with new tokens. With other rows, it would train on some that it never had, or validate on rows that it
has already trained on, so it stops.
"""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from raylm.data.dataset import FileDataset
from raylm.data.detection.resolve import SourceFile, read_first_raw_rows, select_sampled_files
from raylm.data.formats.answers import FirstAnswer
from raylm.data.formats.content import load_row
from raylm.data.formats.renaming import name_columns, rename_columns
from raylm.data.problems import DropReason, RowProblem
from raylm.data.tokenization.report import DataReport
from raylm.data.tokenization.summary import DATA_SUMMARY
from raylm.errors import StorageError
from raylm.runs.attempts import Attempt
from raylm.runs.run_dir import SUMMARY_FILE
from raylm.storage.filesystem import format_path
from raylm.storage.paths import AnyPath

_TOKEN_REASONS = (DropReason.TOO_LONG, DropReason.NO_LOSS, DropReason.EQUAL)
"""Whether a row is dropped for these reasons depends on its tokens."""
_FIRST_ANSWER_FORMAT = 17
"""Runs of earlier formats trained on a list of acceptable answers as JSON."""


def describe_reread_rows(earlier_run: AnyPath, report: DataReport) -> str:
    """Describes how the rows that are read from the same text differ from an earlier attempt's. Empty if they don't, or
    if the attempts have counted different parts of the data."""
    try:
        before = DATA_SUMMARY.read(earlier_run / SUMMARY_FILE)
    except (OSError, ValueError, StorageError):
        return ""
    now = report.summarize()
    if before.get("num_windows") != 1 and before["rows"] != now["rows"]:
        return ""
    if _count_readable(before) != _count_readable(now):
        return f"Its text had {_count_readable(before):,} usable rows, and now has {_count_readable(now):,}."
    if before["used"] == now["used"] and before["for_evaluation"] != now["for_evaluation"]:
        return f"It held out {before['for_evaluation']:,} rows, and would now hold out {now['for_evaluation']:,}."
    return ""


def describe_reread_answers(earlier: Attempt, dataset: FileDataset) -> str:
    """Describes a mapped column that an earlier attempt read as other answers, which no count of rows shows. Empty if
    there's none."""
    if earlier.format >= _FIRST_ANSWER_FORMAT:
        return ""
    for file in select_sampled_files(dataset.files):
        if file.columns and (key := _find_listed_answers(file)):
            column = f"{name_columns(key, file.columns)} in {format_path(file.path)}"
            return f"It read the column {column} as JSON, and would now read only the text of its first answer."
    return ""


def suggest_earlier_release(earlier: Attempt, attempt: Attempt) -> str:
    """Returns advice for a run whose rows have changed, if an upgrade may be the cause. Otherwise, it's empty."""
    if (earlier.version, earlier.format) == (attempt.version, attempt.format):
        return ""
    return (
        f"If you haven't changed the data, this release reads other rows from it than raylm {earlier.version} did (see "
        "the changelog). Use that release to finish the run, or `raylm export` to keep what it has learned so far."
    )


def _find_listed_answers(file: SourceFile) -> str:
    """Returns the key that `columns` gives several acceptable answers in a file's first rows, or an empty text."""
    for raw in read_first_raw_rows(file):
        with suppress(ValueError, RecursionError, RowProblem):
            row = rename_columns(load_row(raw.text or "", plain=file.options.plain), file.columns)
            if keys := [key for key, cell in row.items() if isinstance(cell, FirstAnswer)]:
                return keys[0]
    return ""


def _count_readable(summary: Mapping[str, Any]) -> int:
    return int(summary["used"] + sum(summary["rejected"].get(reason, 0) for reason in _TOKEN_REASONS))

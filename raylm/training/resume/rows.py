"""Tells a release that only tokenizes a run's text differently from one that reads other rows from it.

A run continues with new tokens. With other rows, it would train on some that it never had, or validate on rows that it
has already trained on, so it stops.
"""

from collections.abc import Mapping
from typing import Any

from raylm.data.problems import DropReason
from raylm.data.tokenization.report import DataReport
from raylm.data.tokenization.summary import DATA_SUMMARY
from raylm.errors import StorageError
from raylm.runs.attempts import Attempt
from raylm.runs.run_dir import SUMMARY_FILE
from raylm.storage.paths import AnyPath

_TOKEN_REASONS = (DropReason.TOO_LONG, DropReason.NO_LOSS, DropReason.EQUAL)
"""Whether a row is dropped for these reasons depends on its tokens."""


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


def suggest_earlier_release(earlier: Attempt, attempt: Attempt) -> str:
    """Returns advice for a run whose rows have changed, if an upgrade may be the cause. Otherwise, it's empty."""
    if (earlier.version, earlier.format) == (attempt.version, attempt.format):
        return ""
    return (
        f"If you haven't changed the data, this release reads other rows from it than raylm {earlier.version} did (see "
        "the changelog). Use that release to finish the run, or `raylm export` to keep what it has learned so far."
    )


def _count_readable(summary: Mapping[str, Any]) -> int:
    return int(summary["used"] + sum(summary["rejected"].get(reason, 0) for reason in _TOKEN_REASONS))

"""Why a row, or a part of it, isn't used."""

import json
import traceback
from collections.abc import Sequence
from enum import StrEnum

from raylm.errors import RaylmError, join_names
from raylm.storage.json_rows import describe_json_error

DROPPED_THINKING = "an assistant turn's thinking"
DROPPED_TOOLS = "the list of tools"
OMITTED_TURNS = "assistant turns beyond data.max_seq_len"
BARE_ROWS = "these rows are bare text: name their columns prompt and response, without a format"
LITERAL_CONTROL_TOKENS = (
    "Control tokens in texts stay text unless allow_special_tokens=true. Servers hide control "
    "tokens, so add tags that answers should show with `raylm vocab extend --tokens`, not --special."
)
MISFIT_CALLS = "Tool calls that don't fit the row's tools are trained as they are. `raylm data stats` lists the rows."


class DropReason(StrEnum):
    """Why a row isn't used, as stored in rejected.jsonl and the token cache. docs/data.md#bad-rows explains each."""

    MALFORMED = "malformed"
    INTERNAL_ERROR = "internal_error"
    UNREADABLE = "unreadable"
    TOO_LONG = "too_long"
    NO_LOSS = "no_loss"
    EMPTY = "empty"
    EQUAL = "equal"
    NO_COMPLETION = "no_completion"
    CUT = "cut"
    BLANK = "blank"


ERROR_REASONS = (DropReason.MALFORMED, DropReason.INTERNAL_ERROR)
"""The reasons for which a single row can stop a run (`data.on_bad_row`)."""


class RowProblem(Exception):
    """Why a row can't be used. Callers either count it or turn it into a DataError with the file and position."""

    reason = DropReason.MALFORMED
    num_tokens = 0
    """Length of a row that is too long."""

    def __init__(self, problem: str, remedy: str = "") -> None:
        problem = as_utf8(problem)
        remedy = as_utf8(remedy)
        super().__init__(problem, remedy)
        self.problem = problem
        self.remedy = remedy

    def __str__(self) -> str:
        return " ".join(filter(None, (self.problem, self.remedy)))


class LayoutProblem(RowProblem):
    """A row whose columns don't match a format. If all rows have one, data/detection/advice.py suggests a mapping."""


class UnusedContent(RowProblem):
    """A row with content in a column that its detected format ignores."""


class TemplateRejection(RowProblem):
    """A conversation that the chat template refuses."""


class OpenChoice(RowProblem):
    """Rows that can be read in two ways until the user sets one. `override` is the more likely choice."""

    def __init__(self, problem: str, remedy: str, override: str) -> None:
        super().__init__(problem, remedy)
        self.args = (problem, remedy, override)  # for pickling
        self.override = override


class UnusedRow(RowProblem):
    """A row that's dropped for a reason other than being malformed."""

    def __init__(self, reason: DropReason, problem: str, num_tokens: int = 0) -> None:
        super().__init__(problem)
        self.reason = reason
        self.num_tokens = num_tokens


def as_row_problem(error: Exception) -> RowProblem:
    """Converts an exception to a RowProblem, so that only the offending row is rejected.

    An unexpected exception's traceback becomes part of the problem, because users don't see a Ray task's log.
    Re-raises RaylmError and MemoryError, which aren't specific to one row.
    """
    if isinstance(error, RaylmError | MemoryError):
        raise error
    if isinstance(error, RowProblem):
        return error
    if isinstance(error, RecursionError):
        return RowProblem("is nested too deeply.")
    if isinstance(error, json.JSONDecodeError):
        return RowProblem(f"column {error.colno}: not valid JSON: {describe_json_error(error)}.")
    if isinstance(error, ValueError) and "integer string conversion" in str(error):  # it has no class of its own
        return RowProblem("has an integer with too many digits.")
    trace = "".join(traceback.format_exception(error))
    return UnusedRow(DropReason.INTERNAL_ERROR, f"hit an internal error in raylm.\n{trace}Please report this bug.")


def list_bad_rows(positions: Sequence[str], among: str = "rows") -> str:
    """Returns a sentence with a leading space that counts and lists several bad rows. For one row, it's empty."""
    return f" {len(positions):,} {among} can't be used: {join_names(positions)}." if len(positions) > 1 else ""


def as_utf8(text: str) -> str:
    """Escapes unpaired surrogates, which neither Arrow nor terminals accept."""
    return text.encode(errors="backslashreplace").decode()

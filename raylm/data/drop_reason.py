"""The reasons for dropping a row."""

from enum import StrEnum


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

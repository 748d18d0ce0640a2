"""What the form advises. An error's own remedy is for the command line, so the form goes by its type and overrides."""

from raylm.data.problems import LITERAL_CONTROL_TOKENS
from raylm.errors import ColumnsError, DataError, LongRowsError, RaylmError
from raylm.ui.fine_tuning.fields import LABELS, add_form_labels, needs_command_line
from raylm.ui.folder import RequestError

NOTES = {LITERAL_CONTROL_TOKENS: "Control tokens in texts stay text."}
"""A note about rows that has advice for the command line -> what the form says instead."""


def explain_error(error: RaylmError) -> str:
    """Returns an error's message for the form."""
    return add_form_labels(f"{error.where}: {error.problem} {choose_advice(error)}".rstrip())


def choose_advice(error: RaylmError) -> str:
    """Returns what the form's user can do about an error. May be empty."""
    if isinstance(error, RequestError):
        return error.remedy
    if isinstance(error, ColumnsError):
        return _advise_roles(error)
    if isinstance(error, LongRowsError):
        return f"Enter a “{LABELS['max_seq_len']}”: a higher one keeps them, and this one skips them."
    if not isinstance(error, DataError):
        return ""
    if error.overrides:
        return f"Under Data, choose what to do with “{LABELS[error.overrides[0].partition('=')[0]]}”."
    return "Fix the file, or change the objective or the role of a column (“not used” leaves it out)."


def advise_to_fit(overrides: str) -> str:
    """Returns advice for a run that needs too much memory, given the settings with which its plan would fit."""
    if overrides and not needs_command_line(overrides):
        return add_form_labels(f"It fits with {overrides}.")
    return "Use a smaller model, a lower max sequence length, or a method that needs less memory, such as QLoRA."


def _advise_roles(error: ColumnsError) -> str:
    roles = [
        f"{key} for “{name}”"
        for key, names in error.columns.items()
        for name in ([names] if isinstance(names, str) else names)
    ]
    if roles:
        return f"Choose the role of each column, such as {' and '.join(roles)}."
    return "Choose the role of each column: a prompt and a response, messages, a text, or chosen and rejected answers."

"""What the form advises. Remedies that name settings are for the command line, so it goes by type and overrides."""

from raylm.config.names import list_advised_names
from raylm.config.train import TrainConfig
from raylm.data.problems import LITERAL_CONTROL_TOKENS
from raylm.errors import ColumnsError, ConfigError, CustomCodeError, DataError, LongRowsError, RaylmError
from raylm.ui.fine_tuning.fields import FIELDS, LABELS
from raylm.ui.folder import RequestError

NOTES = {LITERAL_CONTROL_TOKENS: "Control tokens in texts stay text."}
"""A note about rows that has advice for the command line -> what the form says instead."""
LONG_ROWS = "To keep long rows, raise the max sequence length or, beyond the model's context, choose another model."


def explain_error(error: RaylmError) -> str:
    """Returns an error's message for the form."""
    return f"{error.where}: {error.problem} {choose_advice(error)}".rstrip()


def choose_advice(error: RaylmError) -> str:
    """Returns what the form's user can do about an error. May be empty."""
    if isinstance(error, RequestError):
        return error.remedy
    if isinstance(error, ColumnsError):
        return _advise_roles(error)
    if isinstance(error, LongRowsError):
        return f"{LONG_ROWS} To skip them, set the max sequence length to this limit."
    if isinstance(error, ConfigError | CustomCodeError):
        return ""
    if not isinstance(error, DataError):  # such as a gated model, which is fixed on the server rather than by a setting
        return error.remedy
    if error.overrides:
        return f"Under Data, choose what to do with “{LABELS[error.overrides[0].partition('=')[0]]}”."
    return "Fix the file, or check the objective, the max sequence length and the roles (“not used” drops a column)."


def advise_to_fit(overrides: str) -> str:
    """Returns advice for a run that needs too much memory, given the settings with which its plan would fit."""
    names = list_advised_names(TrainConfig)
    labels = {names.get(key, key): field.label for key, field in FIELDS.items()}
    changes = [override.partition("=") for override in overrides.split()]
    if changes and all(name in labels for name, _, _ in changes):
        settings = " and ".join(f"“{labels[name]}” to {value}" for name, _, value in changes)
        return f"To make it fit, set {settings}."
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

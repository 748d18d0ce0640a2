"""Adapts the command line's messages to the form, so that they only advise what the form can do."""

import re

from raylm.config.data import SHEET_CHOICES
from raylm.errors import ColumnsError, RaylmError
from raylm.ui.fine_tuning.fields import LABELS, add_form_labels, needs_command_line

_REWORDINGS = {
    r"set 'columns\.images=\[\]'": "choose “not used” for the image column",
    r"To ignore it and train on every row, set `columns\.response=completion`": (
        "To train on every row, choose “not used” for the label column"
    ),
    r"or set on_bad_row=quarantine": "or skip it",
    r"or name its encoding\. For Excel's .*cp1252": "or choose its encoding",
    r"by a path or URL, which allow_image_paths=false forbids": "by a path or URL, but uploads can't refer to files",
    r"Write the image as a data: URL": "Write the image as a data: URL, or choose “not used” for its column",
    r"Set objective=(?:\w+ or )*?(sft|dpo)(?: or (?!use)\w+)*": r"Set objective=\1",
    r" \(`raylm [^)]*\)": "",
}
"""Advice that the form can follow in its own way -> its wording there."""
_SENTENCE_END = re.compile(r"(?<=\.) (?=[A-Z`])")
_ALTERNATIVE = re.compile(r",? or (?=(?:set|change|choose|extend|turn|use|raise|lower) )")
_COMMAND_LINE = re.compile(r"`raylm |\bcolumns\.\w|\bobjective=(?!sft|dpo)|dataset's format")
"""Commands, and settings or values that `needs_command_line` doesn't know."""


def explain_error(error: RaylmError) -> str:
    """Returns an error's message for the form."""
    for override in error.overrides:
        if (name := override.partition("=")[0]) in SHEET_CHOICES:
            return f"{error.where}: {error.problem} Under Data, choose what to do with “{LABELS[name]}”."
    if not isinstance(error, ColumnsError):
        return adapt_advice(str(error))
    roles = [
        f"{key} for “{name}”"
        for key, names in error.columns.items()
        for name in ([names] if isinstance(names, str) else names)
    ]
    example = f", such as {' and '.join(roles)}" if roles else ""
    problem = error.problem
    if problem.endswith("match no format."):  # it lists roles as if they were the file's columns
        problem = "needs a prompt and a response, or else messages, a text, or chosen and rejected responses."
    return f"{error.where}: {problem} Choose the role of each column{example}."


def adapt_advice(message: str) -> str:
    """Returns a message without the advice that needs the command line. Its first sentence, the problem, stays."""
    for pattern, wording in _REWORDINGS.items():
        message = re.sub(pattern, wording, message)
    problem, *sentences = _SENTENCE_END.split(message)
    remedy = " ".join(filter(None, map(_keep_possible_advice, sentences)))
    if needs_command_line(problem):  # its labels would point there
        return f"{problem} {add_form_labels(remedy)}".rstrip()
    return add_form_labels(f"{problem} {remedy}".rstrip())


def advise_to_fit(overrides: str) -> str:
    """Returns advice for a run that needs too much memory, given the settings with which its plan would fit."""
    if overrides and not needs_command_line(overrides):
        return add_form_labels(f"It fits with {overrides}.")
    return "Use a smaller model, a lower max sequence length, or a method that needs less memory, such as QLoRA."


def _keep_possible_advice(sentence: str) -> str:
    options = _ALTERNATIVE.split(sentence)
    possible = [option for option in options if not needs_command_line(option) and not _COMMAND_LINE.search(option)]
    if possible == options:
        return sentence
    text = ", or ".join(possible).removesuffix(".")
    return text and f"{text[0].upper()}{text[1:]}."

"""Parses rows that are used as prompts. They have the formats of data/formats/parse.py, but their answer can be
missing."""

from collections.abc import Mapping
from typing import Any

from raylm.data.formats.parse import ParsedRow, detect_format, parse_row
from raylm.data.schema import RowProblem

_ANSWERS = {
    "alpaca": "output",
    "question_answer": "answer",
    "prompt_response": "response",
    "prompt_completion": "completion",
    "text2text": "output",
    "image_text": "text",
}
"""Format -> key of the answer, which can be missing here."""
_QUESTIONS = (
    ("instruction", "alpaca"),
    ("question", "question_answer"),
    ("prompt", "prompt_response"),
    ("input", "text2text"),
)
"""Key of a row that has only a question -> format of the row."""


def parse_prompt_row(row: Mapping[str, Any], format_name: str, role_map: Mapping[str, str]) -> ParsedRow:
    """Parses a row that has the keys of its format. format_name: a key of FORMATS, or `auto`. Raises RowProblem."""
    row = dict(row)
    name = detect_prompt_format(row) if format_name == "auto" else format_name
    if has_turns(row, format_name):
        row["messages"] = []
        for text in row.pop("turns"):
            row["messages"] += [{"role": "user", "content": text}, {"role": "assistant", "content": ""}]
    if name == "prompt_response" and isinstance(row.get("prompt"), list):
        row["messages"] = row.pop("prompt")
        name = "conversation"
    answer = _ANSWERS.get(name)
    if answer and row.get(answer) is None:
        row[answer] = [] if isinstance(row.get("prompt"), list) else ""
    return parse_row(row, name, role_map, {})


def has_turns(row: Mapping[str, Any], format_name: str) -> bool:
    """Returns whether a row is a list of questions that are all answered, as in MT-Bench."""
    return format_name in ("auto", "conversation") and isinstance(row.get("turns"), list) and "messages" not in row


def detect_prompt_format(row: Mapping[str, Any]) -> str:
    """Returns the name of the format of a row whose answer can be missing. Raises LayoutProblem."""
    if has_turns(row, "auto"):
        return "conversation"
    format_of_question = next((name for key, name in _QUESTIONS if row.get(key) is not None), "")
    try:
        name = detect_format(row)
    except RowProblem:
        if not format_of_question:
            raise
        return format_of_question
    if name == "image_text" and row.get("text") is None:
        return format_of_question or name
    return name

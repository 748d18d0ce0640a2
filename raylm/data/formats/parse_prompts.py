"""Parses rows as prompts. Every format in data/formats/parse.py works, and the completion is optional."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from raylm.data.formats.content import flatten_texts, has_value
from raylm.data.formats.parse import choose_format, detect_format, parse_row
from raylm.data.formats.parsed_row import ParsedRow
from raylm.data.formats.renaming import IMAGE_KEYS, PROMPT_SOURCE_KEYS, Columns
from raylm.data.problems import RowProblem

OPTIONAL_KEYS = {
    "alpaca": "output",
    "question_answer": "answer",
    "prompt_response": "response",
    "query_response": "response",
    "prompt_completion": "completion",
    "text2text": "output",
    "xlam": "answers",
    "squad": "answers",
    "intents": "responses",
    "image_text": "text",
}
"""Format -> key of the completion, which can be missing here."""
_FORMATS_BY_PROMPT_KEY = (
    ("instruction", "alpaca"),
    ("question", "question_answer"),
    ("prompt", "prompt_response"),
    ("input", "text2text"),
    ("query", "query_response"),
)
"""Key of a row that has only a prompt -> format of the row."""
PROMPT_COLUMN_KEYS = ("prompt", "system", "tools", "chat_template_kwargs", *IMAGE_KEYS)


def parse_prompt_row(row: Mapping[str, Any], format_name: str, role_map: Mapping[str, str]) -> ParsedRow:
    """Parses a row that already uses its format's column names. The completion may be missing.

    Args:
        format_name: A key of FORMATS, or `auto` to detect the format.

    Raises:
        RowProblem: The row matches no format, or a required value is missing or malformed.
    """
    row = dict(row)
    name = detect_prompt_format(row) if format_name == "auto" else format_name
    if has_turns(row, format_name):
        row["messages"] = []
        for text in row.pop("turns"):
            row["messages"] += [{"role": "user", "content": text}, {"role": "assistant", "content": ""}]
    prompt = row.get("prompt")
    if name == "prompt_response" and isinstance(prompt, list) and not any(isinstance(item, str) for item in prompt):
        row["messages"] = row.pop("prompt")
        name = "conversation"
    completion_key = OPTIONAL_KEYS.get(name)
    if completion_key and row.get(completion_key) is None:
        row[completion_key] = [] if isinstance(row.get("prompt"), list) else ""
    if format_name == "auto" and detect_format(row) == name:
        name = "auto"  # naming a text pair's format would make it bare text
    return parse_row(row, name, role_map, {})


def parse_prompt_column(row: Mapping[str, Any], role_map: Mapping[str, str]) -> ParsedRow:
    """Parses a row by TRL's rule: `prompt` is the prompt, whatever other columns there are.

    Raises:
        RowProblem: The prompt is malformed.
    """
    used = {key: value for key, value in row.items() if key in PROMPT_COLUMN_KEYS}
    if isinstance(row["prompt"], str):  # evaluation compares answers with these
        used |= {key: row[key] for key in ("completion", "response") if isinstance(row.get(key), str)}
    prompt = "".join(flatten_texts(row["prompt"]))
    others = [key for key, value in row.items() if key not in used and has_value(value) and str(value) not in prompt]
    return replace(parse_prompt_row(used, "auto", role_map), ignored_columns=tuple(sorted(others)))


def choose_prompt_format(setting: str, declared_format: str, columns: Columns) -> str:
    """Like `choose_format`, but for prompts. Renaming the optional completion, say to `reference`, keeps the file's
    declared format, unless the completion becomes the prompt."""
    completion_key = OPTIONAL_KEYS.get(declared_format)
    relevant_columns = {
        key: names
        for key, names in columns.items()
        if key in PROMPT_SOURCE_KEYS or names not in (completion_key, (completion_key,))
    }
    return choose_format(setting, declared_format, relevant_columns)


def has_turns(row: Mapping[str, Any], format_name: str) -> bool:
    """Returns whether a row is a list of user turns that each get a completion, as in MT-Bench."""
    return format_name in ("auto", "conversation") and isinstance(row.get("turns"), list) and "messages" not in row


def detect_prompt_format(row: Mapping[str, Any]) -> str:
    """Returns a row's format name, allowing for a missing completion.

    Raises:
        LayoutProblem: The row's columns match no format.
    """
    if has_turns(row, "auto"):
        return "conversation"
    prompt_format = next((name for key, name in _FORMATS_BY_PROMPT_KEY if row.get(key) is not None), "")
    try:
        name = detect_format(row)
    except RowProblem:
        if prompt_format:
            return prompt_format
        has_text = any(isinstance(value, str) and value for value in row.values())
        for key, name in _FORMATS_BY_PROMPT_KEY:
            is_optional = key == "input" and has_text  # as in Alpaca, where another column is the prompt
            if key in row and not is_optional:  # an empty cell, which parsing then reports
                return name
        raise
    if name == "image_text" and row.get("text") is None:
        return prompt_format or name
    return name

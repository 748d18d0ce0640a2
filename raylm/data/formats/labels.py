"""Recognizes class labels and multiple-choice options.

Their values are too short to look like content (content.py), so only the other columns show what they are: `category`
is metadata next to a URL and a title, but it's what the model should learn if the table has nothing else.
"""

import json
import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from pydantic import JsonValue

from raylm.data.formats.content import PROMPT_PARTS, has_value, is_content, parse_container, read_name
from raylm.data.schema import parse_if_json

_LABEL_WORDS = (
    "label labels class classes category categories intent sentiment emotion topic topics subject type kind genre "
    "tag tags rating stars score level difficulty status"
)
_ROW_ID = re.compile(r"(^|[\W_])(id|uid|uuid|idx|index|no|nr|number|row|split)([\W_]|$)|^#?$|^Unnamed: 0$", re.I)
_DOCUMENT_WORDS = "heading headline chapter book doc chunk line words chars size repo site filepath"
"""Last words in the names of columns that describe a document, besides the usual metadata."""
_NO_LABEL = re.compile(r"\d+[-./:]\d|\w+://")
"""The start of a date, a measurement or a URL."""
_OPTION_COLUMN = re.compile(r"[A-E]|(?i:(option|opt|op|choice|ending)[ _]?[a-e\d])")
_OPTION_KEY = re.compile(r"(?:.*answer(?: is|:) )?\(?([a-j]|\d)\)?\.?", re.I | re.S)


def find_label_columns(row: Mapping[str, Any], text_column: str) -> list[str]:
    """Returns the label columns of a row that has only a text, its labels and perhaps an id."""
    names = [name for name in row if name != text_column and not _is_row_id(name)]
    is_pair = text_column == "text" and len(names) == 1
    if all(map(_is_label_name, names)) or (is_pair and _may_be_label(names[0], row[names[0]])):
        return [name for name in names if has_value(row[name]) and not _is_filter_score(name, row[name])]
    return []


def find_option_columns(names: Iterable[str]) -> list[str]:
    """Returns the columns that each hold one option of a multiple-choice question, such as A to D."""
    options = [name for name in names if _OPTION_COLUMN.fullmatch(name)]
    return options if len(options) > 1 else []


def refers_to_unmarked_options(rows: Sequence[Mapping[str, Any]], answer_column: str, column: str) -> bool:
    """Returns whether the answers are letters or positions, and a column lists the options without them."""
    rows = [row for row in rows if has_value(row.get(answer_column)) and has_value(row.get(column))]
    is_named_options = read_name(column).stem[-1] in ("choices", "options")
    num_unmarked = 0
    for row in rows:
        key = _OPTION_KEY.fullmatch(str(row[answer_column]).strip())
        options = parse_container(row[column])
        if key and (is_named_options or isinstance(options, list)):
            text = options if isinstance(options, str) else json.dumps(options)
            num_unmarked += not re.search(rf'\b{key[1]} ?[".):]', text)
    return 2 * num_unmarked > len(rows)


def _is_label_name(name: str) -> bool:
    return any(word in _LABEL_WORDS.split() for word in read_name(name).stem)


def _is_filter_score(name: str, value: JsonValue) -> bool:
    """Returns whether a value is a fractional score, which quality filters leave in text corpora."""
    return read_name(name).stem[-1] == "score" and isinstance(parse_if_json(value), float)


def _is_row_id(name: str) -> bool:
    """Returns True for `doc_id` and pandas's `__index_level_0__`, but not for `label_id`."""
    return name.startswith("__") or (_ROW_ID.search(name) is not None and not _is_label_name(name))


def _may_be_label(name: str, value: JsonValue) -> bool:
    """Returns whether a column with an unfamiliar name, such as `department` or `is_spam`, could hold classes."""
    meaning = read_name(name)
    if meaning.stem[0] in ("is", "has"):
        return True
    if meaning.is_metadata or meaning.is_short_metadata or meaning.stem[-1] in _DOCUMENT_WORDS.split():
        return False
    if meaning.part in PROMPT_PARTS or is_content(name, value):
        return False
    return isinstance(value, str | int) and not _NO_LABEL.match(str(value))

"""Recognizes class labels and multiple-choice options.

Their values are too short to look like content (content.py), so only the other columns show what they are: `category`
is metadata next to a URL and a title, but it's what the model should learn if the table has nothing else.
"""

import re
from collections.abc import Iterable, Mapping
from typing import Any

from pydantic import JsonValue

from raylm.data.column_names import read_name
from raylm.data.files.listing import IMAGE_SUFFIX, is_image
from raylm.data.formats.content import has_value, is_content
from raylm.data.formats.renaming import fold_name
from raylm.data.schema import parse_if_json

_CLEAR_LABELS = ("label", "labels", "intent", "sentiment")
"""Names of columns that hold labels even next to metadata."""
_LABEL_WORDS = (
    "class classes category categories emotion topic topics subject type kind genre tag tags rating stars score level "
    "difficulty status"
)
_ID_WORDS = frozenset(("id", "docid", "uid", "uuid", "idx", "index", "no", "nr", "number", "row", "split", "#", ""))
_CORPUS_WORDS = "source meta metadata title url path file filename page license hash date timestamp tokens count length"
"""Last words in the names of columns that text corpora have, and that are never labels."""
_DATE_OR_URL = re.compile(r"\d+[-./]\d+[-./]\d|\w+://")
_OPTION_COLUMN = re.compile(r"[A-E]|(?i:(option|opt|op|choice|ending)[ _]?[a-e\d])")


def find_label_columns(row: Mapping[str, Any], text_column: str) -> list[str]:
    """Returns the label columns of a row whose only content is a text. When in doubt, a second column is a label."""
    names = [name for name in row if name != text_column and not is_row_id(name)]
    labels = [name for name in names if _is_label_name(name) and not _is_filter_score(name, row[name])]
    is_plain_text = fold_name(text_column) == "text" and not any(is_content(name, row[name]) for name in names)
    has_clear_label = is_plain_text and any(fold_name(name) in _CLEAR_LABELS for name in labels)
    if is_plain_text and len(names) == 1 and not labels:
        labels = [name for name in names if _may_be_label(name, row)]
    elif not has_clear_label and not all(map(_is_label_name, names)):
        return []
    return [name for name in labels if has_value(row[name])]


def find_option_columns(names: Iterable[str]) -> list[str]:
    """Returns the columns that each hold one option of a multiple-choice question, such as A to D."""
    options = [name for name in names if _OPTION_COLUMN.fullmatch(name.strip())]
    return options if len(options) > 1 else []


def _is_label_name(name: str) -> bool:
    return any(word in (*_CLEAR_LABELS, *_LABEL_WORDS.split()) for word in read_name(name).stem)


def _is_filter_score(name: str, value: JsonValue) -> bool:
    """Returns whether a value is a fractional score, which quality filters leave in text corpora."""
    return read_name(name).stem[-1] == "score" and isinstance(parse_if_json(value), float)


def is_row_id(name: str) -> bool:
    """Returns True for `doc_id` and pandas's `__index_level_0__`, but not for `label_id`."""
    has_id_word = not _ID_WORDS.isdisjoint(read_name(name).stem)
    return name.startswith(("__", "Unnamed: 0")) or (has_id_word and not _is_label_name(name))


def _may_be_label(name: str, row: Mapping[str, Any]) -> bool:
    """Returns whether the only column besides the text and its ids, such as `department`, could hold labels."""
    meaning = read_name(name)
    if meaning.stem[0] in ("is", "has"):
        return True
    if meaning.stem[-1] in _CORPUS_WORDS.split() or (meaning.is_metadata and len(row) > 2):
        return False
    value = str(row[name])
    return not (_DATE_OR_URL.match(value) or IMAGE_SUFFIX.search(value) or is_image(value))

"""Recognizes values that aren't what their column's name or position suggests."""

import re
from collections.abc import Sequence

from pydantic import JsonValue

from raylm.data.column_names import CONTEXT, PROMPT, read_name
from raylm.data.detection.columns import FORMAT_KEYS, Rows, collect_values, list_columns
from raylm.data.formats.content import is_content, is_frequent
from raylm.data.formats.renaming import fold_name

_CITATION = re.compile(r"\b(19|20)\d\d\b|://")
_MAX_CITATION_WORDS = 60
_MIN_PASSAGE_CHARACTERS = 50
_NAME = re.compile(r"\w[\w ./&()+-]*(?<!\.)")
_MAX_NAME_WORDS = 4


def is_passage(name: str, value: object) -> bool:
    """Returns whether a column such as `source`, which could be part of a prompt, has long prose, not a citation."""
    if not isinstance(value, str) or len(value) < _MIN_PASSAGE_CHARACTERS:
        return False
    meaning = read_name(name)
    if meaning.is_metadata or not (meaning.part in (PROMPT, CONTEXT) or meaning.stem == ("sources",)):
        return False
    is_long = is_content("topic", value)  # a topic only counts as content because of its length
    return is_long and (len(value.split()) > _MAX_CITATION_WORDS or not _CITATION.search(value))


def holds_names(values: Sequence[JsonValue]) -> bool:
    """Returns whether a column's values are various names, such as `SAP` and `Windows 11`, without any sentence."""
    texts = [value.strip() for value in values if isinstance(value, str)]
    if len(set(texts)) < 2 or any(is_content("", text) for text in texts):
        return False
    return 2 * sum(map(_is_name, texts)) > len(texts)


def resembles_cells(rows: Rows) -> bool:
    """Returns whether a sheet's column names say nothing and are written like the cells below them, as in a word
    list."""
    names = list_columns(rows)
    for name in names:
        if fold_name(name) in FORMAT_KEYS or read_name(name).is_clear or "_" in name:
            return False
        shapes = [_describe_shape(str(value)) for value in collect_values(name, rows)]
        if not is_frequent(shapes.count(_describe_shape(name)), len(shapes)):
            return False
    return bool(names)


def _is_name(text: str) -> bool:
    words = text.split()
    has_case = all(letter.lower() != letter.upper() for letter in text if letter.isalpha())  # or words can't be counted
    is_capitalized = len(words) == 1 or not any(word.islower() for word in words)
    return has_case and is_capitalized and len(words) <= _MAX_NAME_WORDS and bool(_NAME.fullmatch(text))


def _describe_shape(text: str) -> tuple[int, bool, bool, bool]:
    first = text.strip()[:1]
    return min(len(text.split()), 3), first.islower(), first.isupper(), first.isdigit()

"""Tells content columns apart from metadata such as ids, sources, categories and scores.

A clear name (`context`, `prompt_id`) settles it. Otherwise, messages and sentences count as content. Both rules are
heuristics, so a dataset is judged on many rows (`is_frequent`), and the user can override the result.
"""

import json
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from pydantic import JsonValue

from raylm.data.column_names import (
    CHOSEN,
    COMPLETION,
    COMPLETION_PARTS,
    CONTEXT,
    LONG_METADATA,
    OTHER,
    PROMPT_PARTS,
    REASONING,
    REJECTED,
    ColumnName,
    has_metadata_prefix,
    read_name,
)
from raylm.data.files.unclear_cells import convert_to_json
from raylm.data.problems import RowProblem
from raylm.data.row_json import DECODER, MissingText, UnusableText, load_json, read_marks
from raylm.data.schema import MESSAGE_KEYS, ROLE_ALIASES, ROLES, format_as_text, parse_if_json

LABEL_COLUMNS = ("label", "kto_tag")
"""Names of columns in which true and false mark good and bad completions."""

_SENTENCE_WORDS = ("source", "note", "comment")
"""The `_SHORT_METADATA` names for which a sentence is content, such as a text to translate or to classify."""
_HEADING_WORDS = ("title", "subject")
"""The `_SHORT_METADATA` names that count as content when they hold a question."""
MEDIA_WORDS = frozenset(("video", "videos", "audio", "audios", "speech", "wav"))
_MEDIA_FILE = re.compile(
    r"^data:(video|audio)/|\.(gif|jpe?g|png|mp4|avi|mov|mkv|webm|wav|mp3|flac|ogg|m4a)(\?|$)", re.I
)
_ROLE_NAMES = (*ROLES, *ROLE_ALIASES)
_PYTHON_MESSAGES = re.compile(rf"\[?\{{(?=').*?'(role|from)': '({'|'.join(_ROLE_NAMES)})'", re.S)
_PLACEHOLDERS = frozenset(("-", "--", "\u2013", "\u2014", "n/a", "#n/a", "na", "nan", "none", "null"))
_YEAR = re.compile(r"\b(19|20)\d\d\b")
_UNSPACED = re.compile("[\u0e00-\u0eff\u1000-\u109f\u1780-\u17ff\u3040-\u30ff\u3400-\u9fff]")
"""Letters of scripts without spaces between words. Two of them count as a word."""
_QUESTION_ENDS = tuple("?\uff1f\u061f")
_SENTENCE_ENDS = (*_QUESTION_ENDS, *".!;\u3002\uff01\u0964")
_MIN_LONG_WORDS = 25
"""Number of words from which a title, a note or another column with the name of metadata is content."""
_MAX_CHARACTERS = 1000
"""Number of characters at the beginning of a text whose words are counted."""
_MAX_END_CHARACTERS = 32
"""Maximum length of the markup after the completion in a plain text."""


@dataclass(frozen=True, slots=True)
class UsedTexts:
    """The texts in a row that reach the model. A plain-text row (`is_plain`) appears in both lists."""

    prompt: Sequence[str]
    completions: Sequence[str]
    is_plain: bool = False


def is_content(name: str, value: JsonValue) -> bool:
    """Returns whether a column's value looks like part of a conversation or document."""
    meaning = read_name(name)
    if isinstance(value, int | float):
        return meaning.stem == ("answer",)
    value = parse_container(value)
    if is_messages(value):
        return True
    if not has_value(value):
        return False
    if meaning.is_metadata:
        return isinstance(value, str) and _is_content_of_metadata(meaning, value)
    if meaning.part in (CHOSEN, REJECTED) and _is_score_name(meaning) and _is_number(value):
        return False  # a score in a CSV file
    if meaning.is_clear:
        return not isinstance(value, dict) or any(isinstance(inner, str | list | dict) for inner in value.values())
    if isinstance(value, dict):
        return any(is_content(key, inner) for key, inner in value.items())
    if isinstance(value, list):
        return any(is_content(name, inner) for inner in value if not isinstance(inner, int | float))
    assert isinstance(value, str)
    if meaning.is_short_metadata:
        return _is_content_of_short_metadata(meaning, value)
    is_calculation = meaning.part in (CONTEXT, REASONING) and len(value.split(maxsplit=2)) == 3
    return is_calculation or _is_prose(value)


def is_media(name: str, value: JsonValue) -> bool:
    """Returns whether a column holds video or audio, as file names or Hub media objects."""
    if MEDIA_WORDS.isdisjoint(read_name(name).stem):
        return False
    value = parse_container(value)
    files = value if isinstance(value, list) else [value]
    has_data = any(isinstance(file, dict) and (file.get("bytes") or file.get("array")) for file in files)
    return has_data or any(map(_MEDIA_FILE.search, flatten_texts(files)))


def is_label(name: str, value: JsonValue, completions: Iterable[str]) -> bool:
    """Returns whether a value in one of LABEL_COLUMNS rates the completion as good or bad. Next to a short completion
    such as "positive", a `label` of 0 or 1 is a class index instead."""
    if is_boolean(value):
        return True
    return value in (0, 1, "0", "1") and (read_name(name).stem != ("label",) or any(map(_is_prose, completions)))


def is_repeated(name: str, value: JsonValue, used: UsedTexts) -> bool:
    """Returns whether a column's value is already in the used texts, or just restates the row, as Alpaca's `text`
    column does."""
    part = read_name(name).part
    used_texts = [*used.prompt, *used.completions]
    if isinstance(value, str) and not used.is_plain and part not in PROMPT_PARTS:
        lines = (line.strip() for text in used_texts for line in text.splitlines())
        if used.prompt and used.completions and all(line in value for line in lines):
            return True
    if is_messages(parse_container(value)):
        part = OTHER
    if part in PROMPT_PARTS:
        used_texts = list(used.prompt)
    elif part == COMPLETION and used.is_plain:  # the text of a multiple-choice question contains its answer too
        used_texts = [text.rstrip()[-len(str(value)) - _MAX_END_CHARACTERS :] for text in used.completions]
    elif part in COMPLETION_PARTS:
        used_texts = list(used.completions)
    joined = "\n".join(used_texts)
    return str(value).strip() in joined or all(text.strip() in joined for text in flatten_texts(parse_container(value)))


def is_frequent(num_with_content: int, num_with_value: int) -> bool:
    """Returns whether enough of a column's non-empty values look like content. The occasional name or category is as
    long as a sentence."""
    return num_with_content > 0 and 3 * num_with_content >= num_with_value


def is_boolean(value: JsonValue) -> bool:
    """Returns whether a value is a boolean, including one stored as text in a CSV file."""
    return isinstance(value, bool) or (isinstance(value, str) and value.lower() in ("true", "false"))


def has_value(value: object) -> bool:
    """Returns False for null, blank text, and empty lists and objects, even when JSON-encoded."""
    if isinstance(value, str):
        return value.strip() not in ("", "[]", "{}") and not isinstance(value, MissingText)
    return value not in (None, [], {})


def is_filled(name: str, value: JsonValue) -> bool:
    """Like `has_value`, but also False for what people type into a cell that doesn't apply, such as `N/A`."""
    if isinstance(value, str) and value.strip().lower() in _PLACEHOLDERS:
        return is_content(name, value)
    return has_value(value)


def is_messages(value: JsonValue) -> bool:
    """Returns whether a value is a message, a list of messages, or an object with `messages`."""
    if isinstance(value, dict):
        return _is_message(value) or is_messages(value.get("messages"))
    return isinstance(value, list) and bool(value) and all(map(_is_message, value))


def format_completion(value: JsonValue, key: str) -> JsonValue:
    """Serializes a number, object or list as JSON. Null and messages are returned unchanged.

    Raises:
        RowProblem: For an object that only wraps the real completion.
    """
    if value is None or isinstance(value, str):
        return value
    objects = [item for item in (value if isinstance(value, list) else [value]) if isinstance(item, dict)]
    if any(map(_is_meant_as_message, objects)):
        return value
    if any(map(_is_wrapped_text, objects)):
        remedy = "Store only the text. To train on the JSON itself, store it as a string."
        raise RowProblem(f"{key} wraps its text in an object with a type or a score.", remedy)
    return format_as_text(value)


def load_row(text: str, *, plain: bool) -> Any:
    """Parses a row's JSON, and any messages that pandas wrote into its cells as Python source. See `load_json` for
    errors, and `data.plain_values` for `plain`."""
    if plain:
        return read_marks(DECODER.decode(text), text)
    row = load_json(text)
    for name, cell in row.items() if isinstance(row, dict) else ():
        if isinstance(cell, str) and cell.startswith(("[{'", "{'")) and _PYTHON_MESSAGES.match(cell):
            row[name] = _parse_python_messages(name, cell)
    return row


def _parse_python_messages(name: str, source: str) -> JsonValue:
    text = convert_to_json(source)
    if text is None:
        if not source.endswith(("}]", "}")):  # prose that quotes some messages
            return source
        return UnusableText.of(source, f"{name} has messages as Python source. Save the rows as JSON Lines instead.")
    value: JsonValue = json.loads(text)
    return value if is_messages(value) else source


def parse_container(value: JsonValue) -> JsonValue:
    """Returns the list or object in a JSON text, and other values unchanged."""
    if isinstance(value, str) and value[:1] in ("[", "{"):
        return parse_if_json(value)
    return value


def flatten_texts(value: JsonValue | Sequence[Any]) -> Iterator[str]:
    """Yields the strings and numbers in a JSON value as text. For messages, it yields only the content."""
    if isinstance(value, Mapping):
        keys = ("content", "value") if _is_message(value) else value.keys() - {"type"}
        yield from flatten_texts([value.get(key) for key in keys])
    elif isinstance(value, list | tuple):
        for inner in value:
            yield from flatten_texts(inner)
    elif has_value(value):
        yield str(value)


def _is_message(value: JsonValue) -> bool:
    if not isinstance(value, dict):
        return False
    has_text = "content" in value or "tool_calls" in value
    return ("role" in value and has_text) or ("from" in value and "value" in value)


def _is_meant_as_message(item: dict[str, JsonValue]) -> bool:
    """Tells messages, even malformed ones, from records such as a person's `role` or a transfer's `from`."""
    role = item.get("role", item.get("from"))
    if _is_message(item):
        return "role" in item or role in _ROLE_NAMES or not item.keys() - MESSAGE_KEYS
    return isinstance(item.get("messages"), list | str) or (role in ("assistant", "gpt") and "name" not in item)


def _is_wrapped_text(item: dict[str, JsonValue]) -> bool:
    is_content_part = item.get("type") == "text" and ("text" in item or item.keys() == {"type", "value"})
    return is_content_part or item.keys() == {"text", "score"}


def _is_content_of_metadata(meaning: ColumnName, text: str) -> bool:
    if meaning.stem[-1] in LONG_METADATA.split() or has_metadata_prefix(meaning.stem):
        return False
    if meaning.stem == ("model",):  # Gemma's name of the assistant
        return _is_sentence(text) or _count_words(text) >= 10
    return _count_words(text) >= _MIN_LONG_WORDS


def _is_content_of_short_metadata(meaning: ColumnName, text: str) -> bool:
    if _count_words(text) >= _MIN_LONG_WORDS:
        return True
    if meaning.stem[-1] in _HEADING_WORDS:
        return text.rstrip().endswith(_QUESTION_ENDS)
    is_citation = _YEAR.search(text) is not None
    return meaning.stem[-1] in _SENTENCE_WORDS and _is_sentence(text) and not is_citation


def _is_score_name(meaning: ColumnName) -> bool:
    """Whether a name has a word that is no part of a conversation, as `helpfulness_chosen`."""
    return any(read_name(word).part == OTHER for word in meaning.stem)


def _is_number(value: JsonValue) -> bool:
    return isinstance(parse_if_json(value), int | float)


def _is_sentence(text: str) -> bool:
    return _count_words(text) >= 3 and text.rstrip().endswith(_SENTENCE_ENDS)


def _is_prose(text: str) -> bool:
    """Whether a text is a sentence or longer, and not a name or a category."""
    num_words = _count_words(text)
    text = text.strip()
    if num_words >= 2 and (text.endswith(_SENTENCE_ENDS) or "\n" in text):
        return True
    words = text[:_MAX_CHARACTERS].split()
    is_name = 2 * sum(word.istitle() for word in words) > len(words)
    min_words = 10 if is_name else 5
    return num_words >= min_words


def _count_words(text: str) -> int:
    spaced, num_unspaced = _UNSPACED.subn(" ", text[:_MAX_CHARACTERS])
    return sum(any(map(str.isalpha, word)) for word in spaced.split()) + num_unspaced // 2

"""Finds the rows that a JSON file nests: its only list, SQuAD's questions and an intent's patterns."""

import json
import re
from collections.abc import Mapping
from typing import Any

from raylm.data.column_names import PROMPT, read_name
from raylm.data.problems import RowProblem
from raylm.data.row_json import dump_json
from raylm.data.schema import parse_if_json
from raylm.errors import join_names
from raylm.storage.json_rows import USE_LIST

_DECODER = json.JSONDecoder(parse_int=float)  # `int` refuses long numbers
_SEPARATOR = re.compile(r"\s*[{:,]\s*")
_CHAT_KEYS = ("messages", "conversation", "conversations")
_MESSAGE_KEYS = ({"role", "content"}, {"role", "tool_calls"}, {"from", "value"}, {"parts"})


def find_rows_key(document: Mapping[str, Any]) -> tuple[str, ...]:
    """Returns the keys that lead from a file's only object to its list of rows, or none if the object is a row.

    Raises:
        RowProblem: It has several lists of rows, or it's a table in one of pandas' other orientations.
    """
    if any(_is_content(name, value) for name, value in document.items()):
        return ()
    for name, value in document.items():
        if name == "data" and _is_list_of(list, value):
            raise RowProblem(f"has its rows inside {name!r}, without their column names.", USE_LIST)
        if isinstance(value, dict) and value and (name.isdigit() or all(map(str.isdigit, value))):
            raise RowProblem("is one object with numbered values, not a list of rows.", USE_LIST)
    level: dict[tuple[str, ...], Any] = {(name,): value for name, value in document.items()}
    while level:
        found = [keys for keys, value in level.items() if _is_list_of(dict, value)]
        if len(found) > 1:
            names = join_names([repr(".".join(keys)) for keys in found])
            raise RowProblem(f"has several lists of rows: {names}.", "Save each one that you need as its own file.")
        if found:
            return found[0]
        objects = {keys: value for keys, value in level.items() if isinstance(value, dict)}
        has_text = any(isinstance(value, str) and " " in value for value in level.values())
        if has_text or any(_is_content(name, inner) for value in objects.values() for name, inner in value.items()):
            break  # a row, whose metadata or answer has a list
        level = {(*keys, name): inner for keys, value in objects.items() for name, inner in value.items()}
    return ()


def locate_value(text: str, keys: tuple[str, ...]) -> slice:
    """Returns where the value under these keys is in a JSON object's text, which has its lines and number spellings.

    Raises:
        RowProblem: One of the keys is repeated.
    """
    found = slice(0, len(text))
    for key in keys:
        spans = []
        offset = found.start
        while separator := _SEPARATOR.match(text, offset):
            name, offset = _DECODER.raw_decode(text, separator.end())
            colon = _SEPARATOR.match(text, offset)
            assert colon
            _, offset = _DECODER.raw_decode(text, colon.end())
            if name == key:
                spans.append(slice(colon.end(), offset))
        if len(spans) > 1:
            raise RowProblem(f"repeats the key {key!r}, so rows would be lost.", "Merge them into one.")
        (found,) = spans
    return found


def split_examples(text: str) -> list[str]:
    """Returns a row for each question in a SQuAD article or paragraph, or each pattern of an intent. Any other row is
    returned as it is."""
    row = parse_if_json(text) if '"qas"' in text or '"patterns"' in text else None
    if not isinstance(row, dict) or any(map(_names_prompt, row)):
        return [text]
    if isinstance(row.get("patterns"), list) and isinstance(row.get("responses"), list | str):
        return [dump_json(example) for example in _split_intent(row)]
    paragraphs = _list_paragraphs(row)
    if not paragraphs:
        return [text]
    return [dump_json(_flatten_question(row, part, question)) for part in paragraphs for question in part["qas"]]


def _split_intent(intent: dict[str, Any]) -> list[dict[str, Any]]:
    """The first response is the one that's trained, so they take turns."""
    responses = intent["responses"] if isinstance(intent["responses"], list) else [intent["responses"]]
    examples = []
    for number, pattern in enumerate(pattern for pattern in intent["patterns"] if pattern != ""):
        first = number % max(1, len(responses))
        examples.append(intent | {"patterns": pattern, "responses": responses[first:] + responses[:first]})
    return examples


def _flatten_question(article: dict[str, Any], paragraph: dict[str, Any], question: dict[str, Any]) -> dict[str, Any]:
    """Returns a question as the Hub has it."""
    row = article | paragraph | question
    for key in ("paragraphs", "qas", "plausible_answers"):  # the last are an unanswerable question's wrong answers
        row.pop(key, None)
    listed = row.get("answers") or []
    if isinstance(listed, list) and "answer" not in row:
        answers = [answer if isinstance(answer, dict) else {"text": answer} for answer in listed]
        row["answers"] = {key: [answer.get(key) for answer in answers] for key in ("text", "answer_start")}
    return row


def _list_paragraphs(row: dict[str, Any]) -> list[dict[str, Any]]:
    paragraphs = row.get("paragraphs", [row])
    return paragraphs if isinstance(paragraphs, list) and all(map(_is_paragraph, paragraphs)) else []


def _is_paragraph(value: object) -> bool:
    if not isinstance(value, dict) or "context" not in value or not isinstance(value.get("qas"), list):
        return False
    return all(isinstance(question, dict) and "question" in question for question in value["qas"])


def _names_prompt(name: str) -> bool:
    meaning = read_name(name)
    return name in (*_CHAT_KEYS, "input", "text") or (meaning.is_clear and meaning.part == PROMPT)


def _is_list_of(kind: type, value: object) -> bool:
    return isinstance(value, list) and bool(value) and isinstance(value[0], kind)


def _is_content(name: str, value: Any) -> bool:
    if _is_list_of(dict, value):
        is_chat = name in _CHAT_KEYS and not value[0].keys().isdisjoint(("role", "from", "content"))
        return is_chat or any(keys <= value[0].keys() for keys in _MESSAGE_KEYS)
    return isinstance(value, str) and (name == "text" or read_name(name).is_clear)

"""Reads rows that list several acceptable answers. The first is trained, and evaluation accepts any of them.

Only SQuAD's answers, an intent's responses and a path with `*` count, since any other list may be one answer in JSON.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from pydantic import JsonValue

from raylm.data.formats.content import format_completion, has_value, parse_container
from raylm.data.formats.nested_values import lists_items, read_column
from raylm.data.schema import check_text


class FirstAnswer(str):
    """The first of a row's acceptable answers, or an empty text if it has none."""

    others: tuple[str, ...]

    @classmethod
    def of(cls, answers: Sequence[JsonValue], where: str) -> "FirstAnswer":
        """Leaves out blank and repeated answers. Raises RowProblem if one can't be written as text."""
        texts = (check_text(format_completion(answer, where), where) for answer in answers if has_value(answer))
        first, *others = dict.fromkeys(texts) or [""]
        answer = cls(first)
        answer.others = tuple(others)
        return answer


def read_answer(row: Mapping[str, Any], name: str) -> Any:
    """Like `read_column`, but returns a FirstAnswer if the name stands for several acceptable answers."""
    answers = list_squad_answers(row, name if name in row else name.removesuffix(".text"))
    if answers is not None:
        return FirstAnswer.of(answers, name)
    value = read_column(row, name)
    is_intent = name == "responses" and isinstance(row.get("patterns"), str)
    if (is_intent or lists_items(row, name)) and isinstance(listed := parse_container(value), list):
        return FirstAnswer.of(listed, name)
    return value


def list_squad_answers(row: Mapping[str, Any], name: str) -> list[JsonValue] | None:
    """Returns a column's answers if it pairs them with character offsets, as SQuAD does. Otherwise, returns None."""
    value: Any = row.get(name)
    if isinstance(value, str) and "answer_start" in value:
        value = parse_container(value)
    if _has_offsets(value):
        return value["text"] if isinstance(value["text"], list) else [value["text"]]
    if isinstance(value, list) and all(map(_has_offsets, value)) and (value or row.get("is_impossible")):
        return [answer["text"] for answer in value]
    return None


def _has_offsets(value: object) -> bool:
    return isinstance(value, dict) and "text" in value and "answer_start" in value

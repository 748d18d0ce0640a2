"""Decides when two answers are the same, and whether references repeat."""

import json
import re
from collections import Counter
from collections.abc import Hashable, Iterable
from contextlib import suppress
from decimal import MAX_EMAX, MAX_PREC, MIN_EMIN, Context, Decimal, InvalidOperation

import regex

_MIN_SHARING_RATIO = 0.25
"""In 40 rows from 77 classes, only about 40% share their label with another row."""
_EXACT = Context(prec=MAX_PREC, Emin=MIN_EMIN, Emax=MAX_EMAX)
_FENCE = re.compile(r"```[^\S\n]*\w*(?P<body>.*?)(?P<end>```[^\S\n]*(?:\n|\Z)|\Z)", re.S)
_BRACKETS = ("{", "[")
_UNSPACED = regex.compile(r"(?=[\p{Han}\p{Hiragana}\p{Katakana}\p{Thai}\p{Lao}\p{Khmer}\p{Myanmar}\p{Tibetan}])\X")
_WORD = regex.compile(r"[\p{L}\p{M}\p{N}]+")


def normalize_answer(answer: str) -> object:
    """Returns the value to compare: parsed JSON, a number (1,000 equals 1000.0), or else lowercase text."""
    if (body := remove_fence(answer)).startswith(_BRACKETS):
        with suppress(ValueError, RecursionError, InvalidOperation):
            return json.loads(body, parse_int=_parse_json_number, parse_float=_parse_json_number)
    digits = re.sub(r"(,|\{,\})(?=\d{3}(?!\d)|$)", "", answer).replace("\N{MINUS SIGN}", "-")
    with suppress(InvalidOperation):
        number = Decimal(digits)
        if number.is_finite() and not re.match(r"0\d", digits):  # with a leading zero, it's an ID or a ZIP code
            return number
    return " ".join(answer.lower().split())


def remove_fence(answer: str) -> str:
    """Returns the content of the code fence that an answer opens with, or else the whole answer."""
    fence = _FENCE.match(answer.lstrip())
    return (fence["body"] if fence else answer).strip()


def skip_lead_in(answer: str) -> str:
    """Returns an answer from its code fence on, unless it has none or several, or starts with JSON."""
    if answer.count("```") != 2 or answer.lstrip().startswith(_BRACKETS):
        return answer
    return answer[answer.index("```") :]


def split_words(text: str) -> list[str]:
    """Splits ASCII text as rouge_score does, but keeps the other scripts, which it would drop."""
    words: list[str] = _WORD.findall(add_spaces(text.lower()))
    return words or list("".join(text.split()))


def add_spaces(text: str) -> str:
    """Puts spaces around the characters of scripts that have none between their words."""
    return str(_UNSPACED.sub(r" \g<0> ", text))


def identify_value(value: object) -> str:
    """Returns a text that's the same for equal results of `normalize_answer`, or parts of them."""
    return json.dumps(value, sort_keys=True, ensure_ascii=False, default=lambda number: str(number.normalize(_EXACT)))


def may_become(start: str, expected: str) -> bool:
    """Returns whether an answer that starts like this could still equal the expected one."""
    start = start.strip()
    if remove_fence(expected).startswith(_BRACKETS):  # keys may come in any order
        fence = None if start.startswith(_BRACKETS) else _FENCE.search(start)
        if fence and fence["end"]:
            return False
        body = (fence["body"] if fence else start).strip().strip("`")
        if not body or body.startswith(_BRACKETS):
            return _may_be_json(body.strip())
    return re.sub(r"[\s,]", "", expected.lower()).startswith(re.sub(r"[\s,]", "", start.lower()))


def often_repeat(rows: Iterable[tuple[Hashable, Hashable]]) -> bool:
    """Returns whether there are at least two values, and many questions share theirs with another.

    Args:
        rows: Each row's group and value. An empty value is never shared.
    """
    distinct = set(rows)
    counts = Counter(value for _, value in distinct if value)
    num_sharing = sum(count for count in counts.values() if count > 1)
    return len(counts) > 1 and num_sharing > _MIN_SHARING_RATIO * len(distinct)


def _may_be_json(start: str) -> bool:
    try:
        return json.JSONDecoder().raw_decode(start)[1] == len(start)
    except (ValueError, RecursionError):
        return True


def _parse_json_number(text: str) -> tuple[Decimal]:
    return (Decimal(text),)  # a bare 1 would equal true

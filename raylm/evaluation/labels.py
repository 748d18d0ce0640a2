"""Decides when two answers are the same."""

import json
import re
from contextlib import suppress
from decimal import Decimal, InvalidOperation


def normalize_answer(answer: str) -> object:
    """Returns the value to compare: parsed JSON, a number (1,000 equals 1000.0), or else lowercase text."""
    if answer.lstrip().startswith(("{", "[")):
        with suppress(ValueError, RecursionError, InvalidOperation):
            return json.loads(answer, parse_int=_parse_json_number, parse_float=_parse_json_number)
    digits = re.sub(r"(,|\{,\})(?=\d{3}(?!\d)|$)", "", answer).replace("\N{MINUS SIGN}", "-")
    with suppress(InvalidOperation):
        number = Decimal(digits)
        if number.is_finite() and not re.match(r"0\d", digits):  # with a leading zero, it's an ID or a ZIP code
            return number
    return " ".join(answer.lower().split())


def _parse_json_number(text: str) -> tuple[Decimal]:
    return (Decimal(text),)  # a bare 1 would equal true

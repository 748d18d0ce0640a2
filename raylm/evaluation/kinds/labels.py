"""Decides when two answers are the same, recognizes label data, and tests whether a model only guesses its labels."""

import json
import re
from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import suppress
from decimal import MAX_EMAX, MAX_PREC, MIN_EMIN, Context, Decimal, InvalidOperation

import numpy as np

from raylm.evaluation.results import RowResult

_MAX_LABEL_CHARS = 64
_MAX_LABEL_WORDS = 8
"""Banking77's longest intent has eight. Anything longer is a canned reply, whose wording needn't fit the question."""
_MIN_SHARING_RATIO = 0.25
"""In 40 rows from 77 classes, only about 40% share their label with another row."""
_WORD_PART = "[A-Za-z0-9_-]"
"""Not all letters, because Chinese and Japanese don't separate words."""
_EXACT = Context(prec=MAX_PREC, Emin=MIN_EMIN, Emax=MAX_EMAX)
_NUM_SHUFFLES = 2000
_MAX_LUCKY_SHARE = 0.025
"""How often a guesser may pass the test: as often as an equal model may be called better."""


class Labels:
    """A task's labels. Case, spacing and a final full stop don't tell them apart."""

    def __init__(self, references: Iterable[str]) -> None:
        self._spellings: dict[str, str] = {}
        for reference in filter(None, references):
            self._spellings.setdefault(_identify_label(reference), reference)
        longest_first = sorted(map(_remove_full_stop, self._spellings.values()), key=len, reverse=True)
        patterns = [f"(?i:{re.escape(label)})" if len(label) > 1 else re.escape(label) for label in longest_first]
        self._mention = re.compile(f"(?<!{_WORD_PART})(?:{'|'.join(patterns)})(?!{_WORD_PART})")

    def get(self, answer: str) -> str | None:
        """Returns the label that an answer equals, as its first reference spells it."""
        return self._spellings.get(_identify_label(answer))

    def find(self, answer: str) -> list[str | None]:
        """Returns the first and the last label that an answer names, as a reward or a judge may accept a sentence."""
        mentions = [answer] if self.get(answer) else self._mention.findall(answer) or [answer]
        return [self.get(mentions[0]), self.get(mentions[-1])]


def are_labels(rows: Iterable[tuple[str, str]]) -> bool:
    """Returns whether there are at least two references, all short, and many questions share theirs with another.

    Args:
        rows: Each row's group and reference, which may be empty. They're read only until one is long.
    """
    distinct = set()
    for group, reference in rows:
        if len(reference) > _MAX_LABEL_CHARS or len(reference.split()) > _MAX_LABEL_WORDS:
            return False
        distinct.add((group, reference and _identify_label(reference)))
    counts = Counter(label for _, label in distinct if label)
    num_sharing = sum(count for count in counts.values() if count > 1)
    return len(counts) > 1 and num_sharing > _MIN_SHARING_RATIO * len(distinct)


def find_most_common_label(lines: Sequence[RowResult]) -> tuple[str, float] | None:
    """Returns the most common label and its share of the rows, or None for other data."""
    counts = Counter(line["label"] for line in lines if "label" in line)
    return next(((label, count / len(lines)) for label, count in counts.most_common(1)), None)


def may_be_guessing(lines: Sequence[RowResult]) -> bool:
    """Returns whether a model's labels match their own references no more often than they match shuffled ones.

    This permutation test is blind to class imbalance, so a useful classifier passes even if it scores below the most
    common label. It takes one row from each group, and is False for other data.
    """
    rows = {line.get("group", line["id"]): line for line in lines if "label" in line}.values()
    if not rows:
        return False
    numbers: dict[str | None, int] = {}
    expected = np.array([numbers.setdefault(line["label"], len(numbers)) for line in rows])
    named = np.array([[numbers.get(label, -1) for label in line["named_labels"]] for line in rows]).T

    def count_matches(references: np.ndarray) -> int:
        return int((named == references).sum(axis=1).max())

    num_matches = count_matches(expected)
    rng = np.random.default_rng(0)
    num_as_good = sum(count_matches(rng.permutation(expected)) >= num_matches for _ in range(_NUM_SHUFFLES))
    return num_as_good > _MAX_LUCKY_SHARE * _NUM_SHUFFLES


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


def _identify_label(text: str) -> str:
    value = normalize_answer(_remove_full_stop(text))
    return json.dumps(value, sort_keys=True, default=lambda number: str(number.normalize(_EXACT)))


def _remove_full_stop(text: str) -> str:
    return re.sub(r"(?<=[^.])[.\u3002]$", "", text.strip())


def _parse_json_number(text: str) -> tuple[Decimal]:
    return (Decimal(text),)  # a bare 1 would equal true

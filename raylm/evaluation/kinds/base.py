"""What all kinds of references have in common."""

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from typing import ClassVar

from raylm.evaluation.kinds.answers import identify_value, normalize_answer, often_repeat
from raylm.evaluation.kinds.guessing import Items, fits_shuffled_references
from raylm.evaluation.results import KindName, RowResult
from raylm.reports.answers import Breakdown, PartAccuracy
from raylm.utils.formatting import shorten_text

ModelLines = Mapping[str, Sequence[RowResult]]
"""Model -> its results for the same rows, the new model last."""
Outcomes = Mapping[str, Sequence[str | None]]
"""Label, field or item -> the mistake in each row that has it, or None if it's right."""
ITEM_METRICS = ("precision", "recall", "f1")
_MAX_NAME_CHARS = 64


class Kind(ABC):
    """A kind of reference. An instance grades one task's answers, and the class reads graded rows."""

    name: ClassVar[KindName]
    default_metrics: ClassVar[tuple[str, ...]]
    """What's shown for a dataset's generated answers."""
    own_metrics: ClassVar[tuple[str, ...]] = ()
    """The metrics that only this kind of reference allows."""

    def __init__(self, references: Iterable[str]) -> None:  # noqa: B027 (most kinds need nothing)
        """Prepares to grade answers against any of these references."""

    def extract(self, answer: str) -> str:
        """Returns the part of a model's text that's its answer."""
        return answer

    @abstractmethod
    def recognizes(self, answer: str) -> bool:
        """Returns whether an answer has this kind's form. A reward or a judge may be looking for another."""

    def matches(self, reference: str, answer: str) -> bool:
        """Returns whether an answer counts as equal to its reference."""
        return normalize_answer(answer) == normalize_answer(reference)

    def grade(self, reference: str, answer: str) -> RowResult:
        """Returns what this kind adds to a row's result."""
        return {"kind": self.name}

    @classmethod
    def select_default_metrics(cls, lines: Sequence[RowResult]) -> Sequence[str]:
        """Returns those of `default_metrics` that are worth showing for these rows."""
        return cls.default_metrics

    @classmethod
    def find_most_common(cls, lines: Sequence[RowResult]) -> tuple[str, float] | None:
        """Returns the most common reference and its share of the rows, if references often repeat."""
        references = [(line.get("group", line["id"]), str(line["expected"])) for line in lines]
        common = find_common_reference(references)
        if common is None:
            return None
        return shorten_name(common), sum(is_same_answer(text, common) for _, text in references) / len(lines)

    @classmethod
    def select_independent(cls, lines: Sequence[RowResult]) -> Sequence[RowResult]:
        """Returns the rows to test for guessing: one from each group."""
        return list({line.get("group", line["id"]): line for line in lines}.values())

    @classmethod
    @abstractmethod
    def may_be_guessing(cls, lines: Sequence[RowResult]) -> bool:
        """Returns whether a model's answers don't depend on the question, given `select_independent`'s rows."""

    @classmethod
    def build_breakdown(cls, models: ModelLines) -> Breakdown | None:
        """Returns the accuracy for each part of the references, if they have parts."""
        return None


def is_same_answer(first: str, second: str) -> bool:
    """Returns whether two texts are equal, as exact match sees it."""
    return normalize_answer(first) == normalize_answer(second)


def find_common_reference(rows: Sequence[tuple[Hashable, str]]) -> str | None:
    """Returns the most common reference if references often repeat, given each row's group and reference."""
    keys = [text and identify_value(normalize_answer(text)) for _, text in rows]
    if not often_repeat((group, key) for (group, _), key in zip(rows, keys, strict=True)):
        return None
    ((key, _),) = Counter(filter(None, keys)).most_common(1)
    return rows[keys.index(key)][1]


def has_no_match(lines: Sequence[RowResult], list_items: Callable[[str], Items]) -> bool:
    """Returns whether references differ in their items, and answers share no more with their own than with others."""
    references = [list_items(str(line["expected"])) for line in lines]
    answers = [list_items(str(line["answer"] or "")) for line in lines]
    return len(set(map(frozenset, references))) > 1 and fits_shuffled_references(references, answers)


def count_items(expected: Counter[str], answered: Counter[str]) -> tuple[int, int, int]:
    """Returns one class's entry in `RowResult.item_counts`. An item is found at most as often as it's expected."""
    return (expected & answered).total(), answered.total(), expected.total()


def list_parts(models: Mapping[str, Outcomes], invented: Mapping[str, int]) -> list[PartAccuracy]:
    """Returns a breakdown's parts by their mistakes per row. `invented` counts the new model's answers that add one."""
    *_, new = models.values()
    parts = []
    for name, outcomes in new.items():
        accuracy = {model: each[name].count(None) / len(outcomes) for model, each in models.items()}
        mistakes = Counter(mistake for mistake in outcomes if mistake is not None)
        mistakes += Counter({"invented": invented.get(name, 0)})
        parts.append(PartAccuracy(name, len(outcomes), accuracy, dict(mistakes.most_common())))
    return sorted(parts, key=lambda part: (-sum(part.mistakes.values()) / part.num_rows, -part.num_rows, part.name))


def is_cut_off(line: RowResult) -> bool:
    """Returns whether an answer ran out of tokens while it could still have turned out right."""
    return not {"exact_match", "correct"}.isdisjoint(line.get("unknown", ()))


def is_right(line: RowResult) -> bool:
    """Returns whether an answer equals its reference."""
    return bool(line.get("exact_match") or line.get("correct"))


def shorten_name(text: str) -> str:
    """Returns a text as one short line."""
    line = " ".join(text.split())
    return shorten_text(line, _MAX_NAME_CHARS)

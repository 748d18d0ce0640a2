"""References that name a class: short ones, many of which repeat."""

import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import replace

from raylm.evaluation.kinds.answers import identify_value, normalize_answer, often_repeat
from raylm.evaluation.kinds.base import (
    ITEM_METRICS,
    Kind,
    ModelLines,
    Outcomes,
    is_cut_off,
    is_right,
    list_parts,
    shorten_name,
)
from raylm.evaluation.kinds.guessing import fits_shuffled_references
from raylm.evaluation.results import RowResult
from raylm.reports.answers import Breakdown

_MAX_LABEL_CHARS = 64
_MAX_LABEL_WORDS = 8
"""Banking77's longest intent has eight. Anything longer is a canned reply, whose wording needn't fit the question."""
_WORD_PART = "[A-Za-z0-9_-]"
"""Not all letters, because Chinese and Japanese don't separate words."""


class Labels(Kind):
    """A task's labels. Case, spacing and a final full stop don't tell them apart.

    Precision, recall and F1 are means over the labels. An answer that isn't a label is a miss for its reference.
    """

    name = "labels"
    default_metrics = ("exact_match", "f1")
    own_metrics = ITEM_METRICS

    def __init__(self, references: Iterable[str]) -> None:
        self._spellings: dict[str, str] = {}
        for reference in filter(None, references):
            self._spellings.setdefault(_identify_label(reference), reference)
        longest_first = sorted(map(_remove_full_stop, self._spellings.values()), key=len, reverse=True)
        patterns = [f"(?i:{re.escape(label)})" if len(label) > 1 else re.escape(label) for label in longest_first]
        self._mention = re.compile(f"(?<!{_WORD_PART})(?:{'|'.join(patterns)})(?!{_WORD_PART})")

    @staticmethod
    def fits(rows: Sequence[tuple[str, str]]) -> bool:
        """Returns whether references are labels, given each row's group and reference."""
        if any(len(text) > _MAX_LABEL_CHARS or len(text.split()) > _MAX_LABEL_WORDS for _, text in rows):
            return False
        return often_repeat((group, text and _identify_label(text)) for group, text in rows)

    def get(self, answer: str) -> str | None:
        """Returns the label that an answer equals, as its first reference spells it."""
        return self._spellings.get(_identify_label(answer))

    def find(self, answer: str) -> list[str | None]:
        """Returns the first and the last label that an answer names, as a reward or a judge may accept a sentence."""
        mentions = [answer] if self.get(answer) else self._mention.findall(answer) or [answer]
        return [self.get(mentions[0]), self.get(mentions[-1])]

    def recognizes(self, answer: str) -> bool:
        """See `Kind.recognizes`."""
        return any(self.find(answer))

    def matches(self, reference: str, answer: str) -> bool:
        """See `Kind.matches`."""
        return _identify_label(answer) == _identify_label(reference)

    def grade(self, reference: str, answer: str) -> RowResult:
        """See `Kind.grade`."""
        label = self.get(reference) or reference
        predicted = self.get(answer)
        classes = filter(None, (label, predicted))
        counts = {
            name: (int(name == label == predicted), int(name == predicted), int(name == label)) for name in classes
        }
        return {"kind": self.name, "label": label, "named_labels": self.find(answer), "item_counts": counts}

    @classmethod
    def find_most_common(cls, lines: Sequence[RowResult]) -> tuple[str, float]:
        """See `Kind.find_most_common`."""
        ((label, count),) = Counter(line["label"] for line in lines).most_common(1)
        return label, count / len(lines)

    @classmethod
    def may_be_guessing(cls, lines: Sequence[RowResult]) -> bool:
        """See `Kind.may_be_guessing`."""
        readings = zip(*([[label] for label in line["named_labels"]] for line in lines), strict=True)
        return fits_shuffled_references([[line["label"]] for line in lines], *readings)

    @classmethod
    def build_breakdown(cls, models: ModelLines) -> Breakdown:
        """Returns each label's recall, and the new model's precision."""
        *_, new = models.values()
        answered = Counter(name for line in new for name, counts in line.get("item_counts", {}).items() if counts[1])
        found = Counter(name for line in new for name, counts in line.get("item_counts", {}).items() if counts[0])
        parts = list_parts({model: _list_outcomes(lines) for model, lines in models.items()}, {})
        precisions = {name: found[name] / count for name, count in answered.items()}
        return Breakdown("label", [replace(part, precision=precisions.get(part.name)) for part in parts])


def _list_outcomes(lines: Sequence[RowResult]) -> Outcomes:
    outcomes: dict[str, list[str | None]] = defaultdict(list)
    for line in lines:
        outcomes[line["label"]].append(None if is_right(line) else _name_confusion(line))
    return outcomes


def _name_confusion(line: RowResult) -> str:
    if is_cut_off(line):
        return "cut off"
    if line["label"] in line["named_labels"]:
        return "extra text"
    return shorten_name(line["named_labels"][-1] or str(line["answer"] or "no answer"))


def _identify_label(text: str) -> str:
    return identify_value(normalize_answer(_remove_full_stop(text)))


def _remove_full_stop(text: str) -> str:
    return re.sub(r"(?<=[^.])[.\u3002]$", "", text.strip())

"""References that are JSON lists, such as a sentence's entities or a ticket's tags."""

import json
from collections import Counter, defaultdict
from collections.abc import Sequence

from raylm.data.problems import as_utf8
from raylm.evaluation.kinds.answers import identify_value, normalize_answer, remove_fence
from raylm.evaluation.kinds.base import (
    ITEM_METRICS,
    ModelLines,
    Outcomes,
    is_cut_off,
    is_right,
    list_parts,
    shorten_name,
)
from raylm.evaluation.kinds.structures import Structures
from raylm.evaluation.results import RowResult
from raylm.reports.answers import Breakdown


class Lists(Structures):
    """Exact match respects the order. Precision, recall and F1 ignore it."""

    name = "lists"
    default_metrics = ("exact_match", *ITEM_METRICS)
    own_metrics = ("parses", *ITEM_METRICS)

    @staticmethod
    def read_items(text: str) -> Counter[str]:
        """See `Structures.read_items`."""
        return _read_items(text)

    def recognizes(self, answer: str) -> bool:
        """See `Kind.recognizes`."""
        return isinstance(normalize_answer(answer), list)

    @classmethod
    def build_breakdown(cls, models: ModelLines) -> Breakdown | None:
        """Returns how often each item was found."""
        *_, new = models.values()
        names = {key: name for line in new for side in ("answer", "expected") for key, name in _name_items(line[side])}
        pairs = [(_read_items(line["expected"]), _read_items(line["answer"])) for line in new]
        invented = Counter(names[key] for expected, answered in pairs for key in (answered - expected).elements())
        parts = list_parts({model: _list_outcomes(lines, names) for model, lines in models.items()}, invented)
        if not parts:
            return None
        known = {part.name for part in parts}
        never_expected = {name: count for name, count in invented.most_common() if name not in known}
        has_same_items = (bool(expected) and expected == answered for expected, answered in pairs)
        num_reordered = sum(is_same and not is_right(line) for is_same, line in zip(has_same_items, new, strict=True))
        return Breakdown("item", parts, invented=never_expected, num_reordered=num_reordered)


def _read_items(text: str | int | None) -> Counter[str]:
    value = normalize_answer(str(text))
    return Counter(map(identify_value, value if isinstance(value, list) else ()))


def _name_items(text: str | int | None) -> list[tuple[str, str]]:
    """Returns the key of each of a list's items, and the item as it's written."""
    value = normalize_answer(str(text))
    if not isinstance(value, list):
        return []
    written = json.loads(remove_fence(str(text)), parse_int=_shorten_number, parse_float=_shorten_number)
    names = (item if isinstance(item, str) else json.dumps(item, ensure_ascii=False) for item in written)
    return [(identify_value(item), shorten_name(as_utf8(name))) for item, name in zip(value, names, strict=True)]


def _shorten_number(digits: str) -> float:
    """Python refuses to read an integer with thousands of digits, which a model that loops may write."""
    number = float(digits)
    return int(number) if number.is_integer() else number


def _list_outcomes(lines: Sequence[RowResult], names: dict[str, str]) -> Outcomes:
    outcomes: dict[str, list[str | None]] = defaultdict(list)
    for line in lines:
        answered = _read_items(line["answer"])
        mistake = "cut off" if is_cut_off(line) else "missing"
        for key, count in _read_items(line["expected"]).items():
            num_found = min(count, answered[key])
            outcomes[names[key]] += [None] * num_found + [mistake] * (count - num_found)
    return outcomes

"""References that are JSON objects, bare, in a code fence or in a list of one."""

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence

from raylm.data.problems import as_utf8
from raylm.evaluation.kinds.answers import identify_value, normalize_answer
from raylm.evaluation.kinds.base import ITEM_METRICS, Kind, ModelLines, Outcomes, count_items, is_cut_off, list_parts
from raylm.evaluation.results import RowResult
from raylm.reports.answers import Breakdown

_Fields = dict[str, object]
_MAX_DEPTH = 4


class Objects(Kind):
    """An item is a field with its value. Nested fields are named by their path, such as `address.city`."""

    name = "objects"
    default_metrics = ("parses", "exact_match", "field_accuracy")
    own_metrics = ("parses", "field_accuracy", *ITEM_METRICS)

    def recognizes(self, answer: str) -> bool:
        """See `Kind.recognizes`."""
        return _parse_object(answer) is not None

    def matches(self, reference: str, answer: str) -> bool:
        """See `Kind.matches`."""
        expected = _parse_object(reference)
        return super().matches(reference, answer) if expected is None else _parse_object(answer) == expected

    def grade(self, reference: str, answer: str) -> RowResult:
        """See `Kind.grade`. A reference such as `none` has no fields, and an answer that equals it counts as parsed."""
        counts = count_items(Counter(_list_fields(reference)), Counter(_list_fields(answer)))
        parses = self.recognizes(answer) or self.matches(reference, answer)
        return {"kind": self.name, "parses": parses, "item_counts": {"": counts}}

    @classmethod
    def list_items(cls, text: str) -> list[str]:
        """See `Kind.list_items`."""
        return _list_fields(text) or [identify_value(normalize_answer(text))]

    @classmethod
    def build_breakdown(cls, models: ModelLines) -> Breakdown | None:
        """Returns the accuracy for each field."""
        *_, new = models.values()
        references = [_read_fields(line["expected"]) for line in new]
        if not any(references):
            return None
        answers = {model: [_read_fields(line["answer"]) for line in lines] for model, lines in models.items()}
        outcomes = {model: _list_outcomes(lines, references, answers[model]) for model, lines in models.items()}
        pairs = zip(references, list(answers.values())[-1], strict=True)
        invented = Counter(
            name for reference, answer in pairs for name in answer or () if name not in (reference or ())
        )
        parts = list_parts(outcomes, invented)
        known = {part.name for part in parts}
        never_expected = {name: count for name, count in invented.most_common() if name not in known}
        bare = {model: sum(map(_is_bare_json, lines)) / len(lines) for model, lines in models.items()}
        return Breakdown("field", parts, bare, never_expected)


def _parse_object(text: str) -> _Fields | None:
    match normalize_answer(text):
        case (dict() as value) | [dict() as value]:
            return value
    return None


def _is_bare_json(line: RowResult) -> bool:
    answer = str(line["answer"] or "")
    return not answer.lstrip().startswith("`") and _parse_object(answer) is not None


def _read_fields(text: str | int | None) -> _Fields | None:
    """Returns an object's values by path, or None for other text. A list is one value."""
    value = _parse_object(str(text))
    return None if value is None else _flatten(value)


def _list_fields(text: str) -> list[str]:
    return [identify_value(field) for field in (_read_fields(text) or {}).items()]


def _flatten(values: Mapping[str, object], parents: tuple[str, ...] = ()) -> _Fields:
    fields: _Fields = {}
    for key, value in values.items():
        path = (*parents, as_utf8(key))
        if isinstance(value, dict) and value and len(path) < _MAX_DEPTH:
            fields |= _flatten(value, path)
        else:
            fields[".".join(path)] = value
    return fields


def _list_outcomes(
    lines: Sequence[RowResult], references: Sequence[_Fields | None], answers: Sequence[_Fields | None]
) -> Outcomes:
    outcomes: dict[str, list[str | None]] = defaultdict(list)
    for line, reference, answer in zip(lines, references, answers, strict=True):
        for name, value in (reference or {}).items():
            if answer is None:
                outcomes[name].append("cut off" if is_cut_off(line) else "invalid JSON")
            elif name not in answer:
                outcomes[name].append("missing")
            else:
                outcomes[name].append(None if answer[name] == value else "wrong value")
    return outcomes

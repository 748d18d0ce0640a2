"""References that are JSON objects, bare, in a code fence or in a list of one."""

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence

from raylm.data.problems import as_utf8
from raylm.evaluation.kinds.answers import identify_value, normalize_answer
from raylm.evaluation.kinds.base import ITEM_METRICS, ModelLines, Outcomes, is_cut_off, list_parts
from raylm.evaluation.kinds.structures import Structures
from raylm.evaluation.results import RowResult
from raylm.reports.answers import Breakdown

_Fields = dict[str, object]
_MAX_DEPTH = 4


class Objects(Structures):
    """Nested fields are named by their path, such as `address.city`."""

    name = "objects"
    default_metrics = ("parses", "exact_match", "field_accuracy", "f1")
    own_metrics = ("parses", "field_accuracy", *ITEM_METRICS)

    @staticmethod
    def read_items(text: str) -> Counter[str]:
        """Returns each field with its value, or with each item of its list."""
        items: Counter[str] = Counter()
        for name, value in (_read_fields(text) or {}).items():
            items.update(identify_value([name, item]) for item in (value if isinstance(value, list) else [value]))
        return items

    def recognizes(self, answer: str) -> bool:
        """See `Kind.recognizes`."""
        return _parse_object(answer) is not None

    def matches(self, reference: str, answer: str) -> bool:
        """See `Kind.matches`."""
        expected = _parse_object(reference)
        return super().matches(reference, answer) if expected is None else _parse_object(answer) == expected

    def grade(self, reference: str, answer: str) -> RowResult:
        """See `Kind.grade`."""
        expected = _read_fields(reference) or {}
        answered = _read_fields(answer) or {}
        num_right = sum(name in answered and answered[name] == value for name, value in expected.items())
        return super().grade(reference, answer) | {"right_fields": num_right, "fields": len(expected)}

    @classmethod
    def select_default_metrics(cls, lines: Sequence[RowResult]) -> Sequence[str]:
        """A field with a list is wrong unless all of it is right, so only F1 shows how many items were found."""
        values = (value for line in lines for value in (_read_fields(line.get("expected")) or {}).values())
        has_lists = any(isinstance(value, list) for value in values)
        return [name for name in cls.default_metrics if has_lists or name != "f1"]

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


def flatten_fields(values: Mapping[str, object], parents: tuple[str, ...] = ()) -> _Fields:
    """Returns an object's values by their path, which starts with `parents`."""
    fields: _Fields = {}
    for key, value in values.items():
        path = (*parents, as_utf8(key))
        if isinstance(value, dict) and value and len(path) < _MAX_DEPTH:
            fields |= flatten_fields(value, path)
        else:
            fields[".".join(path)] = value
    return fields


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
    return None if value is None else flatten_fields(value)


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

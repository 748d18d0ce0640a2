"""Breaks a task's accuracy down by label or by JSON field. This only describes a result, so there are no verdicts."""

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence

from raylm.data.problems import as_utf8
from raylm.evaluation.kinds.labels import normalize_answer
from raylm.evaluation.results import RowResult
from raylm.reports.answers import Breakdown, PartAccuracy

_Lines = Mapping[str, Sequence[RowResult]]
"""Model -> its results for the same rows, the new model last."""
_Outcomes = dict[str, list[str | None]]
"""Label or field -> a model's mistake on each row that has it, or None where it was right."""

_MAX_DEPTH = 4
_MAX_ANSWER_CHARS = 64


def build_breakdown(models: _Lines) -> Breakdown | None:
    """Returns a breakdown if generated answers were compared with labels, or mostly with JSON objects."""
    *_, new = models.values()
    if "choices" in new[0] or not new[0].keys() & {"exact_match", "correct"}:
        return None
    if all("label" in line for line in new):
        return Breakdown("label", _list_parts({model: _grade_labels(lines) for model, lines in models.items()}, {}))
    references = [_read_fields(line.get("expected")) for line in new]
    if references.count(None) >= len(new) / 2 or not any(references):
        return None
    outcomes = {}
    parsed = {}
    for model, lines in models.items():
        answers = [_read_fields(line["answer"]) for line in lines]
        outcomes[model] = _grade_fields(lines, references, answers)
        parsed[model] = sum(answer is not None for answer in answers) / len(answers)
    pairs = zip(references, answers, strict=True)  # the new model's
    invented = Counter(name for reference, answer in pairs for name in answer or () if name not in (reference or ()))
    parts = _list_parts(outcomes, invented)
    known = {part.name for part in parts}
    never_expected = {name: count for name, count in invented.most_common() if name not in known}
    return Breakdown("field", parts, parsed, never_expected)


def _grade_labels(lines: Sequence[RowResult]) -> _Outcomes:
    outcomes: _Outcomes = defaultdict(list)
    for line in lines:
        is_right = line.get("exact_match") or line.get("correct")
        outcomes[line["label"]].append(None if is_right else _name_confusion(line))
    return outcomes


def _name_confusion(line: RowResult) -> str:
    if _is_cut_off(line):
        return "cut off"
    if line["label"] in line["named_labels"]:
        return "extra text"
    answer = line["named_labels"][-1] or " ".join(str(line["answer"] or "no answer").split())
    return answer if len(answer) <= _MAX_ANSWER_CHARS else f"{answer[:_MAX_ANSWER_CHARS]}…"


def _grade_fields(
    lines: Sequence[RowResult],
    references: Sequence[dict[str, object] | None],
    answers: Sequence[dict[str, object] | None],
) -> _Outcomes:
    outcomes: _Outcomes = defaultdict(list)
    for line, reference, answer in zip(lines, references, answers, strict=True):
        for name, value in (reference or {}).items():
            if answer is None:
                outcomes[name].append("cut off" if _is_cut_off(line) else "invalid JSON")
            elif name not in answer:
                outcomes[name].append("missing")
            else:
                outcomes[name].append(None if answer[name] == value else "wrong value")
    return outcomes


def _list_parts(models: Mapping[str, _Outcomes], invented: Mapping[str, int]) -> list[PartAccuracy]:
    """Returns the labels or fields by their mistakes per row. `invented` counts the answers that added a field."""
    *_, new = models.values()
    parts = []
    for name, outcomes in new.items():
        accuracy = {model: each[name].count(None) / len(outcomes) for model, each in models.items()}
        mistakes = Counter(mistake for mistake in outcomes if mistake is not None)
        mistakes += Counter({"invented": invented.get(name, 0)})
        parts.append(PartAccuracy(name, len(outcomes), accuracy, dict(mistakes.most_common())))
    return sorted(parts, key=lambda part: (-sum(part.mistakes.values()) / part.num_rows, -part.num_rows, part.name))


def _is_cut_off(line: RowResult) -> bool:
    return not {"exact_match", "correct"}.isdisjoint(line.get("unknown", ()))


def _read_fields(text: str | int | None) -> dict[str, object] | None:
    """Returns a JSON object's values by path, such as `address.city`, or None for other text. A list is one value."""
    value = normalize_answer(str(text))
    return _flatten(value) if isinstance(value, dict) else None


def _flatten(values: dict[str, object], parents: tuple[str, ...] = ()) -> dict[str, object]:
    fields: dict[str, object] = {}
    for key, value in values.items():
        path = (*parents, as_utf8(key))
        if isinstance(value, dict) and value and len(path) < _MAX_DEPTH:
            fields |= _flatten(value, path)
        else:
            fields[".".join(path)] = value
    return fields

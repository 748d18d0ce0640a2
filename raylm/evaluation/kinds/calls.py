"""References that are an assistant's decision: to call some of the offered tools, or none.

A turn is graded and shown as `describe_turn` writes it, whichever format the model or its server has.
"""

import json
from collections import Counter, defaultdict
from collections.abc import Hashable, Iterator, Sequence
from typing import Any, NamedTuple

from raylm.config.evaluation import CALL_METRICS
from raylm.data.formats.tool_calls import ParsedCalls, ToolCall
from raylm.data.problems import as_utf8
from raylm.data.row_json import dump_json
from raylm.data.schema import Message
from raylm.evaluation.kinds.answers import identify_value, normalize_answer
from raylm.evaluation.kinds.base import Kind, ModelLines, Outcomes, has_no_match, is_cut_off, list_parts
from raylm.evaluation.kinds.objects import flatten_fields
from raylm.evaluation.results import RowResult
from raylm.reports.answers import Breakdown

_NO_CALL = "no call: "
_BROKEN = "broken call: "


class _Call(NamedTuple):
    name: str
    arguments: dict[str, Any]

    @property
    def fields(self) -> dict[str, object]:
        """The arguments by their path, such as `get_weather.place`."""
        return flatten_fields(self.arguments, (self.name,))


class Calls(Kind):
    """The order of parallel calls doesn't matter, and neither does the wording of a reply."""

    name = "calls"
    own_metrics = CALL_METRICS
    default_metrics = ("exact_match", *CALL_METRICS)

    def recognizes(self, answer: str) -> bool:
        """See `Kind.recognizes`."""
        return not answer.startswith(_BROKEN)

    def matches(self, reference: str, answer: str) -> bool:
        """See `Kind.matches`. Saying nothing is no reply."""
        if reference.startswith(_NO_CALL):
            return answer.startswith(_NO_CALL) and answer != _NO_CALL
        return len(_read_calls(answer)) == len(_read_calls(reference)) and not has_wrong_call(reference, answer)

    def grade(self, reference: str, answer: str) -> RowResult:
        """See `Kind.grade`. A row only has the scores that its reference allows."""
        line: RowResult = {
            "kind": self.name,
            "exact_match": self.matches(reference, answer),
            "right_tool": _identify_choice(answer) == _identify_choice(reference),
        }
        if reference.startswith(_NO_CALL):
            line["unwanted_call"] = not answer.startswith(_NO_CALL)
        else:
            line["missed_call"] = answer.startswith(_NO_CALL)
        if mistakes := [mistake for _, mistake in _check_arguments(reference, answer)]:
            line |= {"right_arguments": mistakes.count(None), "arguments": len(mistakes)}
        return line

    @classmethod
    def find_most_common(cls, lines: Sequence[RowResult]) -> tuple[str, float] | None:
        """See `Kind.find_most_common`."""
        share = sum("unwanted_call" in line for line in lines) / len(lines)
        return ("without a call", share) if 0 < share < 1 else None

    @classmethod
    def select_independent(cls, lines: Sequence[RowResult]) -> Sequence[RowResult]:
        """Returns all turns, because conversations tend to start alike and to end alike."""
        return lines

    @classmethod
    def may_be_guessing(cls, lines: Sequence[RowResult]) -> bool:
        """See `Kind.may_be_guessing`. Right arguments don't make up for always choosing the same tools."""
        expected = {_identify_choice(str(line["expected"])) for line in lines}
        chosen = {_identify_choice(str(line["answer"])) for line in lines} - {None}
        return (len(expected) > 1 and len(chosen) < 2) or has_no_match(lines, _list_items)

    @classmethod
    def build_breakdown(cls, models: ModelLines) -> Breakdown | None:
        """Returns the accuracy for each argument."""
        *_, new = models.values()
        pairs = (pair for line in new for pair in _pair_calls(str(line["expected"]), str(line["answer"])))
        invented = Counter(name for call, made in pairs if made for name in made.fields if name not in call.fields)
        parts = list_parts({model: _list_outcomes(lines) for model, lines in models.items()}, invented)
        known = {part.name for part in parts}
        never_expected = {name: count for name, count in invented.most_common() if name not in known}
        return Breakdown("argument", parts, invented=never_expected) if parts else None


def describe_turn(turn: ParsedCalls, text: str = "") -> str:
    """Returns a turn's calls, or else what it says. `text` is shown for a call that doesn't parse."""
    if turn.is_broken:
        return _BROKEN + text
    return describe_calls(turn.tool_calls) if turn.tool_calls else _NO_CALL + turn.content.strip()


def describe_calls(calls: Sequence[ToolCall]) -> str:
    """Returns calls as in `[{"get_weather": {"place": "Oslo"}}]`."""
    return as_utf8(dump_json([{call["function"]["name"]: call["function"]["arguments"]} for call in calls]))


def restore_turn(description: str) -> Message:
    """Returns the message behind a result of `describe_turn`."""
    if description.startswith((_NO_CALL, _BROKEN)):
        return {"role": "assistant", "content": description.partition(": ")[2]}
    items = (item for call in json.loads(description) for item in call.items())
    calls = [{"type": "function", "function": {"name": name, "arguments": arguments}} for name, arguments in items]
    return {"role": "assistant", "content": "", "tool_calls": calls}


def has_wrong_call(reference: str, answer: str) -> bool:
    """Returns whether an answer makes a call more often than its reference."""
    expected = _read_calls(reference)
    made = _read_calls(answer)
    return any(made.count(call) > expected.count(call) for call in made)


def _read_calls(description: str) -> list[_Call]:
    value = normalize_answer(description)
    return [_Call(*item) for call in value for item in call.items()] if isinstance(value, list) else []


def _identify_choice(description: str) -> tuple[str, ...] | None:
    """Returns the tools that a turn calls, or None if that can't be read."""
    return None if description.startswith(_BROKEN) else tuple(sorted(call.name for call in _read_calls(description)))


def _list_items(description: str) -> list[Hashable]:
    fields = (field for call in _read_calls(description) for field in call.fields.items())
    return [_identify_choice(description), *map(identify_value, fields)]


def _pair_calls(reference: str, answer: str) -> list[tuple[_Call, _Call | None]]:
    """Gives each expected call one of the answer's calls to the same tool, so that the most arguments are right."""
    from scipy.optimize import linear_sum_assignment

    expected = _read_calls(reference)
    made = _read_calls(answer)
    partners = {}
    if expected and made:
        scores = [[_measure_agreement(call, other) for other in made] for call in expected]
        assigned = zip(*linear_sum_assignment(scores, maximize=True), strict=True)
        partners = {row: made[column] for row, column in assigned if scores[row][column]}
    return [(call, partners.get(row)) for row, call in enumerate(expected)]


def _measure_agreement(call: _Call, other: _Call) -> int:
    if call.name != other.name:
        return 0
    fields = other.fields.items()
    return 1 + (call == other) + sum(field in fields for field in call.fields.items())


def _check_arguments(reference: str, answer: str) -> Iterator[tuple[str, str | None]]:
    """Yields each expected argument with its mistake, or None if it's right."""
    absence = answer.partition(":")[0] if answer.startswith((_NO_CALL, _BROKEN)) else "other call"
    for call, made in _pair_calls(reference, answer):
        given = made.fields if made else {}
        for name, value in call.fields.items():
            if name in given:
                yield name, None if given[name] == value else "wrong value"
            else:
                yield name, "missing" if made else absence


def _list_outcomes(lines: Sequence[RowResult]) -> Outcomes:
    outcomes: dict[str, list[str | None]] = defaultdict(list)
    for line in lines:
        for name, mistake in _check_arguments(str(line["expected"]), str(line["answer"])):
            outcomes[name].append("cut off" if mistake and is_cut_off(line) else mistake)
    return outcomes

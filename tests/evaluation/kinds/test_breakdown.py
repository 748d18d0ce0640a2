"""Accuracy by label and by JSON field."""

from typing import Any

import pytest

from raylm.evaluation.kinds.detection import build_breakdown


def grade(expected: str, answer: str | None, **more: Any) -> Any:
    return {"expected": expected, "answer": answer, "exact_match": expected == answer, "kind": "objects", **more}


def test_labels_are_listed_worst_first_with_their_confusions() -> None:
    def classify(label: str, answer: str | None, predicted: str | None, **more: Any) -> Any:
        return grade(label, answer, kind="labels", label=label, named_labels=[predicted], **more)

    new = [
        classify("Lost", "Lost", "Lost"),
        classify("Refund", "Refund", "Refund"),
        classify("Refund", "It's a refund", "Refund"),
        classify("Fee", "Fee", "Fee"),
        classify("Fee", "Lost", "Lost"),
        classify("Fee", "refund", "Refund"),
        classify("Fee", "REFUND.", "Refund"),
        classify("Fee", "x" * 70, None),
        classify("Fee", None, None),
        classify("Fee", "F", None, unknown=["exact_match"]),
    ]
    old = [classify(line["label"], "Fee", "Fee") for line in new]
    breakdown = build_breakdown({"old": old, "new": new})
    assert breakdown is not None
    assert breakdown.table == [
        ["label", "rows", "old", "new", "most common mistakes"],
        ["Fee", "7", "100.0%", "14.3%", f"Refund (2), Lost (1), {'x' * 64}… (1), …"],
        ["Refund", "2", "0.0%", "50.0%", "extra text (1)"],
        ["Lost", "1", "0.0%", "100.0%", ""],
    ]
    assert list(breakdown.parts[0].mistakes)[3:] == ["no answer", "cut off"]
    assert breakdown.notes == []


def test_json_fields_can_be_wrong_missing_or_invented() -> None:
    reference = '{"when": {"day": 1, "hour": 9}, "tags": ["a", "b"]}'
    new = [
        grade(reference, '{"tags": ["a", "b"], "when": {"hour": 9.0, "day": true}}'),
        grade(reference, '{"when": {"day": 1, "hour": 9}, "city": "Rome", "\\ud83d": 0}'),
        grade(reference, '{"when": {', unknown=["exact_match"]),
        grade('{"city": "Oslo"}', '{"city": "Oslo"}'),
        grade('{"city": "Oslo"}', '["Oslo"]'),
    ]
    breakdown = build_breakdown({"old": [grade(line["expected"], "Sorry") for line in new], "new": new})
    assert breakdown is not None
    assert breakdown.table[1:] == [
        ["city", "2", "0.0%", "50.0%", "invalid JSON (1), invented (1)"],
        ["tags", "3", "0.0%", "33.3%", "missing (1), cut off (1)"],
        ["when.day", "3", "0.0%", "33.3%", "wrong value (1), cut off (1)"],
        ["when.hour", "3", "0.0%", "66.7%", "cut off (1)"],
    ]
    assert breakdown.notes == [
        "valid JSON without a code fence: old 0.0%, new 60.0%",
        "fields that no reference has: \\ud83d (1)",
    ]


def test_references_without_fields_count_too() -> None:
    breakdown = build_breakdown({"new": [grade("{}", "{}"), grade("{}", '{"a": 1}'), grade('{"a": 1}', '{"a": 1}')]})
    assert breakdown is not None
    assert breakdown.table[1:] == [["a", "1", "100.0%", "invented (1)"]]


@pytest.mark.parametrize(
    "lines",
    [
        [grade("Some text", "Other text", kind="text")],
        [grade("[]", "[]", kind="lists")],
        [grade("{}", "{}")],
        [{"expected": '{"a": 1}', "answer": "{}", "label": "a", "nats": 1.0}],
    ],
)
def test_other_answers_get_no_breakdown(lines: list[Any]) -> None:
    assert build_breakdown({"new": lines}) is None

"""The highlighted differences between an answer and its reference."""

import time

import pytest

from raylm.evaluation.display.differences import mark_differences, shorten_spans


def bracket(expected: str, answer: str) -> list[str]:
    sides = mark_differences(expected, answer)
    return ["".join(f"<{text}>" if is_different else text for text, is_different in spans) for spans in sides]


@pytest.mark.parametrize(
    ("expected", "answer", "marked"),
    [
        ("It is warm today", "it is  cold today", ["It is <warm> today", "it is  <cold> today"]),
        ("card_arrival", "card_linking", ["card_<arrival>", "card_<linking>"]),
        ("New York", "New York City", ["New York<>", "New York< City>"]),
        ("今天很热", "今天很冷", ["今天很<热>", "今天很<冷>"]),
        ("42", "Six times seven is 42", ["42", "Six times seven is 42"]),
        ('{"b": "é", "a": 1}', '{\n "a":1,\n "b":"É"}', ['{"a": 1, "b": "<é>"}', '{"a": 1, "b": "<É>"}']),
        ('{"b": 1, "a": 2}', '{"b": 1, "a"', ['{"b": 1, "a"<: 2}>', '{"b": 1, "a"<>']),
        ('["a", "b"]', r'["a", "\ud83d"]', ['["a", "<b>"]', r'["a", "<\ud83d>"]']),
    ],
)
def test_only_what_differs_is_marked(expected: str, answer: str, marked: list[str]) -> None:
    assert bracket(expected, answer) == marked


def test_a_late_difference_in_a_huge_text_is_found_quickly() -> None:
    same = " ".join(f"w{number}" for number in range(20_000))
    start = time.process_time()
    expected, answer = bracket(f"{same} left {same}", f"{same} right {same.replace(' ', ',')}")
    assert time.process_time() - start < 5
    assert "w19999 <left> w0< >w1" in expected
    assert "w19999 <right> w0<,>w1" in answer
    assert answer.endswith("w19998,w19999")


def test_the_terminal_shows_the_parts_that_differ() -> None:
    filler = "and so on " * 12
    sides = mark_differences(f"{filler}in Chad {filler}today", f"{filler}in Peru {filler}tomorrow")
    assert [shorten_spans(spans) for spans in sides] == [
        "… so on and so on in Chad and so on and so on…and so on and so on today",
        "… so on and so on in Peru and so on and so on…and so on and so on tomorrow",
    ]
    assert shorten_spans([("a\n b", False)]) == "a b"
    assert shorten_spans([("a" * 101, False)]) == "a" * 100 + "…"

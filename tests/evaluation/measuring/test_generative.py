"""Generative tasks: the answer is extracted from a completion."""

import pytest

from raylm.config.evaluation import TaskConfig
from raylm.evaluation.measuring.generative import grade_completion
from raylm.evaluation.questions.tasks import Question, load_tasks
from tests.evaluation.support import make_completion

NUMBER = r"-?\d[\d,]*(?:\.\d+)?"


@pytest.mark.parametrize(
    ("text", "answer", "is_correct"),
    [
        ("3 + 997 = 1,000", "1,000", True),
        ("It is 1000.00 dollars.", "1000.00", True),
        ("1000 minus 1 is 999", "999", False),
        ("I do not know.", None, False),
    ],
)
def test_the_last_match_of_the_pattern_is_the_answer(text: str, answer: str | None, is_correct: bool) -> None:
    task = TaskConfig(data="d", prompt="p", pattern=NUMBER)
    line = grade_completion(task, Question(0, ("?",), (), ("1000",), 0), make_completion(text))
    assert (line["answer"], line["correct"]) == (answer, is_correct)
    assert line["notes"] == ([] if answer else ["without an answer"])


@pytest.mark.parametrize(("text", "unknown"), [("It is 42, as", ["correct"]), ("It is 42. " * 20, [])])
def test_a_truncated_completion_is_graded_as_it_stands(text: str, unknown: list[str]) -> None:
    task = TaskConfig(data="d", prompt="p", pattern=NUMBER)
    line = grade_completion(task, Question(0, ("?",), (), ("42",), 0), make_completion(text, is_truncated=True))
    assert (line["correct"], line["unknown"]) == (True, unknown)


def test_a_task_can_have_its_own_judge() -> None:
    """As those of lm-evaluation-harness."""
    question = Question(0, ("Write without commas.",), (), ("",), 0, lambda text: "," not in text)
    lines = [grade_completion(TaskConfig(data="d", prompt="p"), question, make_completion(text))
             for text in ("yes and no", "yes, no")]  # fmt: skip
    assert [line["correct"] for line in lines] == [True, False]


@pytest.mark.parametrize(
    ("text", "is_correct", "has_no_comma"),
    [
        ("<think>\nRome, or 41?\n</think>\n\n42", True, True),
        ("41, no, wait\n</think>\n\n42", True, True),  # the prompt has opened the block
        ("<think>\n42\n</think>\n\n41, or 40", False, False),
        ("<think>\nIt is 42", False, False),  # thinking that never ends
        ("<seed:think>Rome, or 41?</seed:think>42", True, True),
        ("[THINK]Rome, or 41?[/THINK]42", True, True),
        ("[THINK]It is 42", False, False),
        ("<|channel|>analysis<|message|>41, no<|end|><|start|>assistant<|channel|>final<|message|>42", True, True),
    ],
)
def test_thinking_is_not_part_of_the_answer(text: str, is_correct: bool, has_no_comma: bool) -> None:
    row = make_completion(text)
    task = TaskConfig(data="d", prompt="p", pattern=NUMBER)
    assert grade_completion(task, Question(0, ("?",), (), ("42",), 0), row)["correct"] == is_correct
    rule = Question(0, ("?",), (), ("",), 0, lambda text: "," not in text)
    assert grade_completion(TaskConfig(data="d", prompt="p"), rule, row)["correct"] == has_no_comma


@pytest.mark.parametrize("text", ["It is 1{,}250.", "1,250", "\\boxed{1{,}250}"])
def test_numbers_of_gsm8k_can_be_written_in_latex(text: str) -> None:
    task = load_tasks(["gsm8k"])["gsm8k"]
    line = grade_completion(task, Question(0, ("?",), (), ("1250",), 0), make_completion(text))
    assert line["correct"]
    minus = grade_completion(task, Question(0, ("?",), (), ("-3",), 0), make_completion("It is \N{MINUS SIGN}3"))
    assert minus["correct"]

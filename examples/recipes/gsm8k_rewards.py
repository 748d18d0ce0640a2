"""Reward functions for gsm8k_grpo.yaml. `final_answers` has each completion's text, without any thinking."""

import re


def correct_answer(final_answers: list[str], answer: list[str], **kwargs: object) -> list[float]:
    """Returns 1 for the right number. GSM8K's `answer` column ends with a line such as `#### 1,200`."""
    expected = [float(solution.split("####")[-1].replace(",", "")) for solution in answer]
    return [float(read_number(text) == number) for text, number in zip(final_answers, expected, strict=True)]


def boxed_number(final_answers: list[str], **kwargs: object) -> list[float]:
    """Returns 1 for any number in the requested format, even a wrong one."""
    return [float(read_number(text) is not None) for text in final_answers]


def read_number(text: str) -> float | None:
    """Returns the last boxed number, ignoring dollar signs, percent signs and thousands separators."""
    numbers = re.findall(r"boxed\{(-?\d+(?:\.\d+)?)\}", re.sub(r"[\\$%, ]", "", text))
    return float(numbers[-1]) if numbers else None

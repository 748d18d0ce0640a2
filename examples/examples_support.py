"""The quickstart's held-out questions, and a summary of its comparison that fits on one screen."""

import json
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from textwrap import shorten

from rich.console import Console
from rich.text import Text

import raylm

ROOT = Path(__file__).parent.parent
IDENTITY = ROOT / "examples/data/identity_heldout.json"
"""Questions about the model's name and maker. None of them appear in the training data."""
GENERAL = ROOT / "examples/data/general.json"
"""General questions that the model should still get right after training, with keywords for a correct answer."""
NAMES = "Rayla", "Raylm"
"""The model's new name and maker."""


def print_comparison(comparison: raylm.EvaluationResult) -> None:
    """Prints a few answers before and after training, then the verdict for each multiple-choice task."""
    print()
    print_answers(comparison.completions)
    for result in comparison.results:
        if result.metric == "accuracy":
            before, after = (score.value for score in result.scores.values())
            print(f"{result.task.title()} quiz, {result.rows} questions: {before:.0%} → {after:.0%} ({result.verdict})")
    print(f"Full report: {comparison.report}")


def print_answers(answers: Mapping[str, Sequence[Mapping[str, str]]]) -> None:
    """Prints one question of each kind with both models' answers, and counts the right answers to all questions."""
    console = Console(highlight=False)
    identity = answers[IDENTITY.stem]
    general = answers[GENERAL.stem]
    models = list(identity[0])[2:4]  # the base and the fine-tuned model
    for row in (identity[0], general[-1]):
        console.print(Text(row["question"], "bold"))
        for label, model in zip(("before", "after "), models, strict=True):
            console.print(f"  {label}", _mark_answer(row["question"], row[model]))
    for title, rows in (("Answers with the new name and maker", identity), ("Right general answers", general)):
        before, after = (sum(is_right(row["question"], row[model]) for row in rows) for model in models)
        console.print(f"{title}: {before} → {after} of {len(rows)}")


def is_right(question: str, answer: str) -> bool:
    """Returns whether an answer contains a general question's keyword or, otherwise, the new name and maker."""
    words = {row["question"]: row["words"] for row in json.loads(GENERAL.read_text())}
    if question in words:
        return any(_has_word(answer, word) for word in words[question])
    return all(_has_word(answer, name) for name in NAMES)


def _has_word(text: str, word: str) -> bool:
    return re.search(rf"\b{re.escape(word)}\b", text, re.IGNORECASE) is not None


def _mark_answer(question: str, answer: str) -> Text:
    mark = ("✓", "green") if is_right(question, answer) else ("✗", "red")
    return Text.assemble(mark, " ", shorten(answer, 68, placeholder=" …"))

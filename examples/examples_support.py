"""The quickstart's held-out questions, and a summary of its comparison that fits on one screen."""

import json
import re
from collections.abc import Sequence
from pathlib import Path
from textwrap import shorten

from rich.console import Console
from rich.text import Text

import raylm
from raylm.reports.answers import ShownAnswers

ROOT = Path(__file__).parent.parent
IDENTITY = ROOT / "examples/data/identity_heldout.json"
"""Questions about the model's name and maker. None of them appear in the training data."""
GENERAL = ROOT / "examples/data/general.json"
"""General questions that the model should still get right after training, with keywords for a correct answer."""
NAMES = "Rayla", "Raylm"
"""The model's new name and maker."""
SHOWN_QUESTIONS = "Give me a short introduction of yourself.", "What is the capital of France?"


def print_comparison(comparison: raylm.EvaluationResult) -> None:
    """Prints a few answers before and after training, then the verdict for each multiple-choice task."""
    print()
    print_answers(comparison.answers[IDENTITY.stem].rows, comparison.answers[GENERAL.stem].rows)
    for result in comparison.results:
        if result.metric == "accuracy":
            before, after = (score.value for score in result.scores.values())
            print(f"{result.task.title()} quiz, {result.rows} questions: {before:.0%} → {after:.0%} ({result.verdict})")
    print(f"Full report: {comparison.report}")


def print_answers(identity: Sequence[ShownAnswers], general: Sequence[ShownAnswers]) -> None:
    """Prints one question of each kind with both models' answers, and counts the right answers to all questions."""
    console = Console(highlight=False)
    for row in (*identity, *general):
        if row.question in SHOWN_QUESTIONS:
            _, tuned, base = row.texts
            console.print(Text(row.question, "bold"))
            console.print("  before", _mark_answer(row.question, base.text))
            console.print("  after ", _mark_answer(row.question, tuned.text))
    for title, rows in (("Answers with the new name and maker", identity), ("Right general answers", general)):
        before = sum(is_right(row.question, row.texts[2].text) for row in rows)
        after = sum(is_right(row.question, row.texts[1].text) for row in rows)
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

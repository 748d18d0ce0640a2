"""Precision, recall and F1, and how often equal models get a verdict from any kind's default metrics."""

import json
import random
from collections.abc import Callable
from typing import Any

import pytest

from raylm.evaluation.comparison.item_scores import compute_item_score
from raylm.evaluation.comparison.report import summarize_results
from raylm.evaluation.kinds.base import Kind
from raylm.evaluation.kinds.labels import Labels
from raylm.evaluation.kinds.lists import Lists
from raylm.evaluation.kinds.objects import Objects
from raylm.evaluation.kinds.text import Text, compute_chrf

REFERENCES = list("aaaabbbccd")
ANSWERS = [*"aabcbbac", "hm", "a"]
TAGS = [["a", "b"], [], ["c"], ["a", "c", "d"], ["b"]]
ANSWERED_TAGS = [["b", "a"], ["d"], [], ["a", "b", "c"], ["b", "e"]]


def grade(kind: type[Kind], references: list[str], answers: list[str]) -> list[Any]:
    grader = kind(references)
    lines = []
    for row, (reference, answer) in enumerate(zip(references, answers, strict=True)):
        line = {"id": row, "expected": reference, "answer": answer, "exact_match": grader.matches(reference, answer)}
        lines.append(line | grader.grade(reference, answer))
        if kind is Text:
            lines[-1]["chrf"] = compute_chrf(answer, [reference])
    return lines


def test_scores_equal_scikit_learns() -> None:
    """The values are from `precision_recall_fscore_support`: macro averages of the labels, micro of the tags."""
    labels = grade(Labels, REFERENCES, ANSWERS)
    tags = grade(Lists, list(map(json.dumps, TAGS)), list(map(json.dumps, ANSWERED_TAGS)))
    scores = [compute_item_score(name, lines)[0] for lines in (labels, tags) for name in ("precision", "recall", "f1")]
    assert scores == pytest.approx([0.4166667, 0.4166667, 0.4166667, 0.625, 0.7142857, 0.6666667])


@pytest.mark.parametrize("name", ["precision", "recall", "f1"])
def test_leaving_out_a_group_equals_scoring_the_rest(name: Any) -> None:
    lines = [line | {"group": str(line["id"] % 4)} for line in grade(Labels, REFERENCES, ANSWERS)]
    rests = [[line for line in lines if line["group"] != group] for group in "0123"]
    assert compute_item_score(name, lines)[1] == pytest.approx([compute_item_score(name, rest)[0] for rest in rests])


def draw_label(rng: random.Random) -> str:
    return f"label{int(rng.expovariate(0.25))}"


DRAWS: dict[type[Kind], Callable[[random.Random], str]] = {
    Labels: draw_label,
    Objects: lambda rng: json.dumps({"a": draw_label(rng), "b": rng.randrange(3)}),
    Lists: lambda rng: json.dumps([draw_label(rng) for _ in range(rng.choice([0, 0, 1, 2, 6]))]),
    Text: lambda rng: " ".join(draw_label(rng) for _ in range(3)),
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", DRAWS)
def test_equal_models_rarely_get_a_verdict(kind: type[Kind]) -> None:
    rng = random.Random(0)
    num_verdicts = 0
    for _ in range(1000):
        references = [DRAWS[kind](rng) for _ in range(rng.choice([12, 40, 100]))]
        skill = rng.choice([0.1, 0.5, 0.9])
        models = {}
        for name in ("old", "new"):
            answers = [text if rng.random() < skill else DRAWS[kind](rng) for text in references]
            models[name] = {"test-answers": grade(kind, references, answers)}
        verdicts = {result.verdict for result in summarize_results(models)}
        num_verdicts += bool(verdicts & {"better", "worse", "may be guessing"})
    print(kind.name, num_verdicts)
    assert num_verdicts <= 70

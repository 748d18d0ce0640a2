"""Which data has labels, and what that changes. test_behaviors.py has the verdicts of scripted classifiers."""

from pathlib import Path

import numpy as np
import pytest
from scipy import stats

import raylm
from raylm.evaluation.comparison.report import summarize_results
from raylm.evaluation.kinds.detection import detect_kind, may_be_guessing
from raylm.evaluation.kinds.labels import Labels
from tests.data.support import write_rows

INTENT = "balance not updated after cheque or cash deposit"


@pytest.mark.parametrize(
    ("references", "expected"),
    [
        (["yes", "Yes.", "no"], True),
        (["1", "1.0", "2"], True),
        (['{"a": 1, "b": 2}', '{"b":2,"a":1}', "{}"], False),
        ([INTENT, INTENT, "other"], True),
        ([f"{INTENT} again", "other", "other"], False),
        (["x" * 65, "other", "other"], False),
        (["yes", "Yes"], False),
        (["yes", "yes", *"abcde"], True),
        (["yes", "yes", *"abcdef"], False),
        (["12345678901234567890", "12345678901234567891", "1"], False),
        (["yes", "yes", "no", *[""] * 5], False),
    ],
)
def test_labels_are_short_and_shared(references: list[str], expected: bool) -> None:
    assert (detect_kind([(str(row), text) for row, text in enumerate(references)]) is Labels) == expected


def test_copies_of_a_row_do_not_share_a_label() -> None:
    assert not Labels.fits([("France?", "Paris"), ("Italy?", "Rome")] * 5)


@pytest.mark.parametrize(
    ("answer", "equals", "names"),
    [
        (" Card. ", "card", ["card", "card"]),
        ("card...", None, ["card", "card"]),
        ("Not card, but Card arrival.", None, ["card", "card arrival"]),
        ("cards, or card_linking", None, [None, None]),
        ("It's -1", None, ["-1", "-1"]),
        ("That's a 1", None, ["1", "1"]),
        ("这是正面的。", None, ["正面", "正面"]),
        ("", None, [None, None]),
    ],
)
def test_an_answer_equals_or_names_a_label(answer: str, equals: str | None, names: list[str | None]) -> None:
    labels = Labels(["card", "card arrival", "Card.", "1", "-1", "A", "正面"])
    assert (labels.get(answer), labels.find(answer)) == (equals, names)


@pytest.mark.parametrize("num_right", range(10, 20))
def test_with_two_labels_it_is_fishers_exact_test(num_right: int) -> None:
    """`num_right` of each label's 20 rows are right."""
    lines = [
        {"id": (label, row), "kind": "labels", "label": label, "named_labels": [label if row < num_right else other]}
        for label, other in ("ab", "ba")
        for row in range(20)
    ]
    table = [[num_right, 20 - num_right], [20 - num_right, num_right]]
    assert may_be_guessing(lines) == (stats.fisher_exact(table, alternative="greater").pvalue > 0.025)


@pytest.mark.integration
def test_a_random_guesser_rarely_passes() -> None:
    rng = np.random.default_rng(0)
    num_passed = 0
    for _ in range(300):
        pairs = rng.choice(list("abcd"), (40, 3), p=[0.4, 0.3, 0.2, 0.1])
        lines = [
            {"id": row, "kind": "labels", "label": label, "named_labels": guesses}
            for row, (label, *guesses) in enumerate(pairs)
        ]
        num_passed += not may_be_guessing(lines)
    assert num_passed <= 12


def test_guessing_withholds_only_its_own_datasets_loss() -> None:
    def score(nats: float, predicted: str | None) -> dict[str, list[dict[str, object]]]:
        losses = [{"id": row, "nats": nats, "tokens": 1} for row in range(20)]
        answers = [{"id": row, "label": "ab"[row % 2], "named_labels": [predicted], "chrf": 0} for row in range(20)]
        return {
            "gold-answers-answers": [line | {"exact_match": False, "kind": "labels"} for line in answers],
            "gold-answers": losses,
            "gold": losses,
        }

    results = summarize_results({"old": score(7, None), "new": score(1, "a")}, ["loss"])
    assert [(result.task, result.metric, result.verdict) for result in results] == [
        ("gold-answers-answers", "exact_match", "within noise"),
        ("gold-answers", "loss", "may be guessing"),
        ("gold", "loss", "better"),
    ]


def test_labels_get_exact_match_by_default(tiny_model_dir: Path, tmp_path: Path) -> None:
    rows = [{"prompt": f"Is {number} small?", "response": "yes" if number < 3 else "no"} for number in range(4)]
    files = [
        write_rows(tmp_path / "labels.jsonl", [*rows, {"prompt": "Well?", "response": ""}]),
        write_rows(tmp_path / "other.jsonl", [row | {"response": row["prompt"]} for row in rows]),
    ]
    result = raylm.evaluate(tiny_model_dir, data=files, sample_completions=0, output=tmp_path / "evals")
    assert [
        (each.task, each.metric, each.rows, each.chance) for each in result.results if each.metric != "perplexity"
    ] == [
        ("labels-answers", "exact_match", 4, 0.75),
        ("labels-answers", "f1", 4, None),
        ("labels", "loss", 4, None),
        ("other", "loss", 4, None),
    ]
    assert "labels: always answering yes would be right for 75.0% of the rows" in str(result)

"""Intervals and tests of paired comparisons: simulations, and values that SciPy 1.17 returns for the same data."""

import itertools
from dataclasses import astuple

import numpy as np
import pytest
from scipy import stats

from raylm.evaluation.comparison.statistics import (
    METRICS,
    compare_paired,
    compute_chance_accuracy,
    compute_sign_flip_p_value,
    correct_p_values,
    estimate_metric,
)

ACCURACY = METRICS["accuracy"]
LOSS = METRICS["loss"]
PERPLEXITY = METRICS["perplexity"]


def _lines(correct: np.ndarray) -> list[dict[str, bool]]:
    return [{"correct": bool(value)} for value in correct]


def _simulate(rng: np.random.Generator, rows: int, gain: float = 0.0) -> tuple[np.ndarray, np.ndarray]:
    """Answers of two models to the same questions, of which some are easy and some difficult for both."""
    difficulty = rng.random(rows)
    return rng.random(rows) < difficulty, rng.random(rows) < np.clip(difficulty + gain, 0, 1)


def test_equal_models_differ_significantly_in_five_percent_of_comparisons() -> None:
    rng = np.random.default_rng(0)
    pairs = [[_lines(side) for side in _simulate(rng, 400)] for _ in range(1000)]
    p_values = [compare_paired(ACCURACY, *pair).p_value for pair in pairs]
    assert 0.03 <= np.mean(np.array(p_values) < 0.05) <= 0.07


def test_intervals_contain_the_true_difference_in_95_percent_of_comparisons() -> None:
    rng = np.random.default_rng(1)
    gain = 0.1
    true = 0.1 - 0.1**2 / 2  # the difficulty cannot exceed 1
    found = [compare_paired(ACCURACY, *map(_lines, _simulate(rng, 200, gain))) for _ in range(1000)]
    assert 0.93 <= np.mean([one.low <= true <= one.high for one in found]) <= 0.97


@pytest.mark.parametrize(
    ("gained", "lost", "expected"),
    [(0, 0, 1.0), (3, 0, 0.25), (20, 0, 1.9073486e-06), (9, 14, 0.40487289), (300, 250, 0.036578746)],
)
def test_the_exact_test_is_the_binomial_test_of_the_changed_answers(gained: int, lost: int, expected: float) -> None:
    assert compute_sign_flip_p_value(np.repeat([1, -1, 0], [gained, lost, 5])) == pytest.approx(expected)


@pytest.mark.parametrize("gains", [[3, 1, 1, -2, 5, 0, 2, 4, -1], [8, -1, -1, -1], [2, -2], [-3, -3, -1, -7, -2, -1]])
def test_whole_groups_flip_their_signs(gains: list[int]) -> None:
    totals = [np.dot(signs, gains) for signs in itertools.product([1, -1], repeat=len(gains))]
    assert compute_sign_flip_p_value(np.array(gains)) == pytest.approx(np.mean(np.abs(totals) >= abs(sum(gains))))


@pytest.mark.parametrize("name", ["accuracy", "loss", "chrf"])
def test_copies_of_a_row_are_no_further_evidence(name: str) -> None:
    rng = np.random.default_rng(3)
    old, new = (
        [
            {"group": str(row), "correct": value < limit, "nats": value, "tokens": 1 + row % 3, "chrf": 100 * value}
            for row, value in enumerate(rng.random(20).tolist())
        ]
        for limit in (0.3, 0.7)
    )
    metric = METRICS[name]
    assert astuple(compare_paired(metric, old * 5, new * 5)) == pytest.approx(astuple(compare_paired(metric, old, new)))
    assert astuple(estimate_metric(metric, new * 5)) == pytest.approx(astuple(estimate_metric(metric, new)))


def test_rewards_of_0_or_1_are_a_proportion() -> None:
    old, new = ([{"reward": float(row < right), "correct": row < right} for row in range(40)] for right in (33, 40))
    assert estimate_metric(METRICS["reward"], new) == estimate_metric(ACCURACY, new)
    assert estimate_metric(METRICS["reward"], new).low == pytest.approx(0.912378, abs=1e-6)
    assert compare_paired(METRICS["reward"], old, new) == compare_paired(ACCURACY, old, new)


def test_intervals_of_losses_are_those_of_a_paired_test() -> None:
    rng = np.random.default_rng(2)
    before = rng.normal(3, 1, 400)
    after = rng.normal(2.95, 1, 400)
    old, new = ([{"nats": value, "tokens": 1} for value in side] for side in (before, after))
    found = compare_paired(LOSS, old, new)
    assert (found.low, found.high, found.p_value) == pytest.approx(
        (-0.232861, 0.045628, 0.187016), abs=1e-3
    )  # ttest_rel
    assert compare_paired(PERPLEXITY, old, new).value == pytest.approx(np.exp(after.mean()) - np.exp(before.mean()))


def test_ten_rewards_get_a_t_interval() -> None:
    """The normal distribution would call this difference significant, with p = 0.036."""
    rewards = [1.7, -0.3] * 5
    lines = [{"reward": reward} for reward in rewards]
    expected = stats.ttest_1samp(rewards, 0)
    difference = compare_paired(METRICS["reward"], [{"reward": 0}] * 10, lines)
    assert difference.p_value == pytest.approx(expected.pvalue)
    assert difference.p_value > 0.05
    for found in (difference, estimate_metric(METRICS["reward"], lines)):
        assert (found.low, found.high) == pytest.approx(tuple(expected.confidence_interval()))


def test_a_loss_counts_each_token_once() -> None:
    lines = [{"nats": 2.0, "tokens": 1}, {"nats": 1.0, "tokens": 2}]
    assert estimate_metric(LOSS, lines).value == 1.0
    assert estimate_metric(METRICS["loss_per_completion"], lines).value == 1.5


def test_an_interval_of_an_accuracy_is_wilsons() -> None:
    found = estimate_metric(ACCURACY, _lines(np.arange(50) < 48))
    assert (found.low, found.high) == pytest.approx((0.865399, 0.988961), abs=1e-6)


def test_equal_results_are_no_difference() -> None:
    lines = [{"nats": 2.0, "tokens": 1, "correct": True}] * 20
    for metric in (ACCURACY, LOSS):
        found = compare_paired(metric, lines, lines)
        assert (found.value, found.p_value) == (0.0, 1.0)


@pytest.mark.parametrize(("changes", "expected"), [([1] * 9, 1), ([1] * 10, 0)])
def test_the_t_test_needs_ten_rows(changes: list[float], expected: float) -> None:
    old = [{"nats": 2.0, "tokens": 1} for _ in changes]
    new = [{"nats": 2.0 + change, "tokens": 1} for change in changes]
    assert compare_paired(LOSS, old, new).p_value == expected


def test_p_values_are_corrected_for_their_number() -> None:
    assert correct_p_values([0.04, 0.01, 0.03]) == pytest.approx([0.06, 0.03, 0.06])


def test_chance_is_the_best_answer_without_reading_the_question() -> None:
    lines = [{"choices": "ABCD", "expected": expected} for expected in (2, 2, 2, 0)]
    assert compute_chance_accuracy(lines) == 0.75
    assert compute_chance_accuracy([{"choices": "ABCD", "expected": expected} for expected in range(4)]) == 0.25
    assert compute_chance_accuracy([{"choices": [str(number), "other"], "expected": 0} for number in range(4)]) == 0.5
    assert compute_chance_accuracy([{"nats": 1.0}]) is None


def test_intervals_stay_within_a_metrics_range() -> None:
    lines = [{"nats": value, "tokens": 1, "chrf": 100 - value, "reward": value} for value in (0, 0, 3)]
    assert (estimate_metric(LOSS, lines).low, estimate_metric(PERPLEXITY, lines).low) == (0, 1)
    assert estimate_metric(METRICS["chrf"], lines).high == 100
    assert compare_paired(METRICS["chrf"], [{"chrf": 0}] * 3, lines).high == 100
    assert estimate_metric(METRICS["reward"], lines).low < 0

"""Computes metrics, confidence intervals and paired comparisons between two models.

Both models answer the same questions, so the difference is measured for each question. Comparing two separate scores
would ignore that most questions are easy or difficult for both models, and would miss small improvements.
"""

import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Literal

import numpy as np

from raylm.errors import ConfigError, join_names
from raylm.evaluation.results import RowResult

Z = 1.959964
"""The normal quantile for 95% confidence intervals on accuracy."""
SIGNIFICANCE = 0.05
"""A difference with a p-value below this counts as better or worse. Anything else is within noise."""
MIN_ROWS = 10
"""Minimum number of rows for a verdict."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Metric:
    """A ratio of two sums over rows.

    Attributes:
        value: Key of the numerator in the result of a row.
        size: Key of the denominator. Without it, the metric is the mean of the rows.
        exp: Whether the metric is the exponential of the ratio.
        low: The smallest possible value.
        high: The largest possible value.
    """

    value: Literal["correct", "nats", "reward", "exact_match", "chrf", "finished", "wins"]
    size: Literal["tokens", "bytes"] | None = None
    exp: bool = False
    low: float = 0.0
    high: float = math.inf

    @property
    def is_accuracy(self) -> bool:
        """Whether rows are right or wrong."""
        return self.value in ("correct", "exact_match", "finished", "wins")

    @property
    def higher_is_better(self) -> bool:
        """Whether a higher value is better, unlike for a loss."""
        return self.value != "nats"


METRICS = {
    "accuracy": Metric(value="correct"),
    "loss": Metric(value="nats", size="tokens"),
    "perplexity": Metric(value="nats", size="tokens", exp=True, low=1.0),
    "loss_per_byte": Metric(value="nats", size="bytes"),
    "loss_per_completion": Metric(value="nats"),
    "reward": Metric(value="reward", low=-math.inf),
    "exact_match": Metric(value="exact_match"),
    "chrf": Metric(value="chrf", high=100.0),
    "finished": Metric(value="finished"),
    "win_rate": Metric(value="wins"),
}


@dataclass(frozen=True, slots=True)
class Estimate:
    """A value with its 95% confidence interval."""

    value: float
    low: float
    high: float


@dataclass(frozen=True, slots=True)
class Difference(Estimate):
    """The difference between two models (new - old).

    Attributes:
        p_value: The probability of a difference at least this large if the models were equally good.
    """

    p_value: float


def check_metrics(requested: Sequence[str], available: Collection[str]) -> None:
    """Raises ConfigError for a metric that no task has."""
    for name in requested:
        if name not in available:
            remedy = f"Use one of: {join_names(sorted(available))}."
            if name == "accuracy" and "reward" not in available:
                remedy = "For the share of correct answers to your data, set metrics=exact_match."
            raise ConfigError("metrics", f"none of these tasks or datasets has {name}.", remedy)


def estimate_metric(metric: Metric, lines: Sequence[RowResult]) -> Estimate:
    """Returns a metric of one model."""
    value, influence = _compute_ratio(metric, lines)
    count = len(lines)
    if metric.is_accuracy:  # Wilson's interval, which is also right near 0 and 1
        center = value + Z**2 / (2 * count)
        scale = 1 + Z**2 / count
        margin = Z * math.sqrt(value * (1 - value) / count + Z**2 / (4 * count**2))
        return Estimate(value, max(0.0, (center - margin) / scale), min(1.0, (center + margin) / scale))
    margin = _compute_t_margin(influence)
    return Estimate(value, max(metric.low, value - margin), min(metric.high, value + margin))


def compare_paired(metric: Metric, old: Sequence[RowResult], new: Sequence[RowResult]) -> Difference:
    """Compares two models on the same rows, given in the same order.

    Accuracy: exact McNemar test, and the interval of Agresti and Min (doi:10.1002/sim.1781). Other metrics: a paired
    t-test and its interval; that test is unreliable below MIN_ROWS, where the p-value is 1.
    """
    before, old_influence = _compute_ratio(metric, old)
    after, new_influence = _compute_ratio(metric, new)
    change = after - before
    if metric.is_accuracy:
        pairs = list(zip(old, new, strict=True))
        gained = sum(old_line[metric.value] < new_line[metric.value] for old_line, new_line in pairs)
        lost = sum(old_line[metric.value] > new_line[metric.value] for old_line, new_line in pairs)
        # Agresti and Min add half a row to each of the four cells of the table.
        count = len(pairs) + 2
        center = (gained - lost) / count
        margin = Z * math.sqrt(max(0.0, (gained + lost + 1) / count - center**2) / count)
        return Difference(
            change, max(-1.0, center - margin), min(1.0, center + margin), compute_mcnemar_p_value(gained, lost)
        )
    influence = new_influence - old_influence
    p_value = 1.0 if len(new) < MIN_ROWS else _run_t_test(change, influence)
    margin = _compute_t_margin(influence)
    span = metric.high - metric.low
    return Difference(change, max(-span, change - margin), min(span, change + margin), p_value)


def compare_with_chance(lines: Sequence[RowResult]) -> Difference:
    """Compares the accuracy on two-choice questions with 50%, using an exact binomial test."""
    score = estimate_metric(METRICS["accuracy"], lines)
    num_correct = sum(line["correct"] for line in lines)
    p_value = compute_mcnemar_p_value(num_correct, len(lines) - num_correct)
    return Difference(score.value - 0.5, score.low - 0.5, score.high - 0.5, p_value)


def compute_mcnemar_p_value(gained: int, lost: int) -> float:
    """Returns the two-sided p-value of the exact McNemar test: a binomial test of the rows that only one model answers
    correctly."""
    from scipy import stats

    return float(stats.binomtest(gained, gained + lost).pvalue) if gained + lost else 1.0


def correct_p_values(p_values: Sequence[float]) -> list[float]:
    """Adjusts p-values for multiple comparisons with Holm's method."""
    corrected = [0.0] * len(p_values)
    largest = 0.0
    for rank, index in enumerate(sorted(range(len(p_values)), key=lambda index: p_values[index])):
        largest = max(largest, min(1.0, (len(p_values) - rank) * p_values[index]))
        corrected[index] = largest
    return corrected


def compute_chance_accuracy(lines: Sequence[RowResult]) -> float | None:
    """Returns the accuracy of guessing: at random or, if all questions have the same choices, by always picking the
    most common answer. None for rows without choices."""
    sizes = [len(line.get("choices", ())) for line in lines]
    if min(sizes, default=0) < 2:
        return None
    random_accuracy = float(np.mean([1 / size for size in sizes]))
    counts = np.bincount([line["expected"] for line in lines])
    if counts.max() == len(lines) or any(line["choices"] != lines[0]["choices"] for line in lines):
        return random_accuracy
    return max(random_accuracy, float(counts.max() / len(lines)))


def _compute_t_margin(influence: np.ndarray) -> float:
    """Returns half the width of a 95% t interval."""
    from scipy import stats

    error = _compute_standard_error(influence)
    return error * float(stats.t.isf(SIGNIFICANCE / 2, len(influence) - 1)) if error else 0.0


def _run_t_test(change: float, influence: np.ndarray) -> float:
    """Returns the two-sided p-value of a paired difference."""
    from scipy import stats

    error = _compute_standard_error(influence)
    return 2 * float(stats.t.sf(abs(change) / error, len(influence) - 1)) if error else float(change == 0)


def _compute_ratio(metric: Metric, lines: Sequence[RowResult]) -> tuple[float, np.ndarray]:
    """Returns the metric, and how much each row contributes to its error (delta method)."""
    values = np.array([line[metric.value] for line in lines], np.float64)
    sizes = np.array([line[metric.size] if metric.size else 1 for line in lines], np.float64)
    ratio = values.sum() / sizes.sum()
    influence = (values - ratio * sizes) / sizes.mean()
    if metric.exp:
        return math.exp(ratio), influence * math.exp(ratio)
    return float(ratio), influence


def _compute_standard_error(influence: np.ndarray) -> float:
    return float(influence.std(ddof=1) / math.sqrt(len(influence))) if len(influence) > 1 else 0.0

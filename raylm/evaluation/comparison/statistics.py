"""Computes metrics, confidence intervals and paired comparisons between two models.

Both models answer the same questions, so the difference is measured for each question. Comparing two separate scores
would ignore that most questions are easy or difficult for both models, and would miss small improvements.

Every row counts toward a score, but rows with the same `group`, such as one prompt's references, rise and fall
together. So intervals and tests treat each group as one observation.
"""

import math
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Literal, get_args

import numpy as np

from raylm.config.evaluation import CALL_METRICS
from raylm.errors import ConfigError, join_names
from raylm.evaluation.comparison.item_scores import ItemScore, compute_item_score
from raylm.evaluation.kinds.detection import find_most_common_answer
from raylm.evaluation.results import RowResult

Z = 1.959964
"""The normal quantile for 95% confidence intervals on accuracy."""
SIGNIFICANCE = 0.05
"""A difference with a p-value below this counts as better or worse. Anything else is within noise."""
MIN_ROWS = 10
"""Minimum number of independent rows for a verdict."""
_Fault = Literal["missed_call", "unwanted_call", "invalid_call"]
_Accuracy = Literal["correct", "exact_match", "parses", "right_tool", "finished", "wins", _Fault]


@dataclass(frozen=True, slots=True, kw_only=True)
class Metric:
    """A ratio of two sums over rows, or a score of their items.

    Attributes:
        value: Key of the numerator in the result of a row.
        size: Key of the denominator. Without it, the metric is the mean of the rows.
        item_score: What to compute from `item_counts`.
        exp: Whether the metric is the exponential of the ratio.
        is_partial: Whether it only covers the rows whose reference allows it.
        low: The smallest possible value.
        high: The largest possible value.
    """

    value: Literal[
        _Accuracy, "chrf", "bleu", "rouge_l", "nats", "reward", "item_counts", "right_fields", "right_arguments"
    ]
    size: Literal["tokens", "bytes", "fields", "arguments"] | None = None
    item_score: ItemScore | None = None
    exp: bool = False
    is_partial: bool = False
    low: float = 0.0
    high: float = math.inf

    @property
    def is_accuracy(self) -> bool:
        """Whether rows are right or wrong."""
        return self.value in get_args(_Accuracy)

    @property
    def is_share(self) -> bool:
        """Whether it's shown as a percentage."""
        return self.is_accuracy or self.high == 1

    @property
    def higher_is_better(self) -> bool:
        """Whether a higher value is better, unlike for a loss or a share of faults."""
        return self.value not in ("nats", *get_args(_Fault))


METRICS = {
    "accuracy": Metric(value="correct"),
    "loss": Metric(value="nats", size="tokens"),
    "perplexity": Metric(value="nats", size="tokens", exp=True, low=1.0),
    "loss_per_byte": Metric(value="nats", size="bytes"),
    "loss_per_completion": Metric(value="nats"),
    "reward": Metric(value="reward", low=-math.inf),
    "exact_match": Metric(value="exact_match"),
    "precision": Metric(value="item_counts", item_score="precision", high=1.0),
    "recall": Metric(value="item_counts", item_score="recall", high=1.0),
    "f1": Metric(value="item_counts", item_score="f1", high=1.0),
    "parses": Metric(value="parses"),
    "field_accuracy": Metric(value="right_fields", size="fields", high=1.0),
    "right_tool": Metric(value="right_tool"),
    "argument_accuracy": Metric(value="right_arguments", size="arguments", is_partial=True, high=1.0),
    "missed_calls": Metric(value="missed_call", is_partial=True),
    "unwanted_calls": Metric(value="unwanted_call", is_partial=True),
    "invalid_calls": Metric(value="invalid_call"),
    "chrf": Metric(value="chrf", high=100.0),
    "bleu": Metric(value="bleu", high=100.0),
    "rouge_l": Metric(value="rouge_l", high=100.0),
    "finished": Metric(value="finished"),
    "win_rate": Metric(value="wins"),
}
_NEEDS = {
    **dict.fromkeys(("precision", "recall", "f1"), "labels, JSON objects or lists"),
    "parses": "JSON objects or lists",
    "field_accuracy": "JSON objects",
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
            elif name in CALL_METRICS:
                remedy = "It needs rows that offer tools, with turns that it applies to. Remove it."
            elif name in _NEEDS and "chrf" in available:
                remedy = f"It needs references that are {_NEEDS[name]}. {remedy}"
            raise ConfigError("metrics", f"none of these tasks or datasets has {name}.", remedy)


def estimate_metric(metric: Metric, lines: Sequence[RowResult]) -> Estimate:
    """Returns a metric of one model. A proportion gets Wilson's interval, which is also right near 0 and 1."""
    value, left_out = _compute_ratio(metric, lines)
    if _is_proportion(metric, lines):
        count = _count_effective_groups(lines)
        center = value + Z**2 / (2 * count)
        scale = 1 + Z**2 / count
        margin = Z * math.sqrt(value * (1 - value) / count + Z**2 / (4 * count**2))
        return Estimate(value, max(0.0, (center - margin) / scale), min(1.0, (center + margin) / scale))
    margin = _compute_t_margin(_compute_standard_error(left_out), _count_effective_groups(lines))
    return Estimate(value, max(metric.low, value - margin), min(metric.high, value + margin))


def compare_paired(metric: Metric, old: Sequence[RowResult], new: Sequence[RowResult]) -> Difference:
    """Compares two models on the same rows, given in the same order.

    Proportions: an exact sign-flip test, and the interval of Agresti and Min (doi:10.1002/sim.1781). Other metrics: a
    paired t-test and its interval, with the jackknife's standard error (arXiv:2205.03285). That test is
    unreliable below MIN_ROWS groups, where the p-value is 1.
    """
    before, old_left_out = _compute_ratio(metric, old)
    after, new_left_out = _compute_ratio(metric, new)
    change = after - before
    if _is_proportion(metric, [*old, *new]):
        gains = _sum_groups(new, _list_values(metric, new) - _list_values(metric, old))
        low, high = _estimate_gain(gains, _measure_groups(new))
        return Difference(change, low, high, compute_sign_flip_p_value(gains))
    error = _compute_standard_error(new_left_out - old_left_out)
    count = _count_effective_groups(new)
    p_value = 1.0 if count_groups(new) < MIN_ROWS else _run_t_test(change, error, count)
    margin = _compute_t_margin(error, count)
    span = metric.high - metric.low
    return Difference(change, max(-span, change - margin), min(span, change + margin), p_value)


def compare_with_chance(lines: Sequence[RowResult]) -> Difference:
    """Compares the accuracy on two-choice questions with 50%, using an exact sign-flip test."""
    score = estimate_metric(METRICS["accuracy"], lines)
    p_value = compute_sign_flip_p_value(_sum_groups(lines, [1 if line["correct"] else -1 for line in lines]))
    return Difference(score.value - 0.5, score.low - 0.5, score.high - 0.5, p_value)


def count_groups(lines: Sequence[RowResult]) -> int:
    """Returns the number of independent observations."""
    return len(_measure_groups(lines))


def compute_sign_flip_p_value(gains: np.ndarray) -> float:
    """Returns how often flipping each gain's sign at random gives a total that's at least as far from zero.

    Args:
        gains: (groups,) whole numbers: how many more of a group's rows the new model gets right. If each group is one
            row, this is the exact McNemar test.
    """
    from scipy import signal, stats

    probabilities = np.ones(1)  # of each sum of the positive gains
    for size, count in Counter(abs(int(gain)) for gain in gains if gain).items():
        added = np.zeros(size * count + 1)
        added[::size] = stats.binom.pmf(range(count + 1), count, 0.5)
        probabilities = signal.convolve(probabilities, added)
    smaller_sum = int(min(gains[gains > 0].sum(), -gains[gains < 0].sum()))
    return float(np.clip(2 * probabilities[: smaller_sum + 1].sum(), 0, 1))


def correct_p_values(p_values: Sequence[float]) -> list[float]:
    """Adjusts p-values for multiple comparisons with Holm's method."""
    corrected = [0.0] * len(p_values)
    largest = 0.0
    for rank, index in enumerate(sorted(range(len(p_values)), key=lambda index: p_values[index])):
        largest = max(largest, min(1.0, (len(p_values) - rank) * p_values[index]))
        corrected[index] = largest
    return corrected


def compute_chance_accuracy(lines: Sequence[RowResult]) -> float | None:
    """Returns the accuracy of guessing: at random or, if all questions have the same choices or references often
    repeat, by always picking the most common answer. None for other rows."""
    if most_common := find_most_common_answer(lines):
        return most_common[1]
    sizes = [len(line.get("choices", ())) for line in lines]
    if min(sizes, default=0) < 2:
        return None
    random_accuracy = float(np.mean([1 / size for size in sizes]))
    counts = np.bincount([line["expected"] for line in lines])
    if counts.max() == len(lines) or any(line["choices"] != lines[0]["choices"] for line in lines):
        return random_accuracy
    return max(random_accuracy, float(counts.max() / len(lines)))


def _is_proportion(metric: Metric, lines: Sequence[RowResult]) -> bool:
    return metric.is_accuracy or (metric.value == "reward" and all(line["reward"] in (0, 1) for line in lines))


def _estimate_gain(gains: np.ndarray, sizes: np.ndarray) -> tuple[float, float]:
    """Agresti and Min add half an observation to each of the four outcomes. Here, that's half an average group."""
    added = sizes.mean()
    count = sizes.sum() + 2 * added
    center = float(gains.sum() / count)
    squares = ((gains - center * sizes) ** 2).sum() + added**2 * (1 + 2 * center**2)
    margin = Z * math.sqrt(squares) / float(count)
    return max(-1.0, center - margin), min(1.0, center + margin)


def _compute_t_margin(error: float, count: float) -> float:
    """Returns half the width of a 95% t interval."""
    from scipy import stats

    return error * float(stats.t.isf(SIGNIFICANCE / 2, max(1, count - 1))) if error else 0.0


def _run_t_test(change: float, error: float, count: float) -> float:
    """Returns the two-sided p-value of a paired difference."""
    from scipy import stats

    return 2 * float(stats.t.sf(abs(change) / error, max(1, count - 1))) if error else float(change == 0)


def _compute_ratio(metric: Metric, lines: Sequence[RowResult]) -> tuple[float, np.ndarray]:
    """Returns the metric, and (groups,) what it would be without each group."""
    if metric.item_score:
        return compute_item_score(metric.item_score, lines)
    values = _sum_groups(lines, _list_values(metric, lines))
    sizes = _sum_groups(lines, [line[metric.size] if metric.size else 1 for line in lines])
    ratio = float(values.sum() / max(1, sizes.sum()))
    left_out = (values.sum() - values) / np.maximum(1, sizes.sum() - sizes)
    return (math.exp(ratio), np.exp(left_out)) if metric.exp else (ratio, left_out)


def _list_values(metric: Metric, lines: Sequence[RowResult]) -> np.ndarray:
    """Returns (rows,) float64: the numerators of a ratio."""
    return np.array([line[metric.value] for line in lines], np.float64)


def _compute_standard_error(left_out: np.ndarray) -> float:
    return math.sqrt((len(left_out) - 1) * left_out.var())


def _count_effective_groups(lines: Sequence[RowResult]) -> float:
    """Returns Kish's effective sample size, which is below the number of groups if a few of them have most rows."""
    sizes = _measure_groups(lines)
    return float(sizes.sum() ** 2 / (sizes**2).sum())


def _measure_groups(lines: Sequence[RowResult]) -> np.ndarray:
    return _sum_groups(lines, [1] * len(lines))


def _sum_groups(lines: Sequence[RowResult], values: Sequence[float] | np.ndarray) -> np.ndarray:
    """Returns (groups,) float64, given a value for each line."""
    numbers: dict[str | int, int] = {}
    groups = [numbers.setdefault(line.get("group", position), len(numbers)) for position, line in enumerate(lines)]
    return np.bincount(groups, np.array(values, np.float64))

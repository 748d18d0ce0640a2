"""Computes precision, recall and F1 from the rows' `item_counts`, as scikit-learn does.

Each class gets the score of its totals, and the result is their mean. Labels are classes, which gives macro averages,
while the items of lists and objects are all in one class, which gives micro averages. Dividing by zero gives 0.
"""

from collections import defaultdict
from collections.abc import Hashable, Mapping, Sequence
from typing import Literal

import numpy as np

from raylm.evaluation.results import ItemCounts, RowResult

ItemScore = Literal["precision", "recall", "f1"]


def compute_item_score(score: ItemScore, lines: Sequence[RowResult]) -> tuple[float, np.ndarray]:
    """Returns the score, and (groups,) what it would be without each group, in the order of their first rows."""
    totals: dict[str, np.ndarray] = defaultdict(lambda: np.zeros(3))
    groups: dict[Hashable, dict[str, np.ndarray]] = defaultdict(lambda: defaultdict(lambda: np.zeros(3)))
    for position, line in enumerate(lines):
        group = groups[line.get("group", position)]
        for name, counts in line["item_counts"].items():
            totals[name] += counts
            group[name] += counts
    everything = _sum_classes(score, totals)
    left_out = []
    for group in groups.values():
        before = {name: totals[name] for name in group}
        after = {name: totals[name] - counts for name, counts in group.items()}
        left_out.append(_average(everything - _sum_classes(score, before) + _sum_classes(score, after)))
    return _average(everything), np.array(left_out)


def assume_all_found(counts: ItemCounts) -> ItemCounts:
    """Returns a row's counts if its answer had been right."""
    return {name: (expected, expected, expected) for name, (_, _, expected) in counts.items()}


def assume_none_found(counts: ItemCounts) -> ItemCounts:
    """Returns a row's counts if its answer had had as many items as it should, all of them wrong."""
    return {name: (0, max(answered, expected), expected) for name, (_, answered, expected) in counts.items()}


def _sum_classes(score: ItemScore, classes: Mapping[str, np.ndarray]) -> np.ndarray:
    """Returns the sum of the scores of the classes that occur, and their number."""
    scores = [_score_class(score, *counts) for counts in classes.values() if counts.any()]
    return np.array([sum(scores), len(scores)])


def _score_class(score: ItemScore, found: float, answered: float, expected: float) -> float:
    size = {"precision": answered, "recall": expected, "f1": (answered + expected) / 2}[score]
    return found / size if size else 0.0


def _average(total_and_count: np.ndarray) -> float:
    total, count = total_and_count
    return float(total / count) if count else 0.0

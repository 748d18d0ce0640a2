"""Tests whether a model's answers fit their own references any better than they fit other rows'."""

from collections.abc import Collection, Hashable, Sequence

import numpy as np

_NUM_SHUFFLES = 2000
_NUM_FIRST_SHUFFLES = 200
"""If none of these comes close, the rest wouldn't change the outcome."""
_MAX_LUCKY_SHARE = 0.025
"""How often a guesser may pass the test: as often as an equal model may be called better."""

Items = Collection[Hashable]


def fits_shuffled_references(references: Sequence[Items], *readings: Sequence[Items]) -> bool:
    """Returns whether answers share no more items with their own references than with shuffled ones.

    This permutation test is blind to class imbalance, so a useful classifier passes even if it scores below the most
    common label.

    Args:
        references: The items of each row's reference, such as its label, fields or words.
        readings: The items of each row's answer. If there are several ways to read the answers, the best one counts.
    """
    numbers = {item: number for number, item in enumerate(dict.fromkeys(item for row in references for item in row))}

    def list_pairs(rows: Sequence[Items]) -> np.ndarray:
        pairs = [(row, numbers[item]) for row, items in enumerate(rows) for item in set(items) if item in numbers]
        return np.array(pairs, np.int64).reshape(-1, 2).T

    expected_rows, expected_items = list_pairs(references)
    expected = expected_rows * len(numbers) + expected_items
    answered = [list_pairs(reading) for reading in readings]

    def count_matches(order: np.ndarray) -> int:
        return max(int(np.isin(order[rows] * len(numbers) + items, expected).sum()) for rows, items in answered)

    num_matches = count_matches(np.arange(len(references)))
    rng = np.random.default_rng(0)
    num_as_good = 0
    for number in range(_NUM_SHUFFLES):
        num_as_good += count_matches(rng.permutation(len(references))) >= num_matches
        if num_as_good > _MAX_LUCKY_SHARE * _NUM_SHUFFLES:
            return True
        if number == _NUM_FIRST_SHUFFLES and not num_as_good:
            break
    return False

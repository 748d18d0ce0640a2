import math

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raylm.data.batching.micro_batches import estimate_time
from raylm.data.batching.packing import pack_best_fit, pack_rounds, sum_by_bin

LENGTHS = st.lists(st.integers(1, 64), min_size=1, max_size=200).map(lambda values: np.array(values, np.int32))


@given(LENGTHS)
def test_best_fit_uses_every_sequence_once_within_capacity(lengths: np.ndarray) -> None:
    rows = pack_best_fit(lengths, 64)
    assert sorted(member for row in rows for member in row) == list(range(len(lengths)))
    assert all(lengths[row].sum() <= 64 for row in rows)


def test_best_fit_takes_the_fullest_row_that_still_fits() -> None:
    assert pack_best_fit(np.array([6, 5, 4, 3, 2]), 10) == [[0, 2], [1, 3, 4]]


def test_micro_batches_are_almost_full_with_conversations_of_usual_lengths() -> None:
    lengths = np.random.default_rng(0).gamma(2.0, 70.0, 5000).astype(np.int32).clip(5, 1024)
    assert lengths.sum() / (len(pack_best_fit(lengths, 1024)) * 1024) > 0.97


@given(LENGTHS, st.integers(1, 200), st.integers(1, 9))
def test_balancing_needs_no_more_rounds_or_time_than_best_fit(sizes: np.ndarray, capacity: int, ranks: int) -> None:
    costs = sizes * (1 + sizes / 64)
    bins = pack_rounds(sizes, costs, capacity=capacity, world_size=ranks)
    tightest = pack_best_fit(sizes, capacity)
    assert sorted(item for members in bins for item in members) == list(range(len(sizes)))
    assert all(sizes[members].sum() <= capacity or len(members) == 1 for members in bins)
    assert math.ceil(len(bins) / ranks) <= math.ceil(len(tightest) / ranks)
    assert estimate_time(sum_by_bin(costs, bins), ranks) <= estimate_time(sum_by_bin(costs, tightest), ranks)


def test_a_round_takes_as_long_as_its_costliest_micro_batch() -> None:
    assert estimate_time([1, 9, 4, 8, 3], 2) == 9 + 4 + 1


@pytest.mark.parametrize(("ranks", "min_busy"), [(8, 0.98), (64, 0.9)])
def test_ranks_get_similar_work(ranks: int, min_busy: float) -> None:
    sizes = np.random.default_rng(0).lognormal(6.1, 0.9, 540).astype(np.int64).clip(5, 4096)
    bins = pack_rounds(sizes, sizes, capacity=4096, world_size=ranks)
    assert sizes.sum() / ranks / estimate_time(sum_by_bin(sizes, bins), ranks) > min_busy

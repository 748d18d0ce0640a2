from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raylm.data.batching.reader import StepReader
from raylm.data.batching.sampler import BatchOrder, count_epoch_examples
from raylm.data.tokenization.table import SourceWeights
from tests.data.support import make_length_table, make_token_table

ORDER = BatchOrder(4, 6, (3, 3))


def test_the_order_differs_between_epochs_windows_and_seeds() -> None:
    orders = set()
    for seed, epoch, window in np.ndindex(3, 3, 3):
        order = replace(ORDER, seed=seed)
        orders.add(tuple(order.list_examples(make_length_table([8] * 50), epoch=epoch, window=window)))
    assert len(orders) == 27


def test_steps_cover_each_epoch_once_with_a_short_last_batch() -> None:
    batches = list(StepReader(make_token_table(range(10)), ORDER).iter_steps())
    assert [batch.epoch for batch in batches] == [0] * 3 + [1] * 3
    assert [len(batch.rows) for batch in batches] == [4, 4, 2] * 2
    first, second = (np.concatenate([batch.rows for batch in part]).tolist() for part in (batches[:3], batches[3:]))
    assert sorted(first) == sorted(second) == list(range(10))
    assert first != second


@given(st.lists(st.integers(1, 64), max_size=50), st.integers(0, 5), st.integers(0, 3))
def test_the_order_does_not_depend_on_the_lengths(lengths: list[int], seed: int, epoch: int) -> None:
    order = replace(ORDER, seed=seed)
    examples = order.list_examples(make_length_table(lengths), epoch=epoch).tolist()
    assert examples == order.list_examples(make_length_table([1] * len(lengths)), epoch=epoch).tolist()
    assert sorted(examples) == list(range(len(lengths)))


def test_without_shuffling_the_order_of_the_files_is_kept() -> None:
    assert replace(ORDER, shuffle=False).list_examples(make_length_table([5, 7, 3]), epoch=4).tolist() == [0, 1, 2]


def test_shuffling_forgets_the_order_of_the_files() -> None:
    examples = ORDER.list_examples(make_length_table([8] * 100_000), epoch=0)
    assert abs(np.corrcoef(examples[:-1], examples[1:])[0, 1]) < 0.05


def _uses(weights: SourceWeights, epoch: int, *, shuffle: bool = True) -> np.ndarray:
    """Returns how often an epoch uses each sequence."""
    table = make_length_table([8] * len(weights.sources), weights)
    return np.bincount(replace(ORDER, shuffle=shuffle).list_examples(table, epoch=epoch), minlength=len(table.lengths))


def test_weights_are_uses_in_an_epoch() -> None:
    weights = SourceWeights(np.repeat(np.arange(4), 25), np.array([1.0, 2.0, 0.5, 1.5]))
    for epoch in (3, 0, 1):  # in any order, so that a resumed run takes the same
        uses = _uses(weights, epoch).reshape(4, 25)
        assert uses[0].tolist() == [1] * 25
        assert uses[1].tolist() == [2] * 25
        assert (uses[2].sum(), uses[2].max()) == (12 + (epoch + 1) % 2, 1)
        assert (uses[3].sum(), set(uses[3])) == (25 + 12 + (epoch + 1) % 2, {1, 2})


@pytest.mark.parametrize(("weight", "epochs"), [(0.5, 2), (0.1, 10), (0.75, 4), (1.25, 4)])
@pytest.mark.parametrize("shuffle", [True, False])
def test_fractions_use_every_sequence_equally_often(weight: float, epochs: int, shuffle: bool) -> None:
    """Each dataset is counted separately, even if two have the same weight."""
    weights = SourceWeights(np.repeat(np.arange(2), 100), np.array([weight, weight]))
    uses = [_uses(weights, epoch, shuffle=shuffle) for epoch in range(epochs)]
    assert set(sum(uses)) == {round(weight * epochs)}
    assert {int(part.sum()) for epoch in uses for part in epoch.reshape(2, 100)} == {round(100 * weight)}
    assert uses[0].tolist() != uses[1].tolist()


@pytest.mark.parametrize(("weight", "num_epochs"), [(0.25, 4), (0.5, 2), (1.1, 10)])
@pytest.mark.parametrize("rows_per_window", [1, 3])
def test_a_fraction_of_a_dataset_is_used_over_all_windows(weight: float, num_epochs: int, rows_per_window: int) -> None:
    """Each epoch has the right number of rows, and all epochs together use each row equally often."""
    lengths = np.full(rows_per_window, 8)
    uses = np.zeros((num_epochs, 23, rows_per_window), np.int64)
    for epoch, window in np.ndindex(num_epochs, 23):
        rows_before = np.array([window * rows_per_window])
        weights = SourceWeights(np.zeros(rows_per_window, np.int32), np.array([weight]), rows_before)
        examples = ORDER.list_examples(make_length_table(lengths, weights), epoch=epoch, window=window)
        uses[epoch, window] = np.bincount(examples, minlength=rows_per_window)
    assert uses.sum(axis=(1, 2)) == pytest.approx(23 * rows_per_window * weight, abs=1)
    assert (uses.sum(axis=0) == round(weight * num_epochs)).all()


def test_the_turns_of_a_conversation_are_one_example() -> None:
    """Four conversations, each used 1.5 times per epoch."""
    table = make_length_table([6, 0, 0, 7, 30, 0, 8, 0], SourceWeights(np.zeros(8, int), np.array([1.5])))
    steps = StepReader(table, BatchOrder(1, 12, (6, 6))).iter_steps()
    assert sorted(step.rows.tolist() for step in steps) == sorted([[0, 1, 2], [3], [4, 5], [6, 7]] * 3)


@given(st.lists(st.tuples(st.integers(0, 20), st.floats(0.01, 3), st.integers(0, 99)), min_size=1), st.integers(0, 9))
def test_an_epoch_can_be_counted_without_listing_it(datasets: list[tuple[int, float, int]], epoch: int) -> None:
    """Each example has two turns. A window may have none from some dataset."""
    counts, by_source, rows_before = map(np.array, zip(*datasets, strict=True))
    weights = SourceWeights(np.arange(len(counts)).repeat(2 * counts), by_source, rows_before)
    table = make_length_table([8, 0] * counts.sum(), weights)
    assert table.count_examples() == counts.tolist()
    assert count_epoch_examples(table.count_examples(), weights, epoch) == len(ORDER.list_examples(table, epoch=epoch))

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raylm.data.batching.packing import pack_best_fit, plan_epoch
from raylm.data.tokenization.table import SourceWeights

LENGTHS = st.lists(st.integers(1, 64), min_size=1, max_size=200).map(lambda values: np.array(values, np.int32))


@given(LENGTHS)
def test_best_fit_uses_every_sequence_once_within_capacity(lengths: np.ndarray) -> None:
    rows = pack_best_fit(lengths, 64)
    assert sorted(member for row in rows for member in row) == list(range(len(lengths)))
    assert all(lengths[row].sum() <= 64 for row in rows)


def test_best_fit_takes_the_fullest_row_that_still_fits() -> None:
    assert pack_best_fit(np.array([6, 5, 4, 3, 2]), 10) == [[0, 2], [1, 3, 4]]


@given(LENGTHS, st.integers(0, 5), st.integers(0, 3), st.booleans(), st.booleans())
def test_an_epoch_is_a_function_of_its_arguments(
    lengths: np.ndarray, seed: int, epoch: int, packing: bool, shuffle: bool
) -> None:
    plans = [
        plan_epoch(lengths, max_seq_len=64, packing=packing, shuffle=shuffle, seed=seed, epoch=epoch) for _ in range(2)
    ]
    assert plans[0].sequences.tolist() == plans[1].sequences.tolist()
    assert plans[0].offsets.tolist() == plans[1].offsets.tolist()
    assert sorted(plans[0].sequences.tolist()) == list(range(len(lengths)))


def test_padding_is_small_on_conversations_of_usual_lengths() -> None:
    lengths = np.random.default_rng(0).gamma(2.0, 70.0, 5000).astype(np.int32).clip(5, 1024)
    plan = plan_epoch(lengths, max_seq_len=1024, packing=True, shuffle=True, seed=0, epoch=0)
    assert lengths.sum() / (plan.num_packed_sequences * 1024) > 0.97


def test_without_shuffling_the_order_of_the_files_is_kept() -> None:
    plan = plan_epoch(np.array([5, 7, 3]), max_seq_len=8, packing=False, shuffle=False, seed=0, epoch=4)
    assert plan.sequences.tolist() == [0, 1, 2]
    assert plan.num_packed_sequences == 3


def test_shuffling_forgets_the_order_of_the_files() -> None:
    """For 100,000 rows sorted by length, the lengths of neighboring rows in the shuffled order do not correlate."""
    lengths = np.sort(np.random.default_rng(0).integers(10, 1000, 100_000))
    for packing in (False, True):
        plan = plan_epoch(lengths, max_seq_len=1024, packing=packing, shuffle=True, seed=0, epoch=0)
        shuffled = lengths[plan.sequences]
        means = np.add.reduceat(shuffled, plan.offsets[:-1]) / np.diff(plan.offsets)
        assert abs(np.corrcoef(means[:-1], means[1:])[0, 1]) < 0.05
        assert np.corrcoef(shuffled[:-1], shuffled[1:])[0, 1] < 0.05  # packing sets long beside short


def _uses(weights: SourceWeights, epoch: int, *, shuffle: bool = True) -> np.ndarray:
    """Returns how often an epoch uses each sequence."""
    lengths = np.full(len(weights.sources), 8)
    plan = plan_epoch(lengths, max_seq_len=32, packing=True, shuffle=shuffle, seed=0, epoch=epoch, weights=weights)
    return np.bincount(plan.sequences, minlength=len(lengths))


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
    """Each dataset is counted separately, also if two have the same weight."""
    weights = SourceWeights(np.repeat(np.arange(2), 100), np.array([weight, weight]))
    uses = [_uses(weights, epoch, shuffle=shuffle) for epoch in range(epochs)]
    assert set(sum(uses)) == {round(weight * epochs)}
    assert {int(part.sum()) for epoch in uses for part in epoch.reshape(2, 100)} == {round(100 * weight)}
    assert uses[0].tolist() != uses[1].tolist()


@pytest.mark.parametrize("packing", [True, False])
def test_the_turns_of_a_conversation_are_packed_and_weighted_together(packing: bool) -> None:
    """Four conversations, of which one is longer than a packed sequence. Each is used 1.5 times per epoch."""
    lengths = np.array([6, 0, 0, 7, 30, 0, 8, 0])
    weights = SourceWeights(np.zeros(8, int), np.array([1.5]))
    packed = []
    for epoch in range(2):
        plan = plan_epoch(lengths, max_seq_len=10, packing=packing, shuffle=True, seed=0, epoch=epoch, weights=weights)
        packed += [members.tolist() for members in np.split(plan.sequences, plan.offsets[1:-1])]
    assert sorted(packed) == sorted([[0, 1, 2], [3], [4, 5], [6, 7]] * 3)

import numpy as np
import pytest

from raylm.data.batching.reader import StepReader
from raylm.data.batching.sampler import PackingOptions, plan_run
from raylm.data.tokenization.table import SourceWeights
from tests.data.support import make_token_table

OPTIONS = PackingOptions(8, packing=True, shuffle=True, seed=0)


def test_the_order_differs_between_epochs_windows_and_seeds() -> None:
    orders = set()
    for seed, epoch, window in np.ndindex(3, 3, 3):
        options = PackingOptions(8, packing=True, shuffle=True, seed=seed)
        orders.add(tuple(options.plan_window(np.full(50, 8), None, epoch=epoch, window=window).sequences))
    assert len(orders) == 27


def test_steps_cover_each_epoch_once_with_a_short_last_batch() -> None:
    order = plan_run(np.full(10, 8), OPTIONS, num_epochs=2, global_batch_size=4)
    assert (order.num_steps, order.steps_per_epoch) == (6, (3, 3))
    assert order.compute_mean_per_step(np.full(10, 8)) == pytest.approx(80 / 3)
    batches = list(StepReader(make_token_table(range(10)), order).iter_steps())
    assert [batch.epoch for batch in batches] == [0] * 3 + [1] * 3
    assert [len(batch.rows) for batch in batches] == [4, 4, 2] * 2
    first, second = (np.concatenate([batch.rows for batch in part]).tolist() for part in (batches[:3], batches[3:]))
    assert sorted(first) == sorted(second) == list(range(10))
    assert first != second


def test_max_steps_plans_no_epoch_it_never_reaches() -> None:
    order = plan_run(np.full(10, 8), OPTIONS, num_epochs=9, global_batch_size=4, max_steps=4)
    assert (order.num_steps, len(order.epochs)) == (4, 2)


@pytest.mark.parametrize(("weight", "num_epochs"), [(0.25, 4), (0.5, 2), (1.1, 10)])
@pytest.mark.parametrize("rows_per_window", [1, 3])
def test_a_fraction_of_a_dataset_is_used_over_all_windows(weight: float, num_epochs: int, rows_per_window: int) -> None:
    """Each epoch has the right number of rows, and all epochs together use each row equally often."""
    lengths = np.full(rows_per_window, 8)
    uses = np.zeros((num_epochs, 23, rows_per_window), np.int64)
    for epoch, window in np.ndindex(num_epochs, 23):
        rows_before = np.array([window * rows_per_window])
        weights = SourceWeights(np.zeros(rows_per_window, np.int32), np.array([weight]), rows_before)
        plan = OPTIONS.plan_window(lengths, weights, epoch=epoch, window=window)
        uses[epoch, window] = np.bincount(plan.sequences, minlength=rows_per_window)
    assert uses.sum(axis=(1, 2)) == pytest.approx(23 * rows_per_window * weight, abs=1)
    assert (uses.sum(axis=0) == round(weight * num_epochs)).all()

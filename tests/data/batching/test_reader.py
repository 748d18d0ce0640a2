"""Several windows give the same steps as one list of all their examples, however they're read."""

from collections.abc import Iterable
from itertools import islice

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raylm.data.batching.reader import StepRows, split_by_tokens
from raylm.data.batching.sampler import WindowStart
from raylm.data.tokenization.table import gather_sequences
from raylm.errors import DataError
from tests.data.batching.support import WindowedRun
from tests.data.support import make_length_table

RUNS = st.builds(
    WindowedRun,
    sizes=st.lists(st.integers(0, 6), min_size=1, max_size=5).filter(any),
    global_batch_size=st.sampled_from([1, 2, 3, 4, 6]),
    num_epochs=st.integers(1, 3),
    max_steps=st.none() | st.integers(1, 8),
)


def _describe(steps: Iterable[StepRows]) -> list[tuple[int, list[int]]]:
    """Returns steps in the form of `WindowedRun.list_steps`."""
    return [(step.epoch, [int(ids[0]) for ids in gather_sequences(step.table, step.rows).input_ids]) for step in steps]


@pytest.mark.integration
@given(RUNS, st.data())
def test_a_run_has_the_steps_of_all_windows_from_any_start(run: WindowedRun, data: st.DataObject) -> None:
    """A checkpoint stores the start, while the reader may be any number of steps ahead."""
    expected = run.list_steps()
    reader = run.open()
    assert _describe(reader.iter_steps()) == expected
    once_per_epoch = list(range(1, len(run.sizes))) * (expected[-1][0] + 1)
    assert run.fetched == once_per_epoch[: len(run.fetched)]
    step = data.draw(st.integers(0, reader.order.num_steps))
    for read_steps in (0, step, reader.order.num_steps):
        earlier = run.open()
        list(islice(earlier.iter_steps(), read_steps))
        resumed = run.open(earlier.find_start(step))
        assert _describe(resumed.iter_steps(start_step=step)) == expected[step:]


@settings(max_examples=50)
@given(RUNS, st.data())
def test_steps_can_be_read_in_any_order(run: WindowedRun, data: st.DataObject) -> None:
    expected = run.list_steps()
    reader = run.open()
    for step in data.draw(st.lists(st.integers(0, len(expected) - 1), max_size=8)):
        assert _describe([reader.get_step(step)]) == [expected[step]]
        assert expected[step][1][0] in reader.get_table(step).digests


def test_a_resumed_run_reads_no_earlier_window() -> None:
    run = WindowedRun([3, 3, 3], 2, num_epochs=2)
    reader = run.open()
    list(reader.iter_steps())
    starts = [(0, 0, 0)] * 2 + [(0, 1, 3)] + [(0, 2, 6)] * 2 + [(1, 0, 10)] * 2 + [(1, 1, 13)] + [(1, 2, 16)] * 2
    assert [reader.find_start(step) for step in range(10)] == starts
    run.fetched.clear()
    list(run.open(WindowStart(1, 1, 13)).iter_steps(start_step=7))
    assert run.fetched == [1, 2]


@pytest.mark.parametrize(("max_steps", "fetched"), [(2, []), (3, [1]), (4, [1, 2]), (6, [1, 2]), (7, [1, 2, 1])])
def test_no_window_after_the_last_step_is_fetched(max_steps: int, fetched: list[int]) -> None:
    run = WindowedRun([4, 2, 1], 2, num_epochs=2, max_steps=max_steps)
    reader = run.open()
    list(reader.iter_steps())
    reader._thread.shutdown()
    assert run.fetched == fetched


def test_the_next_window_is_fetched_before_a_step_needs_it() -> None:
    run = WindowedRun([4, 4, 4], 2)
    reader = run.open()
    reader.get_step(0)
    reader._thread.shutdown()
    assert run.fetched == [1]


@pytest.mark.parametrize(("sizes", "num_steps"), [([2, 2, 2], 2), ([2, 1, 2], 1), ([2, 3, 2], 2)])
@pytest.mark.parametrize("error", [DataError("a.jsonl", "is bad."), ConnectionError()])
def test_the_error_of_a_window_is_raised_at_the_first_step_that_needs_it(
    sizes: list[int], num_steps: int, error: DataError | ConnectionError
) -> None:
    """Reading continues if the cause is gone."""
    run = WindowedRun(sizes, 2, errors={2: error})
    expected = run.list_steps()
    reader = run.open()
    batches = reader.iter_steps()
    assert _describe(islice(batches, num_steps)) == expected[:num_steps]
    with pytest.raises(type(error)):
        next(batches)
    run.errors.clear()
    assert _describe(reader.iter_steps(start_step=num_steps)) == expected[num_steps:]


@pytest.mark.integration
@given(RUNS, st.integers(1, 40), st.data())
def test_whole_epochs_have_the_same_steps_with_any_estimate(
    run: WindowedRun, estimate: int, data: st.DataObject
) -> None:
    expected = run.list_steps()
    assert _describe(run.open(estimate=estimate).iter_steps()) == expected
    step = data.draw(st.integers(0, len(expected)))
    earlier = run.open(estimate=estimate)
    list(islice(earlier.iter_steps(), step))
    assert _describe(run.open(earlier.find_start(step), estimate=estimate).iter_steps(step)) == expected[step:]


@pytest.mark.parametrize(("estimate", "num_steps"), [(2, 5), (7, 7), (9, 9), (14, 10)])
def test_a_fraction_of_an_epoch_follows_the_estimate_within_that_epoch(estimate: int, num_steps: int) -> None:
    run = WindowedRun([3, 6], 2, num_epochs=2)
    assert _describe(run.open(estimate=estimate, fraction=0.5).iter_steps()) == run.list_steps()[:num_steps]


@settings(max_examples=50)
@given(RUNS, st.sets(st.sampled_from([0, 1, 100, 102, 200, 999])))
def test_missing_batches_have_each_unknown_row_of_the_run_once(run: WindowedRun, known: set[int]) -> None:
    used = {token for _, tokens in run.list_steps() for token in tokens}
    steps = list(run.open().iter_missing_rows(np.array(list(known), np.uint64), num_tokens=7))
    assert sorted(token for _, tokens in _describe(steps) for token in tokens) == sorted(used - known)
    assert all(0 < step.table.lengths[step.rows].sum() < 7 + 4 for step in steps)


def test_groups_of_tokens_keep_a_conversation_together() -> None:
    groups = split_by_tokens(make_length_table([4, 4, 30, 0, 0, 5, 5]), np.arange(7), 10, eval_set=2)
    assert [(group.epoch, group.rows.tolist()) for group in groups] == [(2, [0, 1]), (2, [2, 3, 4]), (2, [5, 6])]

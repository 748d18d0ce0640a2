"""The steps of a run over several windows are those of one list of all packed sequences, however they are read."""

from collections.abc import Iterable
from itertools import islice

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raylm.data.batching.reader import BatchIndices
from raylm.data.batching.sampler import WindowStart
from raylm.data.tokenization.table import gather_sequences
from raylm.errors import DataError
from tests.data.batching.support import WindowedRun

RUNS = st.builds(
    WindowedRun,
    sizes=st.lists(st.integers(0, 6), min_size=1, max_size=5).filter(any),
    global_batch_size=st.sampled_from([1, 2, 3, 4, 6]),
    num_epochs=st.integers(1, 3),
    max_steps=st.none() | st.integers(1, 8),
    packing=st.booleans(),
)
MicroBatch = tuple[int, int, list[int]]
"""Step, epoch, and the token of each sequence."""


def _describe(batches: Iterable[BatchIndices]) -> list[MicroBatch]:
    return [
        (batch.step, batch.epoch, [int(ids[0]) for ids in gather_sequences(batch.table, batch.rows).input_ids])
        for batch in batches
    ]


def _list_micro_batches(run: WindowedRun, size: int) -> list[MicroBatch]:
    return [
        (step, epoch, [token for tokens in packed[start : start + size] for token in tokens])
        for step, (epoch, packed) in enumerate(run.list_steps())
        for start in range(0, run.global_batch_size, size)
    ]


@given(RUNS, st.data())
def test_a_run_has_the_steps_of_all_windows_from_any_start(run: WindowedRun, data: st.DataObject) -> None:
    """A checkpoint stores the start, while the reader may be any number of steps ahead."""
    size = data.draw(st.sampled_from([size for size in range(1, 7) if run.global_batch_size % size == 0]))
    per_step = run.global_batch_size // size
    expected = _list_micro_batches(run, size)
    reader = run.open()
    assert _describe(reader.iter_batches(size)) == expected
    assert len(set(run.fetched)) == len(run.fetched), "each window is fetched once"
    step = data.draw(st.integers(0, reader.order.num_steps))
    for read_steps in (0, step, reader.order.num_steps):
        earlier = run.open()
        list(islice(earlier.iter_batches(size), read_steps * per_step))
        resumed = run.open(earlier.find_start(step))
        assert _describe(resumed.iter_batches(size, start_step=step)) == expected[step * per_step :]


@settings(max_examples=50)
@given(RUNS, st.data())
def test_steps_can_be_read_in_any_order(run: WindowedRun, data: st.DataObject) -> None:
    expected = _list_micro_batches(run, 1)
    reader = run.open()
    for number in data.draw(st.lists(st.integers(0, len(expected) - 1), max_size=8)):
        step, position = divmod(number, run.global_batch_size)
        assert _describe([reader.get_batch(step, position, 1)]) == [expected[number]]
        assert expected[number - position][2][0] in reader.get_table(step).digests


def test_a_resumed_run_reads_no_earlier_window() -> None:
    run = WindowedRun([3, 3, 3], 2, num_epochs=2)
    reader = run.open()
    list(reader.iter_batches(2))
    starts = [(0, 0, 0)] * 2 + [(0, 1, 3)] + [(0, 2, 6)] * 2 + [(1, 0, 10)] * 2 + [(1, 1, 13)] + [(1, 2, 16)] * 2
    assert [reader.find_start(step) for step in range(10)] == starts
    run.fetched.clear()
    list(run.open(WindowStart(1, 1, 13)).iter_batches(2, start_step=7))
    assert run.fetched == [(1, 1), (1, 2)]


@pytest.mark.parametrize(
    ("max_steps", "fetched"), [(2, []), (3, [(0, 1)]), (4, [(0, 1), (0, 2)]), (5, [(0, 1), (0, 2), (1, 0)])]
)
def test_no_window_after_the_last_step_is_fetched(max_steps: int, fetched: list[tuple[int, int]]) -> None:
    run = WindowedRun([4, 2, 1], 2, num_epochs=2, max_steps=max_steps)
    reader = run.open()
    list(reader.iter_batches(1))
    reader._thread.shutdown()
    assert run.fetched == fetched
    assert reader.order.needs_feeder == bool(fetched)


def test_the_next_window_is_fetched_before_a_step_needs_it() -> None:
    run = WindowedRun([4, 4, 4], 2)
    reader = run.open()
    reader.get_batch(0, 0, 1)
    reader._thread.shutdown()
    assert run.fetched == [(0, 1)]


@pytest.mark.parametrize(("sizes", "num_steps"), [([2, 2, 2], 2), ([2, 1, 2], 1), ([2, 3, 2], 2)])
@pytest.mark.parametrize("error", [DataError("a.jsonl", "is bad."), ConnectionError()])
def test_the_error_of_a_window_is_raised_at_the_first_step_that_needs_it(
    sizes: list[int], num_steps: int, error: DataError | ConnectionError
) -> None:
    """No micro-batch of that step is returned. Reading continues if the cause is gone."""
    run = WindowedRun(sizes, 2, errors={2: error})
    expected = _list_micro_batches(run, 1)
    reader = run.open()
    batches = reader.iter_batches(1)
    assert _describe(islice(batches, 2 * num_steps)) == expected[: 2 * num_steps]
    with pytest.raises(type(error)):
        next(batches)
    run.errors.clear()
    assert _describe(reader.iter_batches(1, start_step=num_steps)) == expected[2 * num_steps :]


def test_epochs_that_end_before_the_estimate_are_an_error() -> None:
    batches = WindowedRun([3, 2], 2, num_epochs=2).open(num_steps=7).iter_batches(2)
    assert len(list(islice(batches, 6))) == 6
    with pytest.raises(DataError, match=r"has 6 steps in training\.num_epochs=2, not 7"):
        next(batches)


@settings(max_examples=50)
@given(RUNS, st.sets(st.sampled_from([0, 1, 100, 102, 200, 999])))
def test_missing_batches_have_each_unknown_row_of_the_run_once(run: WindowedRun, known: set[int]) -> None:
    used = {token for _, _, tokens in _list_micro_batches(run, 1) for token in tokens}
    batches = list(run.open().iter_missing_batches(np.array(list(known), np.uint64), packed_length=7))
    assert sorted(token for _, _, tokens in _describe(batches) for token in tokens) == sorted(used - known)
    assert all(0 < batch.table.lengths[batch.rows].sum() <= 7 for batch in batches)

from itertools import islice

import pytest

from raylm.config.shared import ModelConfig
from raylm.data.batching.micro_batches import MicroBatch, PackingOptions, plan_micro_batches
from raylm.data.batching.prefetch import BatchReader
from raylm.data.batching.reader import StepRows
from raylm.data.tokenization.table import gather_examples
from raylm.errors import DataError
from tests.data.batching.support import WindowedRun

MODEL = ModelConfig(path="unused")


def plan(step: StepRows, options: PackingOptions) -> list[MicroBatch]:
    return plan_micro_batches(gather_examples(step.table, step.rows), options)


@pytest.mark.parametrize("num_before", [0, 2, 9])
def test_the_error_of_a_window_follows_all_batches_before_it(num_before: int) -> None:
    """Although batches are read ahead."""
    run = WindowedRun([num_before, 3], 1, errors={1: DataError("a.jsonl", "is bad.")})
    batches = BatchReader(MODEL).read(run.open().iter_steps(), lambda step: plan(step, PackingOptions(6)))
    assert [batch.step for [batch] in islice(batches, num_before)] == list(range(num_before))
    with pytest.raises(DataError, match="is bad"):
        next(batches)


@pytest.mark.parametrize(("world_size", "size"), [(1, 6), (2, 2), (3, 1), (4, 3)])
@pytest.mark.parametrize("start_step", [0, 1])
def test_all_ranks_together_read_the_same_steps(world_size: int, size: int, start_step: int) -> None:
    """Some steps span three windows, of which one is empty, and the last step of an epoch is short."""
    run = WindowedRun([0, 7, 0, 2, 5], 6, num_epochs=2)
    expected = [sorted(tokens) for _, tokens in run.list_steps()[start_step:]]
    found: list[list[int]] = [[] for _ in expected]
    options = PackingOptions(4 * size, world_size=world_size)
    for rank in range(world_size):
        steps = BatchReader(MODEL).read(
            run.open().iter_steps(start_step), lambda step, rank=rank: plan(step, options)[rank::world_size]
        )
        for tokens, batches in zip(found, steps, strict=False):
            tokens += [int(digest) for batch in batches if len(batch.rows) for digest in batch.rows["digest"]]
    assert [sorted(tokens) for tokens in found] == expected

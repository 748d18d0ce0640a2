"""Passes the micro-batches of a rank to the training loop, one step at a time."""

import itertools
import math
import threading
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager

from raylm.data.batching.batch import PackedBatch, make_empty_batch
from raylm.errors import DataError, LateDataError
from raylm.training.callbacks.base import Run

WAITING_PHASE = "waiting for data"
_SHORT_WAIT_S = 1.0
"""Wait for data after which the progress line shows it."""


def group_into_steps(
    stream: Iterable[PackedBatch], *, micro_batches_per_step: int, start_step: int, rank: int = 0, world_size: int = 1
) -> Iterator[Sequence[PackedBatch]]:
    """Groups the micro-batches of a rank into steps.

    Micro-batches are distributed to the ranks in turn, from the start step on. If a rank gets fewer than others in a
    step, it also runs one without labels, because all ranks must make the same number of forward and backward passes.
    """
    iterator = iter(stream)
    num_passes = math.ceil(micro_batches_per_step / world_size)
    for step in itertools.count(start_step):
        first_of_step = (step - start_step) * micro_batches_per_step
        first_of_rank = first_of_step + (rank - first_of_step) % world_size
        num_batches = len(range(first_of_rank, first_of_step + micro_batches_per_step, world_size))
        batches = list(itertools.islice(iterator, num_batches))
        if not batches and num_batches:
            return
        batch_steps = [batch.step for batch in batches]
        assert batch_steps == [step] * num_batches, f"step {step}: {batch_steps}"
        yield [*batches, *(make_empty_batch() for _ in range(num_passes - num_batches))]


def receive_steps(run: Run, steps: Iterable[Sequence[PackedBatch]]) -> Iterator[Sequence[PackedBatch]]:
    """Yields the micro-batches of each step. Shows a long wait in the progress line. All ranks must use it.

    Raises LateDataError on all ranks if one of them cannot read its data, such as a window with a bad row, or an image.
    """
    iterator = iter(steps)
    while True:
        batches = None
        problem = None
        try:
            with _show_wait(run):
                batches = next(iterator, None)
        except DataError as error:
            problem = error.args
        if run.strategy.sum_numbers([problem is not None]).item():
            raise LateDataError(*next(filter(None, run.strategy.gather(problem))))
        if batches is None:
            return
        yield batches


@contextmanager
def _show_wait(run: Run) -> Iterator[None]:
    """Changes the phase if the block takes long. The next step changes it back."""
    timer = threading.Timer(_SHORT_WAIT_S, run.show, [WAITING_PHASE])
    timer.start()
    try:
        yield
    finally:
        timer.cancel()
        timer.join()

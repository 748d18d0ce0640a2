"""Feeds a rank's micro-batches to the training loop, one step at a time."""

import threading
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager

from raylm.data.batching.batch import PackedBatch
from raylm.errors import DataError, LateDataError
from raylm.runs.metrics import Phase
from raylm.training.callbacks.base import Run

_SHORT_WAIT_S = 1.0
"""Wait for data after which the progress line shows it."""


def receive_steps(run: Run, steps: Iterable[Sequence[PackedBatch]]) -> Iterator[Sequence[PackedBatch]]:
    """Yields the micro-batches of each step. Shows a long wait in the progress line. All ranks must use it.

    Raises:
        LateDataError: A rank cannot read its data, such as a window with a bad row, or an image. All ranks raise it.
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
    timer = threading.Timer(_SHORT_WAIT_S, run.show, [Phase.WAITING_FOR_DATA])
    timer.start()
    try:
        yield
    finally:
        timer.cancel()
        timer.join()

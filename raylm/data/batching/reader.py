"""The micro-batches of a run. Each worker reads its own from the windows in Ray's object store, from any step on.

Micro-batches are distributed to the workers in turn. So global batch k is the same for any number of workers.
"""

import math
import threading
from bisect import bisect_right
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from operator import attrgetter
from typing import NamedTuple

import numpy as np

from raylm.data.batching.packing import pack_best_fit
from raylm.data.batching.sampler import BatchOrder, Window, WindowStart
from raylm.data.tokenization.table import TokenTable, join_tables
from raylm.errors import DataError

FetchWindow = Callable[[int, int], Window]
"""Returns a window by its epoch and its number. Raises DataError."""


class BatchIndices(NamedTuple):
    """The stored rows of a forward pass. `gather_sequences` returns their tokens.

    rows: (n,) indices in the table.
    step: counted from 0.
    epoch: index of the epoch, or of the evaluation set.
    """

    table: TokenTable
    rows: np.ndarray
    step: int = 0
    epoch: int = 0


class _PlacedWindow(NamedTuple):
    """A window, where it starts in the run, and where the next one starts."""

    window: Window
    start: WindowStart
    end: WindowStart

    def get_sequences(self, first: int, stop: int) -> np.ndarray:
        """Returns the indices of its sequences in the packed sequences of the run from `first` up to `stop`."""
        first = max(first, self.start.position)
        return self.window.plan.get_sequences(first - self.start.position, max(0, stop - first))


class StepReader:
    """Finds the sequences of any step from a window on. Several threads can use it.

    It keeps the windows of the last step, and fetches the next one in a thread.
    """

    def __init__(
        self, table: TokenTable, order: BatchOrder, fetch: FetchWindow | None = None, start: WindowStart | None = None
    ) -> None:
        """Reads nothing yet.

        table: the first window.
        fetch: for the windows that `order` has not planned.
        start: of a window that does not begin after the first step that is read. Default: the start of the run.
        """
        self.order = order
        self._table = table
        self._fetch = fetch
        self._starts = [start or WindowStart()]
        self._current: list[_PlacedWindow] = []
        self._next: dict[WindowStart, Future[Window]] = {}
        self._thread = ThreadPoolExecutor(1, "raylm-windows")
        self._lock = threading.Lock()

    def find_start(self, step: int) -> WindowStart:
        """Returns the start of the last known window that does not begin after a step. Reads nothing."""
        position = step * self.order.global_batch_size
        return self._starts[max(0, bisect_right(self._starts, position, key=attrgetter("position")) - 1)]

    def get_table(self, step: int) -> TokenTable:
        """Returns all sequences of the window in which a step begins. Raises DataError."""
        return self._find_windows(step)[0].window.table

    def get_batch(self, step: int, position: int, size: int) -> BatchIndices:
        """Returns a part of a global batch. Raises DataError if any window of the step cannot be used.

        step: counted from 0.
        position: index of the first packed sequence in the global batch.
        size: number of packed sequences. Those after the end of the epoch are empty.
        """
        windows = self._find_windows(step)
        first = step * self.order.global_batch_size + position
        parts = [(placed.window.table, placed.get_sequences(first, first + size)) for placed in windows]
        parts = [(table, rows) for table, rows in parts if len(rows)] or parts[:1]
        table, rows = parts[0]
        if len(parts) > 1:
            table = join_tables([table.take(rows) for table, rows in parts])
            rows = np.arange(len(table.lengths))
        return BatchIndices(table, rows, step, windows[0].start.epoch)

    def iter_batches(self, size: int, *, start_step: int = 0) -> Iterator[BatchIndices]:
        """Yields all micro-batches from `start_step` on. size: maximum number of packed sequences in each."""
        for step in range(start_step, self.order.num_steps):
            for position in range(0, self.order.global_batch_size, size):
                yield self.get_batch(step, position, min(size, self.order.global_batch_size - position))

    def iter_missing_batches(self, known_digests: np.ndarray, *, packed_length: int) -> Iterator[BatchIndices]:
        """Yields the rows that the run uses, packed and without duplicates. Skips rows whose digest is in
        `known_digests`."""
        start = self._starts[0]
        stop = self.order.num_steps * self.order.global_batch_size
        first_epoch_has_all = (self._table.weights.by_source >= 1).all()
        while start.position < stop and not (start.epoch and first_epoch_has_all):
            placed = self._load(start)
            table = placed.window.table
            rows = np.unique(placed.get_sequences(0, stop))
            rows = rows[np.unique(table.digests[rows], return_index=True)[1]]
            rows = rows[~np.isin(table.digests[rows], known_digests)]
            known_digests = np.concatenate([known_digests, table.digests[rows]])
            for members in pack_best_fit(table.lengths[rows], packed_length):
                yield BatchIndices(table, rows[members])
            start = placed.end

    def _find_windows(self, step: int) -> list[_PlacedWindow]:
        """Returns the windows with the packed sequences of a step."""
        first = step * self.order.global_batch_size
        stop = first + self.order.global_batch_size
        with self._lock:
            windows = [placed for placed in self._current if placed.end.position > first]
            if not windows or windows[0].start.position > first:
                windows = []
            self._current = windows
            start = windows[-1].end if windows else self.find_start(step)
            assert windows or start.position <= first, f"step {step} is before {start}"
            while start.position < stop:
                placed = self._load(start)
                if placed.end.position > first:
                    windows.append(placed)
                start = placed.end
            return windows

    def _load(self, start: WindowStart) -> _PlacedWindow:
        """Returns a window, and starts to fetch the next one if the run needs it."""
        order = self.order
        pending = self._next.pop(start, None)
        # A failed read-ahead may be hours old, and the storage may be back.
        window = pending.result() if pending and not pending.exception() else self._get_window(start)
        position = start.position + window.plan.num_packed_sequences
        if start.window + 1 < order.num_windows:
            end = WindowStart(start.epoch, start.window + 1, position)
        else:
            num_steps = math.ceil(position / order.global_batch_size)  # the next epoch begins with a new step
            end = WindowStart(start.epoch + 1, 0, num_steps * order.global_batch_size)
        if end > self._starts[-1]:
            self._starts.append(end)
        if self._fetch and end.position < order.num_steps * order.global_batch_size:
            self._next = {end: self._thread.submit(self._get_window, end)}
        return _PlacedWindow(window, start, end)

    def _get_window(self, start: WindowStart) -> Window:
        order = self.order
        if start.window == 0 and start.epoch < len(order.epochs):
            return Window(self._table, order.epochs[start.epoch])
        if start.epoch == order.num_epochs:
            num_steps = start.position // order.global_batch_size
            problem = f"has {num_steps} steps in training.num_epochs={order.num_epochs}, not {order.num_steps}."
            raise DataError("data.train", problem, "Remove training.num_epochs or training.max_steps.")
        assert self._fetch is not None, f"the run has no window at {start}"
        return self._fetch(start.epoch, start.window)

"""Reads each step's rows from the windows in Ray's object store. A worker can start at any step."""

import math
import threading
from bisect import bisect_right
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from itertools import count, takewhile
from operator import attrgetter
from typing import NamedTuple

import numpy as np

from raylm.data.batching.sampler import BatchOrder, WindowStart
from raylm.data.tokenization.table import TokenTable, join_tables

FetchWindow = Callable[[int], TokenTable]
"""Returns the window with a number above 0. Raises DataError."""


class StepRows(NamedTuple):
    """A step's stored rows, across all ranks. `gather_sequences` returns their tokens.

    Attributes:
        rows: (n,) indices in the table.
        step: Counted from 0.
        epoch: Index of the epoch, or of the evaluation set.
    """

    table: TokenTable
    rows: np.ndarray
    step: int = 0
    epoch: int = 0


def split_by_tokens(table: TokenTable, rows: np.ndarray, num_tokens: int, *, eval_set: int = 0) -> Iterator[StepRows]:
    """Yields stored rows in groups of about `num_tokens`, for passes outside of training steps."""
    groups = table.example_lengths[rows].cumsum() // num_tokens
    parts = np.split(rows, np.flatnonzero(np.diff(groups)) + 1)
    return (StepRows(table, part, epoch=eval_set) for part in parts if len(part))


class _PlacedWindow(NamedTuple):
    """A window, the order of its examples, where it starts in the run, and where the next one starts."""

    table: TokenTable
    examples: np.ndarray
    start: WindowStart
    end: WindowStart

    def get_rows(self, first: int, stop: int) -> StepRows:
        """Returns its part of the run's examples from `first` up to `stop`."""
        start = self.start.position
        return StepRows(self.table, self.table.list_sequences(self.examples[max(0, first - start) : stop - start]))


class StepReader:
    """Looks up any step's sequences, starting from a given window. Thread-safe.

    It keeps the latest step's windows and prefetches the next window in a thread.

    Args:
        table: The first window.
        fetch: Fetches the other windows.
        start: A window that begins at or before the first step to read. Defaults to the start of the run.
    """

    def __init__(
        self, table: TokenTable, order: BatchOrder, fetch: FetchWindow | None = None, start: WindowStart | None = None
    ) -> None:
        self.order = order
        self._table = table
        self._fetch = fetch
        self._starts = [start or WindowStart()]
        self._current: list[_PlacedWindow] = []
        self._next: dict[WindowStart, Future[TokenTable]] = {}
        self._thread = ThreadPoolExecutor(1, "raylm-windows")
        self._lock = threading.Lock()

    def find_start(self, step: int) -> WindowStart:
        """Returns the start of the last known window that begins at or before a step. Reads nothing."""
        position = step * self.order.global_batch_size
        return self._starts[max(0, bisect_right(self._starts, position, key=attrgetter("position")) - 1)]

    def has_step(self, step: int) -> bool:
        """Returns whether the run takes a step, counted from 0. With an open end, this may read the step's windows.

        Raises:
            DataError: One of those windows can't be used.
        """
        order = self.order
        is_unread = self._starts[-1].position <= step * order.global_batch_size
        if order.has_open_end and is_unread and order.has_step(step, self._starts[-1].epoch):
            self._find_windows(step)  # the epoch's remaining windows may be empty
        return order.has_step(step, self.find_start(step).epoch)

    def get_table(self, step: int) -> TokenTable:
        """Returns all sequences of the window in which a step begins.

        Raises:
            DataError: One of the step's windows can't be read or used.
        """
        return self._find_windows(step)[0].table

    def get_step(self, step: int) -> StepRows:
        """Returns a step's rows. Steps are counted from 0.

        Raises:
            DataError: One of the step's windows can't be read or used.
        """
        windows = self._find_windows(step)
        first = step * self.order.global_batch_size
        parts = [placed.get_rows(first, first + self.order.global_batch_size) for placed in windows]
        parts = [part for part in parts if len(part.rows)] or parts[:1]
        table = parts[0].table
        rows = parts[0].rows
        if len(parts) > 1:
            table = join_tables([part.table.take(part.rows) for part in parts])
            rows = np.arange(len(table.lengths))
        return StepRows(table, rows, step, windows[0].start.epoch)

    def iter_steps(self, start_step: int = 0) -> Iterator[StepRows]:
        """Yields all steps from `start_step` on."""
        return map(self.get_step, takewhile(self.has_step, count(start_step)))

    def iter_missing_rows(self, known_digests: np.ndarray, num_tokens: int) -> Iterator[StepRows]:
        """Yields the rows that the run uses, without duplicates, about `num_tokens` at a time. Skips rows
        whose digest is in `known_digests`."""
        start = self._starts[0]
        stop = self.order.num_steps * self.order.global_batch_size
        first_epoch_has_all = (self._table.weights.by_source >= 1).all()
        while start.position < stop and not (start.epoch and first_epoch_has_all):
            placed = self._load(start)
            table = placed.table
            rows = np.unique(placed.get_rows(0, stop).rows)
            rows = rows[np.unique(table.digests[rows], return_index=True)[1]]
            rows = rows[~np.isin(table.digests[rows], known_digests)]
            known_digests = np.concatenate([known_digests, table.digests[rows]])
            yield from split_by_tokens(table, rows, num_tokens)
            start = placed.end

    def _find_windows(self, step: int) -> list[_PlacedWindow]:
        """Returns the windows with the examples of a step."""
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
        table = pending.result() if pending and not pending.exception() else self._get_window(start)
        examples = order.list_examples(table, epoch=start.epoch, window=start.window)
        position = start.position + len(examples)
        if start.window + 1 < order.num_windows:
            end = WindowStart(start.epoch, start.window + 1, position)
        else:
            num_steps = math.ceil(position / order.global_batch_size)  # the next epoch begins with a new step
            end = WindowStart(start.epoch + 1, 0, num_steps * order.global_batch_size)
        if end > self._starts[-1]:
            self._starts.append(end)
        if self._fetch and order.has_step(end.position // order.global_batch_size, end.epoch):
            self._next = {end: self._thread.submit(self._get_window, end)}
        return _PlacedWindow(table, examples, start, end)

    def _get_window(self, start: WindowStart) -> TokenTable:
        if start.window == 0:
            return self._table
        assert self._fetch is not None, f"the run has no window at {start}"
        return self._fetch(start.window)

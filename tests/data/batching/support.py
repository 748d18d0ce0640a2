"""A run over windows of numbered sequences, and its steps according to the definition."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import pairwise

from raylm.data.batching.reader import StepReader
from raylm.data.batching.sampler import BatchOrder, PackingOptions, Window, WindowStart
from raylm.data.tokenization.table import TokenTable
from raylm.errors import DataError
from tests.data.support import make_token_table


@dataclass
class WindowedRun:
    """Sequence i of window w consists of the token 100 * w + i.

    sizes: number of sequences in each window.
    errors: window -> the error that fetching it raises.
    fetched: epoch and window of each fetch so far.
    """

    sizes: Sequence[int]
    global_batch_size: int
    num_epochs: int = 1
    max_steps: int | None = None
    packing: bool = False
    errors: dict[int, DataError | ConnectionError] = field(default_factory=dict)
    fetched: list[tuple[int, int]] = field(default_factory=list)

    def make_window(self, epoch: int, number: int) -> Window:
        """Returns a window with its order in an epoch."""
        table = _make_table(number, self.sizes[number])
        options = PackingOptions(6, self.packing, shuffle=True, seed=0)
        return Window(table, options.plan_window(table.lengths, None, epoch=epoch, window=number))

    def list_steps(self) -> list[tuple[int, list[list[int]]]]:
        """Returns the epoch of each step, and the tokens that identify the sequences of its packed sequences."""
        steps = []
        for epoch in range(self.num_epochs):
            packed = []
            for number in range(len(self.sizes)):
                plan = self.make_window(epoch, number).plan
                packed += [(100 * number + plan.sequences[start:end]).tolist() for start, end in pairwise(plan.offsets)]
            size = self.global_batch_size
            steps += [(epoch, packed[start : start + size]) for start in range(0, len(packed), size)]
        return steps[: self.max_steps]

    def open(self, start: WindowStart | None = None, *, num_steps: int | None = None) -> StepReader:
        """Returns a reader. num_steps: if the run expects another number than its data have."""
        table, plan = self.make_window(0, 0)
        num_steps = num_steps or len(self.list_steps())
        order = BatchOrder((plan,), self.global_batch_size, num_steps, (), len(self.sizes), num_epochs=self.num_epochs)
        return StepReader(table, order, self._fetch, start)

    def _fetch(self, epoch: int, number: int) -> Window:
        self.fetched.append((epoch, number))
        if number in self.errors:
            raise self.errors[number]
        return self.make_window(epoch, number)


@lru_cache
def _make_table(window: int, size: int) -> TokenTable:
    return make_token_table(range(100 * window, 100 * window + size))

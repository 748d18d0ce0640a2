"""A run over windows of numbered sequences, and its steps according to the definition."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import lru_cache

from raylm.data.batching.reader import StepReader
from raylm.data.batching.sampler import BatchOrder, WindowStart
from raylm.data.tokenization.table import TokenTable
from raylm.errors import DataError
from tests.data.support import make_token_table


@dataclass
class WindowedRun:
    """Sequence i of window w consists of the token 100 * w + i.

    Attributes:
        sizes: Number of sequences in each window.
        errors: Window -> the error that fetching it raises.
        fetched: The window of each fetch so far.
    """

    sizes: Sequence[int]
    global_batch_size: int
    num_epochs: int = 1
    max_steps: int | None = None
    errors: dict[int, DataError | ConnectionError] = field(default_factory=dict)
    fetched: list[int] = field(default_factory=list)

    def list_steps(self) -> list[tuple[int, list[int]]]:
        """Returns each step's epoch, and the tokens that identify its examples."""
        size = self.global_batch_size
        order = BatchOrder(size, 0, ())
        steps = []
        for epoch in range(self.num_epochs):
            tokens = []
            for number, count in enumerate(self.sizes):
                examples = order.list_examples(_make_table(number, count), epoch=epoch, window=number)
                tokens += (100 * number + examples).tolist()
            steps += [(epoch, tokens[start : start + size]) for start in range(0, len(tokens), size)]
        return steps[: self.max_steps]

    def open(self, start: WindowStart | None = None, *, estimate: int | None = None, fraction: float = 1) -> StepReader:
        """Returns a reader.

        Args:
            estimate: The number of steps that the run expects, if it hasn't counted them.
            fraction: How much of the last epoch it takes.
        """
        order = BatchOrder(
            self.global_batch_size,
            estimate or len(self.list_steps()),
            (),
            num_windows=len(self.sizes),
            is_estimated=estimate is not None,
            num_epochs=self.num_epochs - 1 + fraction,
            max_steps=self.max_steps,
        )
        return StepReader(_make_table(0, self.sizes[0]), order, self._fetch, start)

    def _fetch(self, number: int) -> TokenTable:
        self.fetched.append(number)
        if number in self.errors:
            raise self.errors[number]
        return _make_table(number, self.sizes[number])


@lru_cache
def _make_table(window: int, size: int) -> TokenTable:
    return make_token_table(range(100 * window, 100 * window + size))

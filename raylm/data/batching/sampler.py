"""A run's data order: which examples each step reads.

A run is one list of examples: the first epoch's, window by window, then the second epoch's, and so on. Example n
belongs to step n // global_batch_size, so global batch k depends only on (data, seed, epoch, k). A step can span two
windows. Only the last step of an epoch may be smaller. It isn't filled from the next epoch, so that each epoch uses
every example exactly once.

An example is a conversation, a preference pair or a chunk of text. Some chat templates turn a conversation into one
sequence per turn, and these stay together, so they can share their history.
"""

import math
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from raylm.data.tokenization.table import SourceWeights, TokenTable


class WindowStart(NamedTuple):
    """Where a window begins in a run. Checkpoints store it, so a resumed run can skip earlier windows.

    Attributes:
        window: The window's number within the epoch.
        position: How many examples precede it in the run, counting each epoch's last step as full.
    """

    epoch: int = 0
    window: int = 0
    position: int = 0


@dataclass(frozen=True, slots=True)
class BatchOrder:
    """The length of a run, and the order of its examples."""

    global_batch_size: int
    num_steps: int
    """The planned length, which the learning rate schedule spans. If it's estimated, `has_step` has the last word."""
    steps_per_epoch: tuple[int, ...]
    """Number of global batches in each epoch that the run begins, including a final partial batch."""
    shuffle: bool = True
    seed: int = 0
    num_windows: int = 1
    is_estimated: bool = False
    """Whether `steps_per_epoch` is estimated from the first window, because the others have not been read."""
    num_epochs: float | None = None
    max_steps: int | None = None

    @property
    def has_open_end(self) -> bool:
        """Whether the run may end before or after `num_steps`, because its epochs haven't been counted."""
        return self.is_estimated and self.num_epochs is not None

    def has_step(self, step: int, epoch: int) -> bool:
        """Returns whether the run takes a step whose examples belong to `epoch`. Both count from 0.

        Whole epochs end with their data. Only a final fraction of an epoch relies on the estimate.
        """
        if not self.is_estimated or self.num_epochs is None:
            return step < self.num_steps
        if epoch + 1 <= self.num_epochs:
            return step < (self.max_steps or math.inf)
        return epoch < self.num_epochs and step < self.num_steps

    def list_examples(self, table: TokenTable, *, epoch: int, window: int = 0) -> np.ndarray:
        """Returns the indices of a window's examples in an epoch's order, each as often as its weight says.

        For the fraction of a weight, an epoch uses the next part of one permutation of the dataset, which wraps around.
        So two epochs of weight 0.5 use each example once, and any epoch can be planned without the earlier ones.
        """
        seed = self.seed + (window << 64)
        weights = table.weights
        sources = weights.sources[table.example_starts[:-1]]
        repeats = np.floor(weights.by_source).astype(np.int64)[sources]
        for source in np.flatnonzero(weights.by_source % 1).tolist():
            members = np.random.default_rng([seed, source, 1]).permutation(np.flatnonzero(sources == source))
            extras = _find_extras(weights, source, len(members), epoch)
            repeats[members.take(np.arange(extras.start, extras.stop), mode="wrap")] += 1
        examples = np.repeat(np.arange(len(repeats)), repeats)
        return np.random.default_rng([seed, epoch]).permutation(examples) if self.shuffle else examples


def count_epoch_examples(counts: list[int], weights: SourceWeights, epoch: int) -> int:
    """Returns the length of `list_examples` from each dataset's example count, without loading the window."""
    return sum(
        int(weights.by_source[source]) * count + len(_find_extras(weights, source, count, epoch))
        for source, count in enumerate(counts)
    )


def _find_extras(weights: SourceWeights, source: int, num_examples: int, epoch: int) -> range:
    """Returns the part of a dataset's permutation that an epoch uses for the fraction of its weight. A window continues
    the rounding of those before it, so that a dataset with few rows in each also gets its weight."""
    fraction = float(weights.by_source[source]) % 1
    before = 0 if weights.rows_before is None else fraction * weights.rows_before[source] % 1
    return range(*(math.ceil(round(before + fraction * num_examples * number, 6)) for number in (epoch, epoch + 1)))

"""A run's data order: which packed sequences each step reads.

A run is one list of packed sequences: the first epoch's, window by window, then the second epoch's, and so
on. Packed sequence n belongs to step n // global_batch_size, so global batch k depends only on (data, seed, epoch, k).
A step can span two windows. Only the last step of an epoch may be smaller. It is not filled from the next epoch, so
that each epoch uses every sequence exactly once.
"""

import math
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from raylm.data.batching.packing import EpochPlan, plan_epoch
from raylm.data.tokenization.table import SourceWeights, TokenTable


class WindowStart(NamedTuple):
    """Where a window begins in a run. Checkpoints store it, so a resumed run can skip earlier windows.

    window: the window's number within the epoch.
    position: how many packed sequences precede it in the run, including empty ones at the end of an epoch.
    """

    epoch: int = 0
    window: int = 0
    position: int = 0


class Window(NamedTuple):
    """A window's sequences and their order in one epoch."""

    table: TokenTable
    plan: EpochPlan


@dataclass(frozen=True, slots=True)
class PackingOptions:
    """The settings that shuffle and pack a window. max_seq_len: length of a packed sequence."""

    max_seq_len: int
    packing: bool
    shuffle: bool
    seed: int

    def plan_window(
        self, lengths: np.ndarray, weights: SourceWeights | None, *, epoch: int, window: int = 0
    ) -> EpochPlan:
        """Plans the packed sequences of a window in an epoch. lengths, weights: see `plan_epoch`."""
        return plan_epoch(
            lengths,
            max_seq_len=self.max_seq_len,
            packing=self.packing,
            shuffle=self.shuffle,
            seed=self.seed + (window << 64),
            epoch=epoch,
            weights=weights,
        )


@dataclass(frozen=True, slots=True)
class BatchOrder:
    """The length of a run, and the order of its first window."""

    epochs: tuple[EpochPlan, ...]
    """The first window of each epoch. Multi-window data lists only the first epoch, and the feeder plans the rest."""
    global_batch_size: int
    num_steps: int
    """Number of steps, limited by `max_steps`."""
    steps_per_epoch: tuple[int, ...]
    """Number of global batches in each epoch, including a final partial batch. See `is_estimated`."""
    num_windows: int = 1
    is_estimated: bool = False
    """Whether `steps_per_epoch` is estimated from the first window, because the others have not been read."""
    num_epochs: int | None = None
    """The epoch limit, set when the data might run out before `num_steps`."""

    @property
    def needs_feeder(self) -> bool:
        """Whether the run continues past the steps in `epochs`."""
        return self.num_windows > 1 and self.epochs[0].num_packed_sequences < self.num_steps * self.global_batch_size

    def compute_mean_per_step(self, amounts: np.ndarray) -> float:
        """Returns the average total per global batch in the first window. amounts: (n,) one value per sequence, such as
        its length."""
        plan = self.epochs[0]
        num_steps = plan.num_packed_sequences / self.global_batch_size
        if self.num_windows == 1:
            num_steps = math.ceil(num_steps)
        return float(amounts[plan.sequences].sum()) / num_steps if num_steps else 0.0


def plan_run(
    lengths: np.ndarray,
    options: PackingOptions,
    *,
    num_epochs: int,
    global_batch_size: int,
    max_steps: int | None = None,
    weights: SourceWeights | None = None,
) -> BatchOrder:
    """Plans a run over one window with sequences of these lengths. Epochs after `max_steps` are not planned.

    weights: how often an epoch uses each sequence. Default: once.
    """
    epochs: list[EpochPlan] = []
    steps_per_epoch: list[int] = []
    num_steps = 0
    for epoch in range(num_epochs):
        if max_steps is not None and num_steps >= max_steps:
            break
        epochs.append(options.plan_window(lengths, weights, epoch=epoch))
        steps_per_epoch.append(math.ceil(epochs[-1].num_packed_sequences / global_batch_size))
        num_steps += steps_per_epoch[-1]
    if max_steps is not None:
        num_steps = min(num_steps, max_steps)
    return BatchOrder(tuple(epochs), global_batch_size, num_steps, tuple(steps_per_epoch))

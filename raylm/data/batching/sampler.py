"""The order of a run: which packed sequences each step reads.

Global batch k depends only on (lengths, seed, epoch, k), so a run can start at any step without reading earlier data.
The last batch of an epoch may be smaller. It is not filled from the next epoch, so that each epoch uses every sequence
exactly once.
"""

import math
from dataclasses import dataclass

import numpy as np

from raylm.data.batching.packing import EpochPlan, plan_epoch
from raylm.data.tokenization.table import SourceWeights


@dataclass(frozen=True, slots=True)
class BatchOrder:
    """The epochs of a run, divided into global batches of `global_batch_size` packed sequences."""

    epochs: tuple[EpochPlan, ...]
    global_batch_size: int
    num_steps: int
    """Number of steps, limited by `max_steps`."""

    def count_steps_in_epoch(self, epoch: int) -> int:
        """Returns the number of global batches in an epoch, including a smaller last one."""
        return math.ceil(self.epochs[epoch].num_packed_sequences / self.global_batch_size)

    @property
    def steps_per_epoch(self) -> tuple[int, ...]:
        """Number of global batches of each epoch."""
        return tuple(map(self.count_steps_in_epoch, range(len(self.epochs))))

    def compute_tokens_per_step(self, lengths: np.ndarray) -> float:
        """Returns the mean number of tokens in a global batch of the first epoch. lengths: tokens of each sequence."""
        return float(lengths[self.epochs[0].sequences].sum()) / max(1, self.count_steps_in_epoch(0))

    def find_used_sequences(self) -> np.ndarray:
        """Returns the indices of all sequences that the run uses, ascending and without duplicates."""
        sequences: list[np.ndarray] = [np.zeros(0, np.int64)]
        remaining_steps = self.num_steps
        for epoch, plan in enumerate(self.epochs):
            num_steps = min(remaining_steps, self.count_steps_in_epoch(epoch))
            sequences.append(plan.get_sequences(0, num_steps * self.global_batch_size))
            remaining_steps -= num_steps
        return np.unique(np.concatenate(sequences))

    def get_sequences(self, step: int, position: int, count: int = 1) -> tuple[int, np.ndarray]:
        """Returns the epoch, and the indices of the sequences in a part of a global batch.

        step: counted from 0.
        position: index of the first packed sequence in the global batch.
        count: number of packed sequences. Those after the end of the epoch are empty.
        """
        first_step = 0
        for epoch, plan in enumerate(self.epochs):
            steps = self.count_steps_in_epoch(epoch)
            if step < first_step + steps:
                return epoch, plan.get_sequences((step - first_step) * self.global_batch_size + position, count)
            first_step += steps
        raise IndexError(f"step {step} is past the end of the run ({first_step} steps)")


def plan_run(
    lengths: np.ndarray,
    *,
    max_seq_len: int,
    packing: bool,
    shuffle: bool,
    seed: int,
    num_epochs: int,
    global_batch_size: int,
    max_steps: int | None = None,
    weights: SourceWeights | None = None,
) -> BatchOrder:
    """Plans a run over sequences of these lengths. Epochs after `max_steps` are not planned.

    weights: how often an epoch uses each sequence. Default: once.
    """
    epochs: list[EpochPlan] = []
    num_steps = 0
    for epoch in range(num_epochs):
        if max_steps is not None and num_steps >= max_steps:
            break
        plan = plan_epoch(
            lengths,
            max_seq_len=max_seq_len,
            packing=packing,
            shuffle=shuffle,
            seed=seed,
            epoch=epoch,
            weights=weights,
        )
        epochs.append(plan)
        num_steps += math.ceil(plan.num_packed_sequences / global_batch_size)
    if max_steps is not None:
        num_steps = min(num_steps, max_steps)
    return BatchOrder(tuple(epochs), global_batch_size, num_steps)

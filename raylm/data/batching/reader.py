"""The micro-batches of a run. Each worker reads its own from Ray's object store, in any order and from any step on.

Micro-batches are distributed to the workers in turn. So global batch k is the same for any number of workers.
"""

from collections.abc import Iterator
from typing import NamedTuple

import numpy as np

from raylm.data.batching.packing import pack_best_fit
from raylm.data.batching.sampler import BatchOrder
from raylm.data.tokenization.table import TokenTable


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


def iter_planned_batches(
    table: TokenTable, plan: BatchOrder, size: int, *, start_step: int = 0
) -> Iterator[BatchIndices]:
    """Yields the micro-batches of a plan from `start_step` on. size: number of packed sequences in each."""
    for step in range(start_step, plan.num_steps):
        for position in range(0, plan.global_batch_size, size):
            epoch, rows = plan.get_sequences(step, position, size)
            yield BatchIndices(table, rows, step, epoch)


def iter_missing_batches(
    table: TokenTable, plan: BatchOrder, known_digests: np.ndarray, *, packed_length: int
) -> Iterator[BatchIndices]:
    """Yields the rows that a run uses, packed and without duplicates. Skips rows whose digest is in `known_digests`."""
    rows = plan.find_used_sequences()
    rows = rows[np.unique(table.digests[rows], return_index=True)[1]]
    rows = rows[~np.isin(table.digests[rows], known_digests)]
    for members in pack_best_fit(table.lengths[rows], packed_length):
        yield BatchIndices(table, rows[members])

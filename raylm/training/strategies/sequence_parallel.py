"""Splits the tokens of each row among ranks, so that each stores only a part of the activations.

A group of ranks computes the micro-batches of its members one after the other, each on its part of the tokens. So data
is distributed to ranks as without sequence parallelism, and only attention needs other tokens
(models/attention/ulysses.py).
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import torch
import torch.distributed as dist

from raylm.data.batching.batch import PackedBatch
from raylm.data.schema import IGNORE_INDEX


def split_micro_batches(micro_batches: Sequence[PackedBatch], group: Any) -> list[PackedBatch]:
    """Returns this rank's part of each micro-batch of the group. group: process group, or None for full rows.

    Micro-batches without labels are skipped, as far as all groups get the same number. So a step can have fewer rows
    than ranks.
    """
    if group is None:
        return list(micro_batches)
    ranks = dist.get_world_size(group)
    rank = dist.get_rank(group)
    found: list[Any] = [None] * ranks
    dist.all_gather_object(found, list(micro_batches), group=group)
    batches = sorted((batch for part in found for batch in part), key=lambda batch: not batch.loss_tokens)
    counts: list[Any] = [None] * dist.get_world_size()
    dist.all_gather_object(counts, sum(batch.loss_tokens > 0 for batch in batches))
    return [_part(batch, rank, ranks, group) for batch in batches[: max(1, *counts)]]


def _part(batch: PackedBatch, rank: int, ranks: int, group: Any) -> PackedBatch:
    """Returns an equal part of a row. Tokens without a label are added to its end if necessary, as a sequence."""
    size = -(-batch.num_tokens // ranks)
    added = size * ranks - batch.num_tokens
    own = slice(rank * size, (rank + 1) * size)
    positions = torch.arange(added, dtype=torch.int64)[None]
    labels = torch.cat([batch.labels, torch.full((added,), IGNORE_INDEX)])[own]
    return replace(
        batch,
        input_ids=torch.cat([batch.input_ids, torch.zeros_like(positions)], dim=1)[:, own],
        position_ids=torch.cat([batch.position_ids, positions], dim=1)[:, own],
        labels=labels,
        seq_lengths=torch.cat([batch.seq_lengths, torch.tensor([added] if added else [], dtype=torch.int64)]),
        loss_tokens=int((labels != IGNORE_INDEX).sum()),
        group=group,
    )

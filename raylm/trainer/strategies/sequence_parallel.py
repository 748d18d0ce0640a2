"""Sequence parallelism: splits each micro-batch across ranks, so each stores only part of the activations.

A group of ranks works through its members' micro-batches in turn, with each rank handling a slice of the tokens. Data
is assigned to ranks as usual, and only attention needs the other ranks' tokens (models/attention/ulysses.py).
"""

import math
from collections.abc import Sequence
from dataclasses import replace
from itertools import chain

import torch
import torch.distributed as dist

from raylm.data.batching.batch import PackedBatch
from raylm.data.schema import IGNORE_INDEX


def split_micro_batches(micro_batches: Sequence[PackedBatch], group: dist.ProcessGroup | None) -> list[PackedBatch]:
    """Returns this rank's part of each micro-batch of the group, or the micro-batches themselves if `group` is None.

    Micro-batches without labels are skipped, except as needed to give all groups the same number. So a step can have
    fewer micro-batches than ranks.
    """
    if group is None:
        return list(micro_batches)
    group_size = dist.get_world_size(group)
    rank = dist.get_rank(group)
    batches_by_rank: list[list[PackedBatch]] = [[] for _ in range(group_size)]
    dist.all_gather_object(batches_by_rank, list(micro_batches), group=group)
    batches = sorted(chain.from_iterable(batches_by_rank), key=lambda batch: not batch.loss_tokens)
    num_labeled = [0] * dist.get_world_size()
    dist.all_gather_object(num_labeled, sum(batch.loss_tokens > 0 for batch in batches))
    return [_slice_batch(batch, rank, group_size, group) for batch in batches[: max(1, *num_labeled)]]


def _slice_batch(batch: PackedBatch, rank: int, group_size: int, group: dist.ProcessGroup) -> PackedBatch:
    """Returns a rank's equal part of a micro-batch. Padding is appended as a sequence without labels."""
    size = math.ceil(batch.num_tokens / group_size)
    num_padding = size * group_size - batch.num_tokens
    span = slice(rank * size, (rank + 1) * size)
    positions = torch.arange(num_padding, dtype=torch.int64)[None]
    padding_lengths = [num_padding] if num_padding else []
    labels = torch.cat([batch.labels, torch.full((num_padding,), IGNORE_INDEX)])[span]
    return replace(
        batch,
        input_ids=torch.cat([batch.input_ids, torch.zeros_like(positions)], dim=1)[:, span],
        position_ids=torch.cat([batch.position_ids, positions], dim=1)[:, span],
        labels=labels,
        seq_lengths=torch.cat([batch.seq_lengths, torch.tensor(padding_lengths, dtype=torch.int64)]),
        loss_tokens=int((labels != IGNORE_INDEX).sum()),
        group=group,
    )

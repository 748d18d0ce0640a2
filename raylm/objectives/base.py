"""The losses that `objective.name` selects, computed from the last hidden states of the decoder.

Losses for preference training are functions of the reward of each answer. The reward is a scaled log-probability, or
the output of a score head. All losses are sums. The training loop divides them by the number of labels or pairs in the
global batch, so the gradient does not depend on packing, micro-batches or ranks.
"""

from typing import Any, Protocol

import torch
import torch.distributed as dist
from torch import Tensor

from raylm.data.batching.batch import PackedBatch
from raylm.models.structure import get_output_layer
from raylm.objectives.cross_entropy import compute_token_log_probs, find_labeled_positions


class Objective(Protocol):
    """A loss and its metrics."""

    metrics: tuple[str, ...]
    """Names of the metrics."""
    losses: Tensor
    """The loss of each unit of the last batch, (units,) fp32 without gradient."""

    def count(self, batch: PackedBatch) -> int:
        """Returns the number of units (labels or pairs) in a batch. Loss and metrics are averaged over units."""

    def __call__(self, causal: Any, hidden: Tensor, batch: PackedBatch) -> Tensor:
        """Returns the sums of the loss and of each metric over the units of a batch, (1 + metrics,) fp32.

        causal: the transformers model. hidden: (tokens, hidden_size), the last hidden states of its decoder.
        """


def compute_sequence_log_probs(causal: Any, hidden: Tensor, batch: PackedBatch) -> tuple[Tensor, Tensor]:
    """Returns the summed log-probability of the labels in nats, and the number of labels (at least 1), for each
    sequence. Both are (sequences,) fp32."""
    labeled = find_labeled_positions(batch.labels, batch.loss_tokens)
    log_probs = compute_token_log_probs(
        hidden.index_select(0, labeled), get_output_layer(causal), batch.labels[labeled]
    )
    sums, counts = sum_by_sequence(log_probs, batch).unbind(1)
    return sums, counts.clamp(min=1)


def sum_by_sequence(values: Tensor, batch: PackedBatch) -> Tensor:
    """Returns the sum and the number of the values in each sequence, (sequences, 2) fp32. values: (labels,) fp32."""
    columns = torch.stack([values, torch.ones_like(values)], dim=1)
    return values.new_zeros(len(batch.seq_lengths), 2).index_add(0, map_labels_to_sequences(batch), columns)


def map_labels_to_sequences(batch: PackedBatch) -> Tensor:
    """Returns the number of the sequence of each label, (labels,) int64."""
    tokens = len(batch.labels)
    group = batch.group
    device = batch.labels.device
    parts, part = (1, 0) if group is None else (dist.get_world_size(group), dist.get_rank(group))
    lengths = batch.seq_lengths.to(device, non_blocking=True)
    numbers = torch.arange(len(lengths), device=device).repeat_interleave(lengths, output_size=tokens * parts)
    return numbers[part * tokens :][find_labeled_positions(batch.labels, batch.loss_tokens)]


def compute_row_losses(objective: Objective, batch: PackedBatch) -> Tensor:
    """Returns the loss of each row of the last batch, (rows,) fp32: the mean over its labels, or that of the pair."""
    if len(batch.margins_or_labels):
        return objective.losses[: len(batch.rows)]
    sums = sum_by_sequence(objective.losses, batch)
    if batch.group is not None:  # sequence parallelism: other ranks have the other labels
        dist.all_reduce(sums, group=batch.group)
    return (sums[:, 0] / sums[:, 1].clamp(min=1))[: len(batch.rows)]

"""The objective interface and shared helpers.

An objective computes its loss from the last hidden states of the decoder. All losses are sums. The training loop
divides them by the number of labels or pairs in the global batch, so the gradient does not depend on packing, gradient
accumulation or the number of ranks.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Protocol

import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn import functional

from raylm.data.batching.batch import PackedBatch
from raylm.data.schema import IGNORE_INDEX
from raylm.models.structure import get_output_layer
from raylm.objectives.cross_entropy import compute_token_log_probs
from raylm.utils.device import copy_to_device

if TYPE_CHECKING:
    from transformers import PreTrainedModel


class Objective(Protocol):
    """A loss and its metrics."""

    metrics: tuple[str, ...]
    """Names of the metrics."""
    losses: Tensor
    """Per-unit losses from the last batch, (units,) fp32, detached."""

    def count(self, batch: PackedBatch) -> int:
        """Returns the number of units (labels or pairs) in a batch. Loss and metrics are averaged over units."""

    def __call__(self, model: "PreTrainedModel", hidden: Tensor, batch: PackedBatch) -> Tensor:
        """Returns the loss and metrics summed over a batch's units, (1 + metrics,) fp32.

        Args:
            model: The Transformers model, without the PEFT wrapper.
            hidden: (computed tokens, hidden_size), its decoder's last hidden states. Read them with `select_states`.
        """


def find_labeled_positions(batch: PackedBatch) -> Tensor:
    """Returns the labeled positions, (labels,) int64, without a GPU sync."""
    return (batch.labels != IGNORE_INDEX).nonzero_static(size=batch.loss_tokens).squeeze(1)


def select_states(hidden: Tensor, batch: PackedBatch, positions: Tensor) -> Tensor:
    """Returns the hidden states at some positions of a batch's complete sequences, (n, hidden_size).

    Args:
        hidden: (computed tokens, hidden_size).
        positions: (n,) int64.
    """
    if batch.tree is None:
        return hidden.index_select(0, positions)
    sources = copy_to_device(torch.from_numpy(batch.tree.sources), hidden.device)
    return functional.embedding(sources[positions], hidden)  # adds a shared token's gradients in a fixed order


def select_labeled(hidden: Tensor, batch: PackedBatch) -> tuple[Tensor, Tensor]:
    """Returns the hidden states that have a label, (labels, hidden_size), and those labels, (labels,) int64."""
    positions = find_labeled_positions(batch)
    return select_states(hidden, batch, positions), batch.labels[positions]


def compute_sequence_log_probs(model: "PreTrainedModel", hidden: Tensor, batch: PackedBatch) -> tuple[Tensor, Tensor]:
    """Returns each sequence's total label log-probability in nats and its label count (at least 1). Both are
    (sequences,) fp32."""
    states, labels = select_labeled(hidden, batch)
    log_probs = compute_token_log_probs(states, get_output_layer(model), labels)
    sums, counts = sum_by_sequence(log_probs, batch).unbind(1)
    return sums, counts.clamp(min=1)


def sum_by_sequence(values: Tensor, batch: PackedBatch) -> Tensor:
    """Reduces per-label values, (labels,) fp32, to each sequence's sum and count, (sequences, 2) fp32."""
    columns = torch.stack([values, torch.ones_like(values)], dim=1)
    return values.new_zeros(len(batch.seq_lengths), 2).index_add(0, map_labels_to_sequences(batch), columns)


def map_labels_to_sequences(batch: PackedBatch) -> Tensor:
    """Returns each label's sequence index, (labels,) int64."""
    num_tokens = len(batch.labels)
    device = batch.labels.device
    world_size = 1
    rank = 0
    if batch.group is not None:  # sequence parallelism: this rank has only a part of the tokens
        world_size = dist.get_world_size(batch.group)
        rank = dist.get_rank(batch.group)
    lengths = batch.seq_lengths.to(device, non_blocking=True)
    indices = torch.arange(len(lengths), device=device).repeat_interleave(lengths, output_size=num_tokens * world_size)
    return indices[rank * num_tokens :][find_labeled_positions(batch)]


def reshape_to_pairs(values: Tensor, batch: PackedBatch) -> Tensor:
    """Returns the values of the chosen and the rejected sequences, (pairs, 2).

    Extra sequences are dropped: micro-batches without labels have no pairs, and DeepSpeed adds a blank image.

    Args:
        values: (sequences,).
    """
    return values[: 2 * batch.num_pairs].view(-1, 2)


def stack_sums(losses: Tensor, metrics: Sequence[Tensor]) -> Tensor:
    """Builds an objective's result: the summed loss, followed by each metric's detached sum."""
    return torch.stack([losses.sum(), *(metric.detach().float().sum() for metric in metrics)])


def sum_pair_metrics(losses: Tensor, chosen_rewards: Tensor, rejected_rewards: Tensor) -> Tensor:
    """Returns the sums of the losses and of `DpoSettings.METRICS`. All arguments are (pairs,)."""
    metrics = (chosen_rewards > rejected_rewards, chosen_rewards - rejected_rewards, chosen_rewards, rejected_rewards)
    return stack_sums(losses, metrics)


def compute_row_losses(objective: Objective, batch: PackedBatch) -> Tensor:
    """Returns the last batch's loss per example, (rows,) fp32: the mean over its labels, or the pair's loss."""
    if batch.num_pairs:
        return objective.losses[: len(batch.rows)]
    sums = sum_by_sequence(objective.losses, batch)
    if batch.group is not None:  # sequence parallelism: other ranks have the other labels
        dist.all_reduce(sums, group=batch.group)
    return (sums[:, 0] / sums[:, 1].clamp(min=1))[: len(batch.rows)]

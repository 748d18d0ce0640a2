"""Micro-batches as tensors. Sequences are concatenated, so the batch dimension is always 1."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

import numpy as np
import torch
from torch import Tensor

from raylm.data.batching.micro_batches import MIN_SAVING
from raylm.data.schema import IGNORE_INDEX
from raylm.data.tokenization.prefix_tree import PrefixTree, build_prefix_tree
from raylm.data.tokenization.table import ROW_ORIGIN

if TYPE_CHECKING:
    from torch.distributed import ProcessGroup


@dataclass(frozen=True, slots=True)
class RolloutInputs:
    """Per-label inputs to a policy gradient loss, in label order. All are (loss_tokens,), and numbers are fp32.

    Attributes:
        log_probs: Log-probability according to the engine that generated the rollout.
        advantages: Advantage of the rollout.
        weights: Weight in the loss.
        is_on_policy: Whether the token was sampled from the weights that this step trains.
        reference: Log-probability under the reference model, or None without a KL term.
    """

    log_probs: Tensor
    advantages: Tensor
    weights: Tensor
    is_on_policy: Tensor
    reference: Tensor | None = None


@dataclass(frozen=True, slots=True)
class PackedBatch:
    """Packed sequences without padding. The next-token loss uses the first five fields."""

    input_ids: Tensor
    """(1, tokens) int64."""
    position_ids: Tensor
    """(1, tokens) int64. Positions restart at 0 in each sequence."""
    labels: Tensor
    """(tokens,) int64: the next token, or IGNORE_INDEX if it has no loss or belongs to the next sequence."""
    seq_lengths: Tensor
    """(sequences,) int64, always on the CPU."""
    loss_tokens: int
    """Number of labels other than IGNORE_INDEX."""
    step: int = 0
    """Training: the step number."""
    eval_set: int = 0
    """Evaluation: the validation set's index. Unused in training."""
    rows: np.ndarray = field(default_factory=lambda: np.zeros(0, ROW_ORIGIN))
    """Training: (rows,) where each sequence or pair comes from. Online RL: step, and index of the rollout."""
    digests: np.ndarray = field(default_factory=lambda: np.zeros(0, np.uint64))
    """Preferences: (pairs,) uint64, identifies each row, which consists of two sequences
    (data/formats/preference_pairs.py)."""
    margins_or_labels: Tensor = field(default_factory=lambda: torch.zeros(0))
    """Preferences: (pairs,) fp32, the margin of each pair. KTO: the label of each row, 1 or -1. Otherwise empty."""
    tree: PrefixTree | None = None
    """Set if the decoder computes shared prefixes only once. All other fields still have the complete sequences."""
    rollout_inputs: RolloutInputs | None = None
    """Policy gradients: log-probabilities, advantages and weights of the labels."""
    images: dict[str, Tensor] = field(default_factory=dict)
    """Vision-language models: extra model inputs that hold the pixels. Empty without images."""
    group: "ProcessGroup | None" = None
    """Sequence parallelism: the process group that the tokens are split across
    (trainer/strategies/sequence_parallel.py). seq_lengths still describes the full batch."""

    @property
    def num_tokens(self) -> int:
        """Number of tokens in all sequences."""
        return self.input_ids.shape[1]

    @property
    def num_computed_tokens(self) -> int:
        """Number of tokens that go through the decoder."""
        return len(self.tree.computed) if self.tree else self.num_tokens

    @property
    def num_pairs(self) -> int:
        """Number of two-sequence examples: preference pairs or KTO examples."""
        return len(self.margins_or_labels)

    def to(self, device: torch.device) -> "PackedBatch":
        """Copies the batch to a device, except seq_lengths."""
        return self._copy(lambda tensor: tensor.to(device, non_blocking=True))

    def pin_memory(self) -> "PackedBatch":
        """Copies the batch to pinned memory, so that transfers to a GPU don't block the host."""
        return self._copy(Tensor.pin_memory)

    def _copy(self, copy: Callable[[Tensor], Tensor]) -> "PackedBatch":
        inputs = self.rollout_inputs
        if inputs is not None:
            reference = None if inputs.reference is None else copy(inputs.reference)
            inputs = RolloutInputs(
                copy(inputs.log_probs),
                copy(inputs.advantages),
                copy(inputs.weights),
                copy(inputs.is_on_policy),
                reference,
            )
        return replace(
            self,
            input_ids=copy(self.input_ids),
            position_ids=copy(self.position_ids),
            labels=copy(self.labels),
            margins_or_labels=copy(self.margins_or_labels),
            rollout_inputs=inputs,
            images={name: copy(values) for name, values in self.images.items()},
        )


def collate(input_ids: Sequence[np.ndarray], loss_masks: Sequence[np.ndarray], *, as_tree: bool = False) -> PackedBatch:
    """Creates a batch from sequences, each (n,), and their masks, which are True for tokens with loss.

    Args:
        as_tree: Whether to compute shared prefixes once. The model must support it (`LossModule.shares_prefixes`).
    """
    if not input_ids:
        return make_empty_batch()
    # NumPy computes all values. Operations of PyTorch on such small tensors would halve the speed of reading.
    ids = np.concatenate(input_ids, dtype=np.int64)
    lengths = np.array([len(sequence) for sequence in input_ids], np.int64)
    positions = np.arange(len(ids)) - np.repeat(np.cumsum(lengths) - lengths, lengths)
    has_loss = np.concatenate(loss_masks) & (positions > 0)  # nothing predicts a sequence's first token
    labels = np.roll(np.where(has_loss, ids, IGNORE_INDEX), -1)
    return PackedBatch(
        input_ids=torch.from_numpy(ids[None]),
        position_ids=torch.from_numpy(positions[None]),
        labels=torch.from_numpy(labels),
        seq_lengths=torch.from_numpy(lengths),
        loss_tokens=int(np.count_nonzero(labels != IGNORE_INDEX)),
        tree=build_prefix_tree(input_ids) if as_tree else None,
    )


def make_empty_batch() -> PackedBatch:
    """Returns a batch with one token and no label, for a rank that only takes part in collectives."""
    return collate([np.zeros(1, np.int32)], [np.zeros(1, bool)])


def append_sequences(batch: PackedBatch, others: PackedBatch) -> PackedBatch:
    """Appends another batch's sequences and images to a text-only batch, for a forward pass."""
    return replace(
        batch,
        input_ids=torch.cat([batch.input_ids, others.input_ids], dim=-1),
        position_ids=torch.cat([batch.position_ids, others.position_ids], dim=-1),
        labels=torch.cat([batch.labels, others.labels]),
        seq_lengths=torch.cat([batch.seq_lengths, others.seq_lengths]),
        tree=None,
        images=others.images,
    )


def keep_first_sequences(batch: PackedBatch) -> PackedBatch:
    """Drops the second sequence of each pair. The batch must be on the CPU."""
    if not batch.num_pairs:
        return batch
    lengths = batch.seq_lengths
    is_first = torch.arange(len(lengths)) % 2 == 0
    is_kept = is_first.repeat_interleave(lengths)
    sequences = [ids.numpy() for ids in batch.input_ids[0].split(lengths.tolist())]
    tree = build_prefix_tree(sequences[::2]) if batch.tree else None
    # Without the second sequences, there may be little left to share.
    if tree and len(tree.sources) <= min(len(tree.computed) / (1 - MIN_SAVING), batch.num_computed_tokens):
        tree = None
    return replace(
        batch,
        input_ids=batch.input_ids[:, is_kept],
        position_ids=batch.position_ids[:, is_kept],
        labels=batch.labels[is_kept],
        seq_lengths=lengths[is_first],
        tree=tree,
        loss_tokens=int((batch.labels[is_kept] != IGNORE_INDEX).sum()),
    )

"""Micro-batches as tensors: packed sequences in one row."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, fields, replace
from typing import Any

import numpy as np
import torch
from torch import Tensor

from raylm.data.batching.packing import join_sequences
from raylm.data.schema import IGNORE_INDEX
from raylm.data.tokenization.table import ROW_ORIGIN


@dataclass(frozen=True, slots=True)
class RolloutInputs:
    """What policy gradients need for each label with loss of a batch, in order. All are (loss_tokens,) fp32.

    log_probs: log-probability under the model that generated the answer. advantages: advantage of the answer. weights:
    weight in the loss. reference: log-probability before training, or None.
    """

    log_probs: Tensor
    advantages: Tensor
    weights: Tensor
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
    """Number of labels without IGNORE_INDEX."""
    step: int = 0
    """Training: number of the step."""
    eval_set: int = 0
    """Evaluation: number of the dataset."""
    rows: np.ndarray = field(default_factory=lambda: np.zeros(0, ROW_ORIGIN))
    """Training: (rows,) where each sequence or pair comes from. Online training: step, and number of the answer."""
    digests: np.ndarray = field(default_factory=lambda: np.zeros(0, np.uint64))
    """Preferences: (pairs,) uint64, identifies each row, which consists of two sequences
    (data/formats/preference_pairs.py)."""
    margins_or_labels: Tensor = field(default_factory=lambda: torch.zeros(0))
    """Preferences: (pairs,) fp32, margin or label of each row."""
    group_sizes: tuple[int, ...] = ()
    """Preferences, online training, evaluation of answers: numbers of consecutive sequences with the same prompt, which
    is computed once (objectives/shared_prefix.py). Empty if unknown."""
    rollout_inputs: RolloutInputs | None = None
    """Online training: see Samples."""
    images: dict[str, Tensor] = field(default_factory=dict)
    """Vision-language models: further arguments with the pixels of all images. Empty if there are none."""
    group: Any = None
    """Sequence parallelism: process group of the ranks among which the tokens are split
    (training/strategies/sequence_parallel.py). seq_lengths are those of the full row."""

    @property
    def num_tokens(self) -> int:
        """Number of tokens in all sequences."""
        return self.input_ids.shape[1]

    def to(self, device: torch.device) -> "PackedBatch":
        """Copies the batch to a device, except seq_lengths."""
        return self._copy(lambda tensor: tensor.to(device, non_blocking=True))

    def pin_memory(self) -> "PackedBatch":
        """Copies the batch to page-locked memory. The host does not wait for copies from there to a GPU."""
        return self._copy(Tensor.pin_memory)

    def _copy(self, copy: Callable[[Tensor], Tensor]) -> "PackedBatch":
        copied = {
            name: copy(getattr(self, name)) for name in ("input_ids", "position_ids", "labels", "margins_or_labels")
        }
        images = {name: copy(values) for name, values in self.images.items()}
        samples = self.rollout_inputs and RolloutInputs(
            *(value if value is None else copy(value) for value in _values(self.rollout_inputs))
        )
        return replace(self, **copied, rollout_inputs=samples, images=images)


def _values(samples: RolloutInputs) -> list[Tensor | None]:
    return [getattr(samples, one.name) for one in fields(samples)]


def collate(input_ids: Sequence[np.ndarray], loss_masks: Sequence[np.ndarray]) -> PackedBatch:
    """Creates a batch from sequences, each (n,), and their masks, which are True for tokens with loss."""
    columns = join_sequences(input_ids, loss_masks).values()
    ids, targets, lengths = (torch.tensor(column, dtype=torch.int64) for column in columns)
    positions = torch.arange(len(ids)) - (lengths.cumsum(0) - lengths).repeat_interleave(lengths)
    return PackedBatch(ids[None], positions[None], targets, lengths, int((targets != IGNORE_INDEX).sum()))


def make_empty_batch() -> PackedBatch:
    """Returns a batch with one token and no label."""
    return collate([], [])


def append_sequences(batch: PackedBatch, others: PackedBatch) -> PackedBatch:
    """Adds the sequences and the images of another batch to a batch without images, for a forward pass."""
    pairs = {name: (getattr(batch, name), getattr(others, name)) for name in ("input_ids", "position_ids", "labels")}
    joined = {name: torch.cat(pair, dim=-1) for name, pair in pairs.items()}
    lengths = torch.cat([batch.seq_lengths, others.seq_lengths])
    return replace(batch, **joined, seq_lengths=lengths, group_sizes=(), images=others.images)


def keep_first_sequences(batch: PackedBatch) -> PackedBatch:
    """Removes the second sequence of each row from a batch with two sequences per row."""
    if not len(batch.margins_or_labels):
        return batch
    lengths = batch.seq_lengths
    kept = torch.arange(len(lengths)) % 2 == 0
    tokens = kept.repeat_interleave(lengths).to(batch.input_ids.device)
    return replace(
        batch,
        input_ids=batch.input_ids[:, tokens],
        position_ids=batch.position_ids[:, tokens],
        labels=batch.labels[tokens],
        seq_lengths=lengths[kept],
        group_sizes=(),
        loss_tokens=int((batch.labels[tokens] != IGNORE_INDEX).sum()),
    )

"""Best-fit packing of tokenized sequences into packed sequences of a maximum length.

A packed sequence contains complete sequences, and attention never crosses a boundary (models/attention/packed.py). The
plan depends only on (lengths, seed, epoch): tokens are read when they are needed, and any position of any epoch can be
read directly. The cost is a sort per group and a little unused space. Concatenating and splitting would fill every
packed sequence but cut conversations.

Some chat templates turn a conversation into one sequence per turn. These are packed as one unit, so that they land in
the same step and can share their history. The plan is the same for a model that can't share: its workers just need more
passes (passes.py).
"""

from bisect import bisect_left, insort
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import chain
from math import ceil

import numpy as np

from raylm.data.schema import IGNORE_INDEX
from raylm.data.tokenization.table import SourceWeights

PACKED_TOGETHER = 4096
"""Number of sequences packed as a group. Larger groups waste less space, while smaller ones shuffle better."""


@dataclass(frozen=True, slots=True)
class EpochPlan:
    """The sequences that make up each packed sequence of an epoch.

    sequences: (n,) int64 indices of sequences, in the order of the packed sequences.
    offsets: (packed sequences + 1,) int64. Packed sequence i contains sequences[offsets[i]:offsets[i + 1]].
    """

    sequences: np.ndarray
    offsets: np.ndarray

    @property
    def num_packed_sequences(self) -> int:
        """Number of packed sequences in the epoch."""
        return len(self.offsets) - 1


def plan_epoch(
    lengths: np.ndarray,
    *,
    max_seq_len: int,
    packing: bool,
    shuffle: bool,
    seed: int,
    epoch: int,
    weights: SourceWeights | None = None,
) -> EpochPlan:
    """Plans an epoch's packed sequences. Each sequence is used once, unless its weight says otherwise.

    lengths: (n,) see `TokenTable.unit_lengths`. A unit longer than max_seq_len is a packed sequence of its own.
    The result depends only on the arguments.
    """
    rng = np.random.default_rng([seed, epoch])
    starts = np.flatnonzero(lengths)
    units = np.arange(len(starts))
    if weights is not None:
        units = _repeat_by_weight(replace(weights, sources=weights.sources[starts]), seed, epoch)
    order = rng.permutation(units) if shuffle else units
    plan = EpochPlan(order, np.arange(len(order) + 1))
    if packing:
        plan = _pack_in_groups(order, lengths[starts], max_seq_len, rng if shuffle else None)
    return _expand_units(plan, np.append(starts, len(lengths)))


def _expand_units(plan: EpochPlan, boundaries: np.ndarray) -> EpochPlan:
    """Turns a plan of units into a plan of sequences. Unit u has the sequences boundaries[u]:boundaries[u + 1]."""
    sizes = np.diff(boundaries)[plan.sequences]
    offsets = np.append(0, sizes.cumsum())
    sequences = np.arange(offsets[-1]) + np.repeat(boundaries[plan.sequences] - offsets[:-1], sizes)
    return EpochPlan(sequences, offsets[plan.offsets])


def _pack_in_groups(
    order: np.ndarray, lengths: np.ndarray, max_seq_len: int, rng: np.random.Generator | None
) -> EpochPlan:
    """Packs PACKED_TOGETHER units at a time. rng: shuffles each group's packed sequences."""
    sequences = [np.zeros(0, np.int64)]
    sizes = [np.zeros(1, np.int64)]
    for start in range(0, len(order), PACKED_TOGETHER):
        group = order[start : start + PACKED_TOGETHER]
        packed = pack_best_fit(lengths[group], max_seq_len)
        bin_order = rng.permutation(len(packed)) if rng else range(len(packed))
        bins = [packed[index] for index in bin_order]
        sizes.append(np.fromiter(map(len, bins), np.int64, len(bins)))
        sequences.append(group[np.fromiter(chain.from_iterable(bins), np.int64, len(group))])
    return EpochPlan(np.concatenate(sequences).astype(np.int64), np.cumsum(np.concatenate(sizes)))


def _repeat_by_weight(weights: SourceWeights, seed: int, epoch: int) -> np.ndarray:
    """Returns each sequence as often as the epoch uses it.

    For the fraction of a weight, an epoch uses the next part of one permutation of the dataset, which starts again at
    its end. So two epochs of weight 0.5 use each sequence once, and any epoch can be planned without the earlier ones.
    A window continues the rounding of those before it, so that a dataset with few rows in each also gets its weight.
    """
    repeats = np.floor(weights.by_source).astype(np.int64)[weights.sources]
    for source, weight in enumerate(weights.by_source.tolist()):
        members = np.flatnonzero(weights.sources == source)
        num_extra = weight % 1 * len(members)
        if num_extra:
            order = np.random.default_rng([seed, source, 1]).permutation(members)
            before = 0 if weights.rows_before is None else weight % 1 * weights.rows_before[source] % 1
            start, end = (ceil(round(before + num_extra * number, 6)) for number in (epoch, epoch + 1))
            repeats[order[np.arange(start, end) % len(members)]] += 1
    return np.repeat(np.arange(len(repeats)), repeats)


def pack_best_fit(lengths: np.ndarray, capacity: int) -> list[list[int]]:
    """Packs sequences with best-fit decreasing: the longest first, each into the fullest bin with enough space.

    Returns the indices of the sequences in each bin, in ascending order. A longer sequence gets a bin to itself.
    """
    bins: list[list[int]] = []
    free_space: list[tuple[int, int]] = []  # (free tokens, index of the bin), sorted
    for member in np.argsort(-lengths, kind="stable").tolist():
        length = int(lengths[member])
        position = bisect_left(free_space, (length, -1))
        if position == len(free_space):
            bins.append([member])
            free = capacity - length
            bin_index = len(bins) - 1
        else:
            free, bin_index = free_space.pop(position)
            bins[bin_index].append(member)
            free -= length
        insort(free_space, (free, bin_index))
    return sorted(sorted(members) for members in bins)


def join_sequences(input_ids: Sequence[np.ndarray], loss_masks: Sequence[np.ndarray]) -> dict[str, np.ndarray]:
    """Concatenates sequences into a micro-batch's columns, without padding.

    input_ids: (tokens,) int32. labels: (tokens,) int32, the next token of the sequence, IGNORE_INDEX where it carries
    no loss. seq_lengths: (sequences,) int32. A micro-batch without sequences gets one token without loss, because all
    ranks take part in each collective.
    """
    if not input_ids:
        input_ids = [np.zeros(1, np.int32)]
        loss_masks = [np.zeros(1, bool)]
    ids = np.concatenate(input_ids)
    carries_loss = np.concatenate(loss_masks)
    lengths = np.array([len(part) for part in input_ids], np.int32)
    carries_loss[np.cumsum(lengths) - lengths] = False  # nothing predicts the first token of a sequence
    labels = np.where(np.roll(carries_loss, -1), np.roll(ids, -1), IGNORE_INDEX)
    return {"input_ids": ids, "labels": labels, "seq_lengths": lengths}

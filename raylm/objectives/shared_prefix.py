"""Prefix sharing: computes the common prefix of sequences only once, such as the prompt of several completions.

In a causal model, hidden states depend only on the tokens before them, so the states of a common prefix are the same.
The prefix becomes one sequence, and the suffix of each sequence becomes another one, which also attends to the prefix
(models/attention/prefixes.py). The states are then copied to their positions in the batch. Source of the idea:
arXiv:2410.20305.
"""

from dataclasses import dataclass, replace
from itertools import islice

import numpy as np
import torch
from torch import Tensor

from raylm.data.batching.batch import PackedBatch
from raylm.utils.device import copy_to_device

MAX_SHARING_FACTOR = 8
"""Maximum number of tokens of a micro-batch of rollouts with all repeated prompts, as a multiple of its capacity. A
repeated prompt is not computed, but its keys, values and last hidden states need memory."""


@dataclass(frozen=True, slots=True)
class SharedPrefixBatch:
    """A batch without repeated prefixes.

    batch: the tokens to compute.
    continues: (sequences,) index of the sequence that each sequence continues, -1 for none.
    copies: (tokens,) for each token of the original batch, its position in this one.
    """

    batch: PackedBatch
    continues: Tensor
    copies: Tensor


def share_prompts(batch: PackedBatch) -> SharedPrefixBatch:
    """Removes repeated prefixes from the groups of a batch (`PackedBatch.group_sizes`). Does not wait for a GPU."""
    ids = batch.input_ids[0].numpy() if batch.host_input_ids is None else batch.host_input_ids
    ends = batch.seq_lengths.cumsum(0).tolist()
    positions: list[np.ndarray] = []
    continues: list[int] = []
    copies: list[np.ndarray] = []

    def add(start: int, end: int, prefix_index: int) -> np.ndarray:
        """Adds a sequence of tokens to compute. Returns their positions in the new batch."""
        first = sum(map(len, positions))
        positions.append(np.arange(start, end))
        continues.append(prefix_index)
        return np.arange(first, first + end - start)

    sequences = iter(zip([0, *ends], ends, strict=False))
    for size in batch.group_sizes:
        group = list(islice(sequences, size))
        prefix_length = count_common_prefix([ids[start:end] for start, end in group])
        prefix_index = -1
        prefix_positions = ids[:0]
        if prefix_length:
            prefix_index = len(positions)
            first_start = group[0][0]
            prefix_positions = add(first_start, first_start + prefix_length, -1)
        for start, end in group:
            copies += [prefix_positions, add(start + prefix_length, end, prefix_index)]
    device = batch.input_ids.device
    computed = copy_to_device(torch.from_numpy(np.concatenate(positions)), device)
    copied = copy_to_device(torch.from_numpy(np.concatenate(copies)), device)
    deduplicated = replace(
        batch,
        input_ids=batch.input_ids[:, computed],
        position_ids=batch.position_ids[:, computed],
        seq_lengths=torch.tensor([len(part) for part in positions]),
        host_input_ids=None,
    )
    return SharedPrefixBatch(deduplicated, torch.tensor(continues), copied)


def count_common_prefix(sequences: list[np.ndarray]) -> int:
    """Returns the number of tokens with which all sequences begin. At least one token of each is not counted."""
    if len(sequences) == 1:
        return 0
    limit = min(map(len, sequences)) - 1
    differs = (np.stack([ids[:limit] for ids in sequences]) != sequences[0][:limit]).any(0)
    return int(differs.argmax()) if differs.any() else limit

"""Computes the common beginning of sequences only once, such as the prompt of several answers.

In a causal model, hidden states depend only on the tokens before them, so the states of a common beginning are the
same. It becomes one sequence, and the rest of each sequence becomes another one, which also attends to it. The states
are then copied to their positions in the batch. Source of the idea: arXiv:2410.20305.
"""

from dataclasses import dataclass, replace
from itertools import islice

import numpy as np
import torch
from torch import Tensor

from raylm.data.batching.batch import PackedBatch


@dataclass(frozen=True, slots=True)
class SharedRow:
    """A batch without repeated beginnings.

    batch: the tokens to compute. continues: (s,) number of the sequence that a sequence continues, -1 for none. copies:
    (tokens,) for each token of the original batch, its position in this one.
    """

    batch: PackedBatch
    continues: Tensor
    copies: Tensor


def share_prompts(batch: PackedBatch) -> SharedRow:
    """Removes repeated beginnings from the groups of a batch (`Batch.group_sizes`)."""
    ids = batch.input_ids[0].cpu().numpy()
    ends = batch.seq_lengths.cumsum(0).tolist()
    places: list[np.ndarray] = []
    continues: list[int] = []
    copies: list[np.ndarray] = []

    def add(start: int, end: int, before: int) -> np.ndarray:
        """Adds a sequence of tokens to compute. Returns their positions in the new batch."""
        first = sum(map(len, places))
        places.append(np.arange(start, end))
        continues.append(before)
        return np.arange(first, first + end - start)

    sequences = iter(zip([0, *ends], ends, strict=False))
    for size in batch.group_sizes:
        group = list(islice(sequences, size))
        common = count_common_prefix([ids[start:end] for start, end in group])
        number, beginning = (len(places), add(group[0][0], group[0][0] + common, -1)) if common else (-1, ids[:0])
        for start, end in group:
            copies += [beginning, add(start + common, end, number)]
    computed, copied = (torch.from_numpy(np.concatenate(part)).to(batch.input_ids.device) for part in (places, copies))
    row = replace(
        batch,
        input_ids=batch.input_ids[:, computed],
        position_ids=batch.position_ids[:, computed],
        seq_lengths=torch.tensor([len(part) for part in places]),
    )
    return SharedRow(row, torch.tensor(continues), copied)


def count_common_prefix(sequences: list[np.ndarray]) -> int:
    """Returns the number of tokens with which all sequences begin. At least one token of each is not counted."""
    if len(sequences) == 1:
        return 0
    limit = min(map(len, sequences)) - 1
    differs = (np.stack([ids[:limit] for ids in sequences]) != sequences[0][:limit]).any(0)
    return int(differs.argmax()) if differs.any() else limit

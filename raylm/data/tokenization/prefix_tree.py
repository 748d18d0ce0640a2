"""Prefix trees: sequences that start with the same tokens compute those tokens only once.

A causal model's hidden states depend only on earlier tokens, so a system prompt, a tool list or a conversation's
history has the same states wherever it opens a sequence. Once the sequences are sorted, each one needs to compute only
what follows its common prefix with the previous one, which covers trees of any depth. models/attention/prefixes.py lets
it attend to the rest. This generalizes the prompt sharing of arXiv:2410.20305.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import numpy as np

_HEAD_TOKENS = 64


@dataclass(frozen=True, slots=True)
class PrefixTree:
    """Some sequences without their repeated prefixes. A branch is the end of a sequence that's left to compute."""

    computed: np.ndarray
    """(computed tokens,) int64: the branches' tokens, as indices into the concatenated sequences."""
    sources: np.ndarray
    """(tokens,) int64: for each token, the computed token that stands for it."""
    branch_lengths: np.ndarray
    """(branches,) int64. An exact copy of another sequence has no branch."""
    paths: list[np.ndarray]
    """For each branch, the computed tokens from the root to its end, which are the ones it attends to."""


def build_prefix_tree(sequences: Sequence[np.ndarray]) -> PrefixTree:
    """Returns the tree of one or more sequences of token ids. Its branches are sorted, and so depth-first."""
    starts = np.cumsum([0, *map(len, sequences)])
    sources = np.empty(starts[-1], np.int64)
    branches = []
    paths = []
    path = np.zeros(0, np.int64)
    num_computed = 0
    for index, num_shared in sort_by_prefix(sequences):
        branch = np.arange(starts[index] + num_shared, starts[index + 1])
        path = np.append(path[:num_shared], np.arange(num_computed, num_computed + len(branch)))
        sources[starts[index] : starts[index + 1]] = path
        num_computed += len(branch)
        if len(branch):
            branches.append(branch)
            paths.append(path)
    return PrefixTree(np.concatenate(branches), sources, np.array(list(map(len, branches))), paths)


def count_tree_tokens(sequences: Sequence[np.ndarray]) -> int:
    """Returns the number of tokens that the sequences' tree computes."""
    return sum(len(sequences[index]) - num_shared for index, num_shared in sort_by_prefix(sequences))


def sort_by_prefix(sequences: Sequence[np.ndarray]) -> Iterator[tuple[int, int]]:
    """Yields each sequence's index in sorted order, and the number of tokens it shares with the previous one."""
    keys = [ids.astype(np.int32, copy=False).tobytes() for ids in sequences]
    order = sorted(range(len(keys)), key=keys.__getitem__)
    lengths = np.array([len(ids) for ids in sequences], np.int64)[order]
    # Most neighbors differ early, so their first tokens are compared all at once.
    heads = np.array(keys, f"S{4 * _HEAD_TOKENS}").view(np.int32).reshape(-1, _HEAD_TOKENS)[order]
    shared = np.zeros(len(order), np.int64)
    shared[1:] = np.logical_and.accumulate(heads[1:] == heads[:-1], axis=1).sum(axis=1).clip(max=lengths[:-1])
    for position in np.flatnonzero(shared == _HEAD_TOKENS).tolist():
        shared[position] = count_common_prefix(sequences[order[position - 1]], sequences[order[position]])
    return zip(order, shared.tolist(), strict=True)


def count_common_prefix(first: np.ndarray, second: np.ndarray) -> int:
    """Returns the number of tokens that two sequences both start with."""
    length = min(len(first), len(second))
    (differences,) = (first[:length] != second[:length]).nonzero()
    return int(differences[0]) if len(differences) else length

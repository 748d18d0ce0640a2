"""Divides a step's examples into forward passes.

The data decides which examples a step has (sampler.py). The loss is a sum, so workers are free to group them in
whatever way is fastest. Ranks wait for each other, so passes run in rounds of one per rank. Every rank plans the whole
step and takes its part, which gives all ranks the same number of passes without any communication.
"""

import math
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple

import numpy as np

from raylm.data.batching.packing import pack_best_fit
from raylm.data.prefix_tree import count_tree_tokens, sort_by_prefix
from raylm.data.tokenization.table import Example

MIN_SAVING = 0.1
"""The share of a step's work that prefix trees must save. Below it, their slower attention cancels the gain."""
_MAX_GROWTH = 2
"""A tree is at most this many times as large as the step's largest pass without sharing. Otherwise, short unpacked rows
with a generous `data.max_seq_len` could suddenly need a hundred times the memory."""
_PASS_OVERHEAD = 0.05
"""The assumed cost of one more pass, as a share of a full pass."""


@dataclass(frozen=True, slots=True)
class PassOptions:
    """What the workers can compute in a pass."""

    max_tokens: int
    """The limit on computed tokens, and also on labels. A larger example gets a pass to itself."""
    shares_prefixes: bool = False
    """Whether the model can compute prefix trees. It must be the same on all ranks."""
    max_examples: int | None = None
    """The limit on examples in a pass that isn't a tree. None packs as many as fit."""
    world_size: int = 1


class Pass(NamedTuple):
    """One forward pass. members: (n,) indices of its examples. A pass without any only takes part in collectives."""

    members: np.ndarray
    computed_tokens: int
    is_tree: bool = False


_Pack = Callable[[np.ndarray, int], list[Pass]]
"""Returns passes for the examples with some indices, given a token limit."""


def plan_passes(examples: Sequence[Example], groups: Sequence[np.ndarray], options: PassOptions) -> list[Pass]:
    """Returns passes that contain each example exactly once. Rank r takes `passes[r::world_size]`.

    groups: the examples' indices, in groups of similar size that keep related examples together. If there's little to
        share and every group fits, the groups are the passes.
    """
    passes = _plan_plain_passes(examples, groups, options)
    # Different images have the same tokens. Under DeepSpeed, one rank's image also adds a blank one on all others.
    can_share = options.shares_prefixes and not any(example.has_images for example in examples)
    overflows = len(passes) > len(groups)  # then even a few shared tokens can save a whole round
    if can_share and (overflows or _count_as_tree(examples) < (1 - MIN_SAVING) * count_computed_tokens(passes)):
        max_tokens = min(options.max_tokens, _MAX_GROWTH * max(planned.computed_tokens for planned in passes))
        trees = _plan_trees(examples, groups, replace(options, max_tokens=max_tokens))
        if _estimate_time(trees, options.world_size) < (1 - MIN_SAVING) * _estimate_time(passes, options.world_size):
            passes = trees
    return _arrange_in_rounds(passes, options.world_size)


def count_computed_tokens(passes: Sequence[Pass]) -> int:
    """Returns the number of tokens that some passes compute."""
    return sum(planned.computed_tokens for planned in passes)


def _plan_plain_passes(examples: Sequence[Example], groups: Sequence[np.ndarray], options: PassOptions) -> list[Pass]:
    lengths = np.array([example.num_tokens for example in examples], np.int64)
    if limit := options.max_examples:
        groups = np.split(np.arange(len(examples)), range(limit, len(examples), limit))
    elif any(lengths[group].sum() > options.max_tokens for group in groups):
        pack = partial(_pack_by_length, lengths)
        return _spread_last_round(pack(np.arange(len(examples)), options.max_tokens), lengths, pack, options)
    return [Pass(group, int(lengths[group].sum())) for group in groups if len(group)]


def _pack_by_length(lengths: np.ndarray, indices: np.ndarray, max_tokens: int) -> list[Pass]:
    groups = [indices[packed] for packed in pack_best_fit(lengths[indices], max_tokens)]
    return [Pass(group, int(lengths[group].sum())) for group in groups]


def _plan_trees(examples: Sequence[Example], groups: Sequence[np.ndarray], options: PassOptions) -> list[Pass]:
    """Packs each rank's share of the groups on its own, which is sure to fit about as well as the groups did."""
    world_size = options.world_size
    sizes = np.array([count_tree_tokens(example.sequences) for example in examples])
    pack = partial(_pack_as_trees, examples, sizes)
    shares = [np.concatenate(groups[rank::world_size]) for rank in range(min(world_size, len(groups)))]
    passes = [planned for share in shares for planned in pack(share, options.max_tokens)]
    return _spread_last_round(passes, sizes, pack, options)


def _pack_as_trees(examples: Sequence[Example], sizes: np.ndarray, indices: np.ndarray, max_tokens: int) -> list[Pass]:
    subtrees = list(_split_tree([examples[index] for index in indices], sizes[indices], max_tokens))
    passes = []
    for packed in pack_best_fit(np.array([subtree.size for subtree in subtrees]), max_tokens):
        members = np.sort(np.concatenate([indices[subtrees[index].members] for index in packed]))
        chosen = [examples[index] for index in members]
        num_computed = _count_as_tree(chosen)
        passes.append(Pass(members, num_computed, num_computed < sum(example.num_tokens for example in chosen)))
    return passes


class _Subtree(NamedTuple):
    members: np.ndarray
    size: int


def _split_tree(examples: Sequence[Example], sizes: np.ndarray, max_tokens: int) -> Iterator[_Subtree]:
    """Cuts the sorted examples into subtrees that each fit into a pass. sizes: each example's computed tokens.

    A cut computes the prefix at that point a second time. Filling each pass to the brim would cut in the middle of long
    conversations, so dynamic programming finds the cuts that repeat the fewest tokens.
    """
    order, shared = np.array(list(sort_by_prefix([example.sequences[0] for example in examples]))).T
    tokens_before = np.cumsum([0, *(sizes[order] - shared)])
    labels_before = np.cumsum([0, *(examples[index].num_labels for index in order)])
    # The subtree order[start:end] fits for any end up to last_ends[start].
    token_ends = np.searchsorted(tokens_before, tokens_before[:-1] - shared + max_tokens, side="right") - 1
    label_ends = np.searchsorted(labels_before, labels_before[:-1] + max_tokens, side="right") - 1
    last_ends = np.minimum(token_ends, label_ends)

    costs = np.zeros(len(order) + 1, np.int64)  # the cheapest way to cut everything from each start on
    best_ends = np.zeros(len(order), np.int64)
    overhead = math.ceil(_PASS_OVERHEAD * max_tokens)
    for start in reversed(range(len(order))):
        last_end = max(start + 1, last_ends[start])
        best_ends[start] = last_end - costs[last_end:start:-1].argmin()
        costs[start] = shared[start] + overhead + costs[best_ends[start]]

    start = 0
    while start < len(order):
        end = best_ends[start]
        num_tokens = shared[start] + tokens_before[end] - tokens_before[start]
        yield _Subtree(order[start:end], max(num_tokens, labels_before[end] - labels_before[start]))
        start = end


def _count_as_tree(examples: Sequence[Example]) -> int:
    return count_tree_tokens([ids for example in examples for ids in example.sequences])


def _spread_last_round(passes: list[Pass], sizes: np.ndarray, pack: _Pack, options: PassOptions) -> list[Pass]:
    """Repacks the passes that don't fill a round into smaller ones, so that the other ranks can help.

    sizes: each example's computed tokens.
    """
    world_size = options.world_size
    num_spare = len(passes) % world_size
    if not num_spare:
        return passes

    def estimate_spread_size(planned: Pass) -> int:
        return max(int(sizes[planned.members].max()), planned.computed_tokens * num_spare // world_size)

    passes = sorted(passes, key=estimate_spread_size)
    spare = passes[:num_spare]
    members = np.concatenate([planned.members for planned in spare])
    largest = min(options.max_tokens, max(planned.computed_tokens for planned in spare))
    limits = range(estimate_spread_size(spare[-1]), largest, math.ceil(_PASS_OVERHEAD * largest))
    tightest = bisect_left(limits, True, key=lambda limit: len(pack(members, limit)) <= world_size)
    return passes[num_spare:] + (pack(members, limits[tightest]) if tightest < len(limits) else spare)


def _estimate_time(passes: Sequence[Pass], world_size: int) -> int:
    """Returns a step's duration in tokens. A round takes as long as its largest pass."""
    return sum(sorted((planned.computed_tokens for planned in passes), reverse=True)[::world_size])


def _arrange_in_rounds(passes: list[Pass], world_size: int) -> list[Pass]:
    """Puts passes of similar size into the same round, and fills the last round with empty ones."""
    if world_size > 1:
        passes = sorted(passes, key=lambda planned: -planned.computed_tokens)
    arranged = []
    for number in range(max(1, math.ceil(len(passes) / world_size))):
        by_rank = passes[number * world_size : (number + 1) * world_size]
        by_rank += [Pass(np.zeros(0, np.int64), 0)] * (world_size - len(by_rank))
        arranged += by_rank[::-1] if number % 2 else by_rank  # or rank 0 would always get the largest
    return arranged

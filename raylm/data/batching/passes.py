"""Divides a step's examples into forward passes.

The data decides which examples a step has (sampler.py). The loss is a sum, so workers are free to group them in
whatever way computes the fewest tokens. Every rank plans the whole step and takes its part, so all ranks get the same
number of passes without communicating.
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from raylm.data.batching.packing import pack_best_fit
from raylm.data.prefix_tree import count_tree_tokens, sort_by_prefix
from raylm.data.tokenization.table import Example

MIN_SAVING = 0.1
"""The share of a step's tokens that prefix trees must save. Below it, their slower attention cancels the gain."""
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


def plan_passes(examples: Sequence[Example], groups: Sequence[np.ndarray], options: PassOptions) -> list[Pass]:
    """Returns passes that contain each example exactly once. Rank r takes `passes[r::world_size]`.

    groups: the examples' indices, in groups of similar size that keep related examples together. If there's little to
        share and every group fits, the groups are the passes.
    """
    passes = _plan_plain_passes(examples, groups, options)
    token_limit = (1 - MIN_SAVING) * count_computed_tokens(passes)
    # Different images have the same tokens. Under DeepSpeed, one rank's image also adds a blank one on all others.
    can_share = options.shares_prefixes and not any(example.has_images for example in examples)
    if can_share and _count_as_tree(examples) < token_limit:
        trees = _plan_trees(examples, groups, options)
        if count_computed_tokens(trees) < token_limit:
            passes = trees
    if options.world_size > 1:  # ranks wait for each other, so passes of similar size should run at the same time
        passes.sort(key=lambda planned: -planned.computed_tokens)
    num_passes = max(1, math.ceil(len(passes) / options.world_size)) * options.world_size
    return passes + [Pass(np.zeros(0, np.int64), 0)] * (num_passes - len(passes))


def count_computed_tokens(passes: Sequence[Pass]) -> int:
    """Returns the number of tokens that some passes compute."""
    return sum(planned.computed_tokens for planned in passes)


def _plan_plain_passes(examples: Sequence[Example], groups: Sequence[np.ndarray], options: PassOptions) -> list[Pass]:
    lengths = np.array([example.num_tokens for example in examples], np.int64)
    if limit := options.max_examples:
        groups = np.split(np.arange(len(examples)), range(limit, len(examples), limit))
    elif any(lengths[group].sum() > options.max_tokens for group in groups):
        groups = [np.array(members) for members in pack_best_fit(lengths, options.max_tokens)]
    return [Pass(group, int(lengths[group].sum())) for group in groups if len(group)]


def _plan_trees(examples: Sequence[Example], groups: Sequence[np.ndarray], options: PassOptions) -> list[Pass]:
    """Plans each rank's share of the groups on its own. One tree for the whole step would leave most ranks idle."""
    passes = []
    for rank in range(min(options.world_size, len(groups))):
        share = np.concatenate(groups[rank :: options.world_size])
        subtrees = list(_split_tree([examples[index] for index in share], options.max_tokens))
        sizes = np.array([subtree.size for subtree in subtrees])
        for packed in pack_best_fit(sizes, options.max_tokens):
            members = np.sort(np.concatenate([share[subtrees[index].members] for index in packed]))
            chosen = [examples[index] for index in members]
            num_computed = _count_as_tree(chosen)
            passes.append(Pass(members, num_computed, num_computed < sum(example.num_tokens for example in chosen)))
    return passes


class _Subtree(NamedTuple):
    members: np.ndarray
    size: int


def _split_tree(examples: Sequence[Example], max_tokens: int) -> Iterator[_Subtree]:
    """Cuts the sorted examples into subtrees that each fit into a pass.

    A cut computes the prefix at that point a second time. Filling each pass to the brim would cut in the middle of long
    conversations, so dynamic programming finds the cuts that repeat the fewest tokens.
    """
    order, shared = np.array(list(sort_by_prefix([example.sequences[0] for example in examples]))).T
    sizes = np.array([count_tree_tokens(examples[index].sequences) for index in order])
    tokens_before = np.cumsum([0, *(sizes - shared)])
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

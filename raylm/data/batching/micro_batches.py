"""Divides a step's examples into micro-batches.

The data decides which examples a step has (sampler.py). The loss is a sum, so workers are free to group them in
whatever way is fastest. Ranks wait for each other, so micro-batches run in rounds of one per rank. Every rank plans the
whole step and takes its part, which gives all ranks the same number of micro-batches without any communication.
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from operator import attrgetter
from typing import NamedTuple

import numpy as np

from raylm.data.batching.packing import pack_rounds, sum_by_bin
from raylm.data.tokenization.prefix_tree import count_common_prefix, count_tree_tokens, sort_by_prefix
from raylm.data.tokenization.table import Example

MIN_SAVING = 0.1
"""The share of a step's work that prefix trees must save on GPUs. Below it, their slower attention cancels the gain."""
_ROUND_OVERHEAD = 0.25
"""The assumed cost of a round's kernel launches and collectives, as a share of a full micro-batch."""
_BALANCED = 0.9
"""While ranks are less busy than this, the planner tries smaller trees."""
_SHRINK = 0.75
"""The factor by which each such try lowers the size limit."""


@dataclass(frozen=True, slots=True)
class PackingOptions:
    """What the workers can compute in a micro-batch. It must be the same on all ranks."""

    max_tokens: int
    """The limit on computed tokens and on labels. A larger example gets its own micro-batch, so 1 packs nothing."""
    shares_prefixes: bool = False
    """Whether the model can compute prefix trees."""
    world_size: int = 1
    attention_tokens: float = math.inf
    """The sequence length at which attention costs as much as the rest of the model."""
    min_saving: float = MIN_SAVING
    """The share of a step's work that prefix trees must save to be faster."""


class MicroBatch(NamedTuple):
    """The examples of one forward and backward pass. An empty micro-batch only takes part in collectives."""

    members: np.ndarray
    """(n,) indices of its examples."""
    cost: float
    """Its estimated time in tokens, including attention."""
    is_tree: bool = False


EMPTY_MICRO_BATCH = MicroBatch(np.zeros(0, np.int64), 0)


def plan_micro_batches(examples: Sequence[Example], options: PackingOptions) -> list[MicroBatch]:
    """Returns micro-batches that contain each example exactly once. Rank r takes `micro_batches[r::world_size]`.
    All examples must have the same number of sequences."""
    if not examples:
        return _arrange_in_rounds([], options.world_size)
    lengths = np.array([len(ids) for example in examples for ids in example.sequences]).reshape(len(examples), -1)
    sizes = lengths.sum(axis=1)
    costs = _add_attention(lengths, options).sum(axis=1)
    num_micro_batches = sizes.clip(max=options.max_tokens).sum() / options.max_tokens
    plain_bound = _add_overhead(max(costs.max(), costs.sum() / options.world_size), num_micro_batches, options)
    best = _Plan([], math.inf)
    # Different images have the same tokens. Under DeepSpeed, one rank's image also adds a blank one on all others.
    if options.shares_prefixes and not any(example.has_images for example in examples):
        best = min(_StepTree(examples, sizes, costs, options).list_plans(), key=attrgetter("time"))
    if best.time >= plain_bound:
        bins = pack_rounds(sizes, costs, capacity=options.max_tokens, world_size=options.world_size)
        batch_costs = sum_by_bin(costs, bins)
        time = _add_overhead(estimate_time(batch_costs, options.world_size), len(bins), options)
        if time <= best.time:
            best = _Plan(list(map(MicroBatch, map(np.sort, bins), batch_costs)), time)
    return _arrange_in_rounds(best.micro_batches, options.world_size)


def count_computed_tokens(examples: Sequence[Example], planned: MicroBatch) -> int:
    """Returns the number of tokens that go through the decoder in a micro-batch."""
    sequences = [ids for index in planned.members for ids in examples[index].sequences]
    return count_tree_tokens(sequences) if planned.is_tree else sum(map(len, sequences))


class _Plan(NamedTuple):
    micro_batches: list[MicroBatch]
    time: float


class _StepTree:
    """A step's examples, sorted so that neighbors share the longest prefixes.

    The prefix that all examples share, the root, is computed once in each micro-batch. Below it, the tree is cut into
    subtrees, which are packed like single examples.
    """

    def __init__(
        self, examples: Sequence[Example], sizes: np.ndarray, costs: np.ndarray, options: PackingOptions
    ) -> None:
        """Sorts the examples by prefix. Their `sizes` and `costs`, both (n,), are measured without prefix sharing."""
        order, shared = map(np.array, zip(*sort_by_prefix([example.sequences[0] for example in examples]), strict=True))
        within = np.zeros(len(order), np.int64)  # the prefix that both sides of a pair share
        if len(examples[0].sequences) == 2:
            within = np.array([count_common_prefix(*examples[index].sequences) for index in order])
        root = int(shared[1:].min()) if len(order) > 1 else 0
        shared[0] = root
        self._options = options
        self._order = order
        self._plain_sizes = sizes
        self._root = root
        self._capacity = max(1, options.max_tokens - root)
        self._shared = shared - root
        self._new_tokens = sizes[order] - within - shared
        self._new_costs = costs[order] - _add_attention(within, options) - _add_attention(shared, options)
        # Shared labels still have their own logits. The root takes nothing from their limit, so they're scaled.
        num_labels = np.array([example.num_labels for example in examples])[order]
        self._labels = num_labels * self._capacity / options.max_tokens

    def list_plans(self) -> Iterator[_Plan]:
        """Yields a plan with the largest subtrees that fit, then plans with smaller ones while ranks would idle."""
        world_size = self._options.world_size
        limit = self._capacity
        while True:
            starts = self._cut(limit)
            sizes, costs = self._measure(starts)
            micro_batches = self._pack(starts, sizes, costs)
            batch_costs = [planned.cost for planned in micro_batches]
            time = estimate_time(batch_costs, world_size)
            slower_time = time / (1 - self._options.min_saving)
            yield _Plan(micro_batches, _add_overhead(slower_time, len(micro_batches), self._options))
            is_divisible = np.diff(starts, append=len(self._order)) > 1
            limit = int(_SHRINK * min(limit, sizes[is_divisible].max(initial=0)))
            shortest_time = max(sum(batch_costs) / world_size, costs[~is_divisible].max(initial=0))
            if shortest_time >= _BALANCED * time or limit <= (1 - _BALANCED) * max(0, time - self._root):
                return

    def _measure(self, starts: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Returns the sizes and costs of the subtrees with these starts, without the root."""
        repeated = self._shared[starts]
        num_tokens = repeated + np.add.reduceat(self._new_tokens, starts)
        num_labels = np.add.reduceat(self._labels, starts)
        costs = _add_attention(repeated, self._options) + np.add.reduceat(self._new_costs, starts)
        return np.maximum(num_tokens, num_labels), costs

    def _cut(self, limit: int) -> np.ndarray:
        """Returns the starts of subtrees of at most `limit` tokens. Neighbors that share little are always cut apart,
        because small items pack better."""
        starts = np.flatnonzero(self._shared <= MIN_SAVING * self._new_tokens)
        sizes, _ = self._measure(starts)
        ends = np.append(starts[1:], len(self._order))
        is_too_large = (sizes > limit) & (ends > starts + 1)
        cuts = starts[~is_too_large].tolist()
        for part in map(slice, starts[is_too_large], ends[is_too_large]):
            offsets = _find_cheapest_cuts(self._shared[part], self._new_tokens[part], self._labels[part], limit)
            cuts += [part.start + offset for offset in offsets]
        return np.sort(cuts)

    def _pack(self, starts: np.ndarray, sizes: np.ndarray, costs: np.ndarray) -> list[MicroBatch]:
        bins = pack_rounds(sizes, costs, capacity=self._capacity, world_size=self._options.world_size)
        order = self._order.tolist()
        subtrees = [order[start:end] for start, end in pairwise([*starts.tolist(), len(order)])]
        groups = [sorted(index for item in items for index in subtrees[item]) for items in bins]
        tree_sizes = sum_by_bin(self._shared[starts] + np.add.reduceat(self._new_tokens, starts), bins)
        saves_tokens = self._root + np.array(tree_sizes) < sum_by_bin(self._plain_sizes, groups)
        batch_costs = _add_attention(np.array(self._root), self._options) + sum_by_bin(costs, bins)
        return list(map(MicroBatch, map(np.array, groups), batch_costs.tolist(), saves_tokens.tolist()))


def estimate_time(batch_costs: list[float], world_size: int) -> float:
    """Returns the time of all rounds, if micro-batches of similar cost share a round."""
    return sum(sorted(batch_costs, reverse=True)[::world_size])


def _add_overhead(time: float, num_micro_batches: float, options: PackingOptions) -> float:
    return time + math.ceil(num_micro_batches / options.world_size) * _ROUND_OVERHEAD * options.max_tokens


def _add_attention(lengths: np.ndarray, options: PackingOptions) -> np.ndarray:
    return lengths * (1 + lengths / options.attention_tokens)


def _find_cheapest_cuts(shared: np.ndarray, new_tokens: np.ndarray, labels: np.ndarray, limit: int) -> Iterator[int]:
    """Yields the starts of subtrees within a limit. The arrays have a value for each of the sorted examples.

    A cut computes the prefix at that point a second time. Filling each micro-batch to the brim would cut in the middle
    of long conversations, so dynamic programming finds the cuts that repeat the fewest tokens.
    """
    tokens_before = np.append(0, new_tokens.cumsum())
    labels_before = np.append(0, labels.cumsum())
    # The subtree [start:end] fits for any end up to last_ends[start].
    token_ends = np.searchsorted(tokens_before, tokens_before[:-1] - shared + limit, side="right") - 1
    label_ends = np.searchsorted(labels_before, labels_before[:-1] + limit, side="right") - 1
    last_ends = np.minimum(token_ends, label_ends)

    repeats = np.zeros(len(shared) + 1, np.int64)  # the cheapest way to cut everything from each start on
    best_ends = np.zeros(len(shared), np.int64)
    for start in reversed(range(len(shared))):
        last_end = max(start + 1, last_ends[start])
        best_ends[start] = last_end - repeats[last_end:start:-1].argmin()
        repeats[start] = shared[start] + repeats[best_ends[start]]

    start = 0
    while start < len(shared):
        yield start
        start = best_ends[start]


def _arrange_in_rounds(micro_batches: list[MicroBatch], world_size: int) -> list[MicroBatch]:
    """Puts micro-batches of similar cost into the same round, and fills the last round with empty ones."""
    if world_size > 1:
        micro_batches = sorted(micro_batches, key=lambda planned: -planned.cost)
    arranged = []
    for number in range(max(1, math.ceil(len(micro_batches) / world_size))):
        by_rank = micro_batches[number * world_size : (number + 1) * world_size]
        by_rank += [EMPTY_MICRO_BATCH] * (world_size - len(by_rank))
        arranged += by_rank[::-1] if number % 2 else by_rank  # or rank 0 would always get the largest
    return arranged

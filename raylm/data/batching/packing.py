"""Packs items into micro-batches, and arranges them in rounds of one per rank.

An item has a size, which counts against a micro-batch's token limit, and a cost, which includes its attention. Ranks
wait for each other, so a round takes as long as its costliest micro-batch.
"""

import heapq
import math
from bisect import bisect_left, insort

import numpy as np


def pack_rounds(sizes: np.ndarray, costs: np.ndarray, *, capacity: int, world_size: int) -> list[list[int]]:
    """Returns each micro-batch's items. Uses no more rounds than best-fit packing, and balances the costs in a round.

    Args:
        sizes: (n,) in tokens. An item above `capacity` gets a micro-batch to itself.
        costs: (n,) in tokens.
        capacity: The limit on a micro-batch's total size.
        world_size: The number of micro-batches in a round.
    """
    if world_size == 1:
        return pack_best_fit(sizes, capacity)
    sizes = sizes.clip(max=capacity)
    if balanced := _pack_evenly(sizes, costs, capacity, world_size, num_bins=sizes.sum() / capacity):
        return balanced
    tightest = pack_best_fit(sizes, capacity)
    return _pack_evenly(sizes, costs, capacity, world_size, num_bins=len(tightest)) or tightest


def pack_best_fit(lengths: np.ndarray, capacity: int) -> list[list[int]]:
    """Packs sequences with best-fit decreasing: the longest first, each into the fullest bin with enough space.

    A longer sequence gets a bin to itself.

    Returns:
        The indices of the sequences in each bin, in ascending order.
    """
    bins: list[list[int]] = []
    free_space: list[tuple[int, int]] = []  # (free tokens, index of the bin), sorted
    order = np.argsort(-lengths, kind="stable")
    for member, length in zip(order.tolist(), lengths[order].tolist(), strict=True):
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


def sum_by_bin(values: np.ndarray, bins: list[list[int]]) -> list[float]:
    """Returns the total of each bin's values."""
    numbers = values.tolist()
    return [sum(map(numbers.__getitem__, members)) for members in bins]


def _choose_targets(costs: np.ndarray, num_rounds: int, world_size: int) -> np.ndarray:
    """Returns the cost that each round's micro-batches should have, (num_rounds,).

    Equal rounds would leave ranks waiting for the one with the longest example. So the first rounds take as long as
    their costliest items, and the others share what's left.
    """
    targets = np.sort(costs)[::-world_size][:num_rounds].astype(float)
    remaining = costs.sum() / world_size
    for number in range(num_rounds):
        targets[number] = max(targets[number], remaining / (num_rounds - number))
        remaining -= targets[number]
    return targets


def _pack_evenly(
    sizes: np.ndarray, costs: np.ndarray, capacity: int, world_size: int, *, num_bins: float
) -> list[list[int]] | None:
    """Puts each item, the costliest first, into the bin that's furthest below its target cost and has space for it
    (Graham's LPT rule). `num_bins` is rounded up to whole rounds. Returns None if an item fits nowhere."""
    targets = _choose_targets(costs, math.ceil(num_bins / world_size) or 1, world_size).repeat(world_size)
    bins: list[list[int]] = [[] for _ in targets]
    heap = [(-target, capacity, number) for number, target in enumerate(targets.tolist())]
    heapq.heapify(heap)
    too_full: list[tuple[int, float, int]] = []  # these wait for a smaller item, the roomiest first
    order = np.argsort(-costs, kind="stable")
    for item, size, cost in zip(order.tolist(), sizes[order].tolist(), costs[order].tolist(), strict=True):
        while too_full and -too_full[0][0] >= size:
            negative_space, excess, number = heapq.heappop(too_full)
            heapq.heappush(heap, (excess, -negative_space, number))
        while heap and heap[0][1] < size:
            excess, space, number = heapq.heappop(heap)
            heapq.heappush(too_full, (-space, excess, number))
        if not heap:
            return None
        excess, space, number = heap[0]
        heapq.heapreplace(heap, (excess + cost, space - size, number))
        bins[number].append(item)
    return [members for members in bins if members]

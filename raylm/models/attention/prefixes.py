"""Attention over the branches of a prefix tree (data/tokenization/prefix_tree.py).

Each branch gets a copy of the keys and values on its path from the root. It then has more keys than queries, and its
queries belong to the last keys, which is how `segments` and the flash-attention kernels align causal masks and windows.

A long conversation has many times more copies than computed tokens. So they're made for a few branches at a time, and
made again in the backward pass instead of being stored. A tree then needs no more memory than packed sequences with as
many tokens. The cost is a second forward pass through the attention kernel. On CPUs, spans.py avoids both for plain
attention.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, TypeVar

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from raylm.utils.device import copy_to_device

T = TypeVar("T")

AttentionFunction = Callable[..., tuple[Tensor, None]]
"""Function with the attention interface of Transformers."""

MAX_MASKED_QUERIES = 256
"""`segments` needs a (queries, keys) mask for a branch with a prefix. Splitting long branches keeps the masks small,
and skips most of the scores that they would hide."""


class _Branch(NamedTuple):
    num_queries: int
    path: np.ndarray


@dataclass(frozen=True, slots=True)
class _KernelCall:
    """One attention call over consecutive branches. `boundaries` holds its `cu_seq_lens` and `max_length`."""

    num_queries: int
    key_positions: Tensor
    boundaries: dict[str, Tensor | int]


class TreeLayout:
    """The attention calls that each layer makes for a tree. No call has more keys than the tree has tokens."""

    def __init__(
        self, branch_lengths: Sequence[int], paths: Sequence[np.ndarray], device: torch.device, *, is_segments: bool
    ) -> None:
        """Plans the attention calls for a PrefixTree's `branch_lengths` and `paths`.

        Args:
            is_segments: Whether the model uses the `segments` attention implementation.
        """
        branches = [_Branch(*branch) for branch in zip(branch_lengths, paths, strict=True)]
        boundary_device = device
        if is_segments:
            branches = [part for branch in branches for part in _split_branch(branch)]
            boundary_device = torch.device("cpu")
        groups = group_by_size(branches, [len(branch.path) for branch in branches], max_size=sum(branch_lengths))
        self.calls = [_build_call(group, device, boundary_device) for group in groups]


def accept_trees(attention: AttentionFunction) -> AttentionFunction:
    """Returns `attention` with an optional argument `tree_layout`."""

    def attend(
        *args: nn.Module | Tensor | None, tree_layout: TreeLayout | None = None, **kwargs: Any
    ) -> tuple[Tensor, None]:
        if tree_layout is None:
            return attention(*args, **kwargs)
        return _attend_to_tree(attention, tree_layout, *args, **kwargs), None

    return attend


def compute_boundaries(lengths: Sequence[int], device: torch.device) -> Tensor:
    """Returns where consecutive sequences start and end (`cu_seq_lens`), (sequences + 1,) int32."""
    return copy_to_device(torch.from_numpy(np.cumsum([0, *lengths], dtype=np.int32)), device)


def group_by_size(items: Sequence[T], sizes: Sequence[int], *, max_size: int) -> Iterator[list[T]]:
    """Yields consecutive items whose sizes add up to at most `max_size`. A larger item is a group of its own."""
    group: list[T] = []
    total = 0
    for item, size in zip(items, sizes, strict=True):
        if group and total + size > max_size:
            yield group
            group = []
            total = 0
        group.append(item)
        total += size
    yield group


def copy_tokens(states: Tensor, positions: Tensor, *, dim: int) -> Tensor:
    """Returns `states.index_select(dim, positions)` for a batch size of 1.

    It uses `embedding`, whose backward pass adds a repeated token's gradients in a fixed order. `index_select` doesn't
    on GPUs, and indexing doesn't on CPUs.
    """
    rows = states.movedim(dim, 1)
    copies = nn.functional.embedding(positions, rows.flatten(2).squeeze(0))
    return copies.view(1, len(positions), *rows.shape[2:]).movedim(1, dim)


@torch.compiler.disable  # the number of calls differs between micro-batches
def _attend_to_tree(
    attention: AttentionFunction,
    layout: TreeLayout,
    module: nn.Module,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    *args: Tensor | None,
    **kwargs: object,
) -> Tensor:
    def attend(call: _KernelCall, queries: Tensor, keys: Tensor, values: Tensor) -> Tensor:
        keys = copy_tokens(keys, call.key_positions, dim=2)
        values = copy_tokens(values, call.key_positions, dim=2)
        return attention(module, queries, keys, values, *args, **kwargs | call.boundaries)[0]

    device_type = query.device.type
    if torch.amp.is_autocast_available(device_type) and torch.is_autocast_enabled(device_type):
        # Rotary positions can return fp32, which the checkpoints would otherwise keep.
        query, key, value = (states.to(torch.get_autocast_dtype(device_type)) for states in (query, key, value))
    parts = query.split([call.num_queries for call in layout.calls], dim=2)
    has_dropout = bool(kwargs.get("dropout"))
    outputs = [
        checkpoint(attend, call, queries, key, value, use_reentrant=False, preserve_rng_state=has_dropout)
        for call, queries in zip(layout.calls, parts, strict=True)
    ]
    return torch.cat(outputs, dim=1)


def _split_branch(branch: _Branch) -> Iterator[_Branch]:
    prefix_length = len(branch.path) - branch.num_queries
    size = MAX_MASKED_QUERIES if prefix_length else branch.num_queries
    for start in range(prefix_length, len(branch.path), size):
        path = branch.path[: start + size]
        yield _Branch(len(path) - start, path)


def _build_call(branches: Sequence[_Branch], device: torch.device, boundary_device: torch.device) -> _KernelCall:
    query_lengths = [branch.num_queries for branch in branches]
    key_lengths = [len(branch.path) for branch in branches]
    boundaries: dict[str, Tensor | int] = {
        "cu_seq_lens_q": compute_boundaries(query_lengths, boundary_device),
        "cu_seq_lens_k": compute_boundaries(key_lengths, boundary_device),
        # Only an upper bound is needed, and a maximum of 1 would select flash-attention's decoding kernel.
        "max_length_q": max(key_lengths),
        "max_length_k": max(key_lengths),
    }
    positions = torch.from_numpy(np.concatenate([branch.path for branch in branches]))
    return _KernelCall(sum(query_lengths), copy_to_device(positions, device), boundaries)

"""Convolutions and recurrences over the branches of a prefix tree (data/tokenization/prefix_tree.py).

A convolution only needs the last few tokens before a branch. A recurrence needs its state after the whole prefix, so
states are saved at forks, and each branch resumes from the last one on its path and rereads the tokens in between. A
state is as large as many tokens' inputs, which is why a fork right after another gets none. Mamba 1's scan takes no
initial state, so it rereads the whole path.

As in prefixes.py, the copies of inputs and states are made for a few branches at a time, and made again in the backward
pass. A tree then needs no more memory than packed sequences with as many tokens. The cost is a second forward scan.
On CPUs, the gated delta rule follows the tree itself (delta_rule.py).
"""

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby
from operator import attrgetter
from typing import NamedTuple, Self

import numpy as np
import torch
from torch import Tensor
from torch.utils.checkpoint import checkpoint

from raylm.models.attention.prefixes import copy_tokens, group_by_size
from raylm.utils.device import copy_to_device


@dataclass(frozen=True, slots=True)
class ScanCall:
    """Consecutive sequences that a recurrence scans independently.

    Attributes:
        cu_seqlens: (sequences + 1,) int64.
        cu_seqlens_cpu: A copy on the CPU, so that kernels don't have to wait for the GPU.
        returns_states: Whether the sequences' final states are needed.
    """

    lengths: list[int]
    cu_seqlens: Tensor
    cu_seqlens_cpu: Tensor
    returns_states: bool

    @classmethod
    def build(cls, lengths: list[int], device: torch.device, *, returns_states: bool = False) -> Self:
        """Returns the call for sequences with these numbers of tokens."""
        cu_seqlens = torch.from_numpy(np.cumsum([0, *lengths], dtype=np.int64))
        return cls(lengths, copy_to_device(cu_seqlens, device), cu_seqlens, returns_states)


ScanFunction = Callable[[ScanCall, Sequence[Tensor], Sequence[Tensor]], tuple[Tensor, Sequence[Tensor]]]
"""Takes a call, its inputs, and an initial state for each sequence or for none. Returns the output and final states."""


class _Span(NamedTuple):
    """A part of a path, which resumes from the state after the token `parent`, or else starts at the root."""

    tokens: np.ndarray
    parent: int | None
    num_ancestors: int


@dataclass(frozen=True, slots=True)
class _Group:
    """The spans that are copied together, and later recomputed together.

    Attributes:
        calls: In order, each with its spans.
        positions: (copies,) int64, the spans' tokens.
        first_copies: Indices into `positions`, one for each token that no earlier group has.
        saved: The tokens whose states other spans resume from.
    """

    calls: list[tuple[ScanCall, list[_Span]]]
    positions: Tensor
    first_copies: Tensor
    saved: list[int]


class Branches:
    """A tree's indices for convolutions and recurrences. They're computed on first use, and shared by all layers."""

    def __init__(self, branch_lengths: Sequence[int], paths: Sequence[np.ndarray], device: torch.device) -> None:
        """Takes a PrefixTree's `branch_lengths` and `paths`."""
        self._lengths = branch_lengths
        self._paths = paths
        self._prefixes = [path[:-length] for path, length in zip(paths, branch_lengths, strict=True)]
        self._device = device
        self._contexts: dict[int, tuple[Tensor, Tensor]] = {}
        self._plans: dict[tuple[int, bool], tuple[list[_Group], Tensor]] = {}

    def fill_gaps(self, spaced: Tensor, states: Tensor, gap: int, *, dim: int) -> None:
        """Copies the end of each branch's prefix into the gap before it, for a convolution to read.

        Args:
            spaced: `states`, with `gap` zeros before each branch.
            states: Has a batch size of 1, and the tree's tokens in dimension `dim`.
        """
        if gap not in self._contexts:
            contexts = [prefix[max(0, len(prefix) - gap) :] for prefix in self._prefixes]
            starts = np.cumsum(np.add(self._lengths, gap)) - self._lengths
            slots = [np.arange(start - len(context), start) for start, context in zip(starts, contexts, strict=True)]
            self._contexts[gap] = (self._to_device(np.concatenate(slots)), self._to_device(np.concatenate(contexts)))
        targets, positions = self._contexts[gap]
        spaced.index_copy_(dim, targets, copy_tokens(states, positions, dim=dim))

    def scan(
        self, function: ScanFunction, inputs: Sequence[Tensor], *, dim: int, chunk_size: int, can_resume: bool
    ) -> Tensor:
        """Returns a recurrence's output for each of the tree's tokens, as if it had scanned the token's whole path.

        Args:
            function: It's kept until the backward pass, so it shouldn't hold on to large tensors.
            inputs: Each has a batch size of 1, and the tree's tokens in dimension `dim`, as the output does.
            chunk_size: `function` pads sequences to whole chunks, and has a state for each. Saved states are no closer.
            can_resume: Whether `function` takes initial states.
        """
        if (chunk_size, can_resume) not in self._plans:
            spans = self._cut_paths(chunk_size, can_resume=can_resume)
            self._plans[chunk_size, can_resume] = self._plan_groups(spans, chunk_size)
        groups, order = self._plans[chunk_size, can_resume]
        states: dict[int, Tensor] = {}
        outputs = []
        for group in groups:
            # Tensors must be separate arguments, or a checkpointed block couldn't release them.
            arguments = (function, group, dim, list(states), *states.values(), *inputs)
            output, saved = checkpoint(_scan_group, *arguments, use_reentrant=False, preserve_rng_state=False)
            outputs.append(output)
            states.update(zip(group.saved, saved, strict=True))
        return torch.cat(outputs, dim).index_select(dim, order)

    def _cut_paths(self, chunk_size: int, *, can_resume: bool) -> list[_Span]:
        """Returns spans that cover the tree, each after its parent."""
        is_fork = np.zeros(sum(self._lengths), bool)
        is_fork[[prefix[-1] for prefix in self._prefixes if len(prefix)]] = can_resume
        spans: dict[int, _Span] = {}  # by last token. Paths have the same cuts as far as they have the same tokens
        for path in self._paths:
            start = 0
            parent = None
            num_ancestors = 0
            for end in (np.flatnonzero(is_fork[path[:-1]]) + 1).tolist():
                # The first fork always gets a state, so that the startup checks' short trees test resuming too.
                if parent is None or end - start >= chunk_size:
                    spans[int(path[end - 1])] = _Span(path[start:end], parent, num_ancestors)
                    start = end
                    parent = int(path[end - 1])
                    num_ancestors += 1
            spans[int(path[-1])] = _Span(path[start:], parent, num_ancestors)
        return sorted(spans.values(), key=attrgetter("num_ancestors"))

    def _plan_groups(self, spans: Sequence[_Span], chunk_size: int) -> tuple[list[_Group], Tensor]:
        """Returns the groups, and where each of the tree's tokens is among their outputs."""
        num_tokens = sum(self._lengths)
        parents = {span.parent for span in spans}
        sizes = [chunk_size * math.ceil(len(span.tokens) / chunk_size) for span in spans]
        groups = []
        covered = np.empty(0, np.int64)
        for members in group_by_size(spans, sizes, max_size=num_tokens):
            positions = np.concatenate([span.tokens for span in members])
            tokens, first_copies = np.unique(positions, return_index=True)
            is_new = ~np.isin(tokens, covered)
            covered = np.append(covered, tokens[is_new])
            saved = [int(span.tokens[-1]) for span in members if span.tokens[-1] in parents]
            calls = list(self._plan_calls(members, parents))
            groups.append(_Group(calls, self._to_device(positions), self._to_device(first_copies[is_new]), saved))
        return groups, self._to_device(covered.argsort())

    def _plan_calls(self, spans: Sequence[_Span], parents: set[int | None]) -> Iterator[tuple[ScanCall, list[_Span]]]:
        """Yields one call for each generation of spans, since those don't depend on each other."""
        for _, generation in groupby(spans, attrgetter("num_ancestors")):
            members = list(generation)
            lengths = [len(span.tokens) for span in members]
            has_children = any(span.tokens[-1] in parents for span in members)
            yield ScanCall.build(lengths, self._device, returns_states=has_children), members

    def _to_device(self, indices: np.ndarray) -> Tensor:
        return copy_to_device(torch.from_numpy(indices), self._device)


def _scan_group(
    function: ScanFunction, group: _Group, dim: int, known: Sequence[int], *tensors: Tensor
) -> tuple[Tensor, list[Tensor]]:
    """Returns a group's new outputs and saved states. `tensors` are the states of `known` tokens, then the inputs."""
    states = dict(zip(known, tensors, strict=False))
    sizes = [sum(call.lengths) for call, _ in group.calls]
    parts = [copy_tokens(tensor, group.positions, dim=dim).split(sizes, dim) for tensor in tensors[len(known) :]]
    outputs = []
    for (call, spans), inputs in zip(group.calls, zip(*parts, strict=True), strict=True):
        output, final_states = function(
            call, inputs, [states[span.parent] for span in spans if span.parent is not None]
        )
        outputs.append(output)
        states.update((int(span.tokens[-1]), state) for span, state in zip(spans, final_states, strict=False))
    saved = [states[token].clone() for token in group.saved]  # a view would keep all of its call's states
    return torch.cat(outputs, dim).index_select(dim, group.first_copies), saved

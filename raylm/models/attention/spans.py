"""Causal attention on CPUs over packed sequences and prefix trees, without masks, copied prefixes or recomputation.

A tree's tokens are in depth-first order, so the queries that see a key are the consecutive ones from the key itself to
the end of its subtree. In packed sequences, they end with the sequence. A span is a run of keys that have the same end,
and takes one call of PyTorch's fused kernel, whose causal mask starts at the first key. A query's results from several
spans are merged by their log-sum-exp, as in ring attention (arXiv:2310.01889).

The kernel's operators are private in PyTorch 2.13. SDPA calls them too, but doesn't return the log-sum-exp.
"""

import math
from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.autograd.function import FunctionCtx, once_differentiable

from raylm.utils.dtypes import get_matmul_dtype

_MIN_SPAN_KEYS = 128
_MAX_SPANS_PER_RUN = 8
"""The kernel skips hidden scores only in blocks of 512 keys, so long runs are cut. Each cut costs a merge."""


class _Span(NamedTuple):
    keys: slice
    queries: slice


class Spans:
    """The kernel calls that each layer makes for a micro-batch."""

    def __init__(self, branch_lengths: Sequence[int], paths: Sequence[np.ndarray] | None) -> None:
        """Takes a PrefixTree's `branch_lengths` and `paths`, or the lengths of packed sequences and None."""
        self.longest_sequence = max(map(len, paths)) if paths else max(branch_lengths)
        ends = np.repeat(np.cumsum(branch_lengths), branch_lengths)
        for path in paths or ():
            ends[path] = path[-1] + 1
        bounds = [*np.flatnonzero(np.diff(ends, prepend=0)).tolist(), len(ends)]
        self._spans = [span for start, stop in pairwise(bounds) for span in _cut_run(start, stop, int(ends[start]))]

    def attend(self, query: Tensor, key: Tensor, value: Tensor, *, scale: float | None) -> Tensor:
        """Takes (1, heads, tokens, size), with fewer heads for keys and values. Returns (1, tokens, heads, size)."""
        assert query.shape[2] == key.shape[2] == self._spans[-1].keys.stop
        dtype = get_matmul_dtype(query)
        inputs = [states.transpose(1, 2).to(dtype).contiguous() for states in (query, key, value)]
        with torch.autocast("cpu", enabled=False):
            output: Tensor = _SpanAttention.apply(*inputs, self._spans, scale)
        return output


def _cut_run(start: int, stop: int, end: int) -> Iterator[_Span]:
    """Cuts the keys from `start` to `stop`, whose queries reach to `end`."""
    size = _MIN_SPAN_KEYS * math.ceil((end - start) / (_MIN_SPAN_KEYS * _MAX_SPANS_PER_RUN))
    for first in range(start, stop, size):
        yield _Span(keys=slice(first, min(first + size, stop)), queries=slice(first, end))


class _SpanAttention(torch.autograd.Function):
    """Takes and returns (1, tokens, heads, size). It stores the same tensors as SDPA, and sums in at least fp32."""

    @staticmethod
    def forward(
        ctx: FunctionCtx, query: Tensor, key: Tensor, value: Tensor, spans: Sequence[_Span], scale: float | None
    ) -> Tensor:
        output = _make_sums(query)
        normalizers = output.new_full(query.shape[:3], -torch.inf)
        for keys, queries in spans:
            inputs = _prepare_inputs(query[:, queries], key[:, keys], value[:, keys])
            part, part_normalizers = (
                result.transpose(1, 2)
                for result in torch.ops.aten._scaled_dot_product_flash_attention_for_cpu(
                    *inputs, is_causal=True, scale=scale
                )
            )
            merged = torch.logaddexp(normalizers[:, queries], part_normalizers, out=normalizers[:, queries])
            shares = part_normalizers.sub_(merged).exp_()
            output[:, queries].lerp_(part.to(output.dtype), shares[..., None])
        output = output.to(query.dtype)
        ctx.save_for_backward(query, key, value, output, normalizers)
        ctx.spans = spans
        ctx.scale = scale
        return output

    @staticmethod
    @once_differentiable
    def backward(ctx: FunctionCtx, grad_output: Tensor) -> tuple[Tensor | None, ...]:
        """Given the merged outputs and normalizers, the kernel returns exactly a span's part of the gradients."""
        query, key, value, output, normalizers = ctx.saved_tensors
        grad_output = grad_output.contiguous()
        grad_query = _make_sums(query)
        grad_key = torch.empty_like(key)
        grad_value = torch.empty_like(value)
        for keys, queries in ctx.spans:
            inputs = _prepare_inputs(
                grad_output[:, queries], query[:, queries], key[:, keys], value[:, keys], output[:, queries]
            )
            parts = torch.ops.aten._scaled_dot_product_flash_attention_for_cpu_backward(
                *inputs, normalizers[:, queries].transpose(1, 2), dropout_p=0.0, is_causal=True, scale=ctx.scale
            )
            query_part, *repeated_parts = (part.transpose(1, 2) for part in parts)
            grad_query[:, queries].add_(query_part)
            for grad, part in zip((grad_key, grad_value), repeated_parts, strict=True):
                grad[:, keys] = part.unflatten(2, (key.shape[2], -1)).sum(3)
        return grad_query, grad_key, grad_value, None, None


def _make_sums(states: Tensor) -> Tensor:
    return torch.zeros_like(states, dtype=torch.promote_types(states.dtype, torch.float32))


def _prepare_inputs(*inputs: Tensor) -> list[Tensor]:
    """Returns the tensors in the kernel's layout, and in the dtype in which it's fastest.

    All get as many heads as the first, because the backward kernel has only one task for each head of the keys.
    """
    dtype = inputs[0].dtype
    if _is_fp32_faster(dtype):
        dtype = torch.float32
    num_heads = inputs[0].shape[2]
    return [_repeat_heads(states.to(dtype), num_heads).transpose(1, 2) for states in inputs]


def _repeat_heads(states: Tensor, num_heads: int) -> Tensor:
    return states[:, :, :, None].expand(-1, -1, -1, num_heads // states.shape[2], -1).flatten(2, 3)


def _is_fp32_faster(dtype: torch.dtype) -> bool:
    """On x86, the kernel has fast 16-bit products only with AMX, even if other matmuls use AVX512-BF16."""
    capabilities = torch.cpu.get_capabilities()
    return dtype.itemsize == 2 and bool(capabilities.get("avx2")) and not capabilities.get("amx_tile")

"""Attention by spans, compared with explicit scores in fp64. test_prefixes.py checks it inside models."""

import numpy as np
import pytest
import torch
from hypothesis import example, given, settings
from torch import Tensor

from raylm.data.tokenization.prefix_tree import build_prefix_tree
from raylm.models.attention import spans
from raylm.models.attention.spans import Spans
from tests.data.trees import EVERY_CASE, TREE_SHAPES, TreeShape, grow_tree


def _attend_explicitly(query: Tensor, key: Tensor, value: Tensor, paths: list[np.ndarray]) -> Tensor:
    is_visible = np.zeros((query.shape[2],) * 2, bool)
    for path in paths:
        is_visible[np.ix_(path, path)] = np.tri(len(path), dtype=bool)
    key, value = (states.repeat_interleave(3, dim=1) for states in (key, value))
    scores = (0.3 * query @ key.mT).masked_fill(~torch.from_numpy(is_visible), -torch.inf)
    return (scores.softmax(-1) @ value).transpose(1, 2)


def _check(layout: Spans, paths: list[np.ndarray], dtype: torch.dtype, tolerance: float) -> None:
    torch.manual_seed(0)
    num_tokens = paths[-1][-1] + 1
    inputs = [torch.randn(1, heads, num_tokens, 16).to(dtype).requires_grad_() for heads in (6, 2, 2)]
    output = layout.attend(*inputs, scale=0.3)
    gradient = torch.randn_like(output)
    exact_inputs = [states.detach().double().requires_grad_() for states in inputs]
    exact = _attend_explicitly(*exact_inputs, paths)
    actual = [output, *torch.autograd.grad(output, inputs, gradient)]
    expected = [exact, *torch.autograd.grad(exact, exact_inputs, gradient.double())]
    for result, exact_result in zip(actual, expected, strict=True):
        assert result.dtype == dtype
        torch.testing.assert_close(result.double(), exact_result, rtol=tolerance, atol=tolerance)


@settings(max_examples=30, deadline=None, derandomize=True)
@example(EVERY_CASE)
@given(TREE_SHAPES)
def test_a_tree_of_any_shape(shape: TreeShape) -> None:
    tree = build_prefix_tree(grow_tree(shape, np.random.default_rng(0)))
    _check(Spans(tree.branch_lengths.tolist(), tree.paths), tree.paths, torch.float32, 1e-4)


@pytest.mark.parametrize(
    ("dtype", "has_amx", "tolerance"),
    [
        (torch.float32, False, 1e-4),
        (torch.bfloat16, False, 0.03),
        (torch.bfloat16, True, 0.08),
        (torch.float16, False, 0.005),
    ],
)
def test_long_sequences_are_cut(
    dtype: torch.dtype, has_amx: bool, tolerance: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(spans, "_is_fp32_faster", lambda dtype: not has_amx)
    lengths = [300, 1, 129, 7]
    paths = np.split(np.arange(sum(lengths)), np.cumsum(lengths[:-1]))
    _check(Spans(lengths, None), paths, dtype, tolerance)

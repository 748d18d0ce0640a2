"""The gated delta rule for CPUs. test_branches.py compares whole models with Transformers."""

from collections.abc import Sequence

import numpy as np
import pytest
import torch
from hypothesis import example, given, settings
from torch import Tensor

from raylm.data.tokenization.prefix_tree import build_prefix_tree
from raylm.models.attention import delta_rule
from tests.data.trees import EVERY_CASE, TREE_SHAPES, TreeShape, grow_tree

DECAY_RATES = torch.tensor([0.01, 0.5, 10, 100])
"""One per head: from a state that lasts for the whole path to one that rarely outlasts a token."""


def draw_inputs(num_tokens: int) -> list[Tensor]:
    """Two heads share each query and key."""
    torch.manual_seed(0)
    query, key = torch.randn(2, 1, num_tokens, 2, 8)
    log_decay = -torch.rand(1, num_tokens, 4) * DECAY_RATES
    inputs = (query, key, torch.randn(1, num_tokens, 4, 6), log_decay, 2 * torch.rand(1, num_tokens, 4))
    return [tensor.requires_grad_() for tensor in inputs]


def scan_each_token(paths: Sequence[np.ndarray], inputs: Sequence[Tensor]) -> Tensor:
    """The recurrence of arXiv:2412.06464, equation 10, along each path in fp64."""
    query, key, value, log_decay, beta = (tensor[0, ..., None].double() for tensor in inputs)
    query, key = ((x / (x.square().sum(2, True) + 1e-6).sqrt()).repeat_interleave(2, 1) for x in (query, key))
    outputs = {}
    for path in paths:
        state = torch.zeros(4, 6, 8, dtype=torch.float64)
        for token in path.tolist():
            state = state * log_decay[token, :, None].exp()
            state = state + beta[token, :, None] * (value[token] - state @ key[token]) @ key[token].mT
            outputs[token] = (state @ query[token]).squeeze(-1) / 8**0.5
    return torch.stack([outputs[token] for token in sorted(outputs)])[None].float()


@pytest.mark.parametrize("chunk_size", [5, 64])
@settings(max_examples=12, deadline=None, derandomize=True)
@given(shape=TREE_SHAPES.map(lambda shape: [(0, 0, 20), *shape]))
@example(shape=EVERY_CASE[::-1])
@example(shape=EVERY_CASE)
def test_outputs_and_gradients_follow_each_path_in_fp32(chunk_size: int, shape: TreeShape) -> None:
    tree = build_prefix_tree(grow_tree(shape, np.random.default_rng(0))[::-1])
    inputs = draw_inputs(len(tree.computed))
    with pytest.MonkeyPatch.context() as patch, torch.autocast("cpu", torch.bfloat16):
        patch.setattr(delta_rule, "CHUNK_SIZE", chunk_size)
        output = delta_rule.DeltaRule(tree.paths).scan(*inputs)
    expected = scan_each_token(tree.paths, inputs)
    torch.testing.assert_close(output, expected, rtol=1e-4, atol=1e-4)
    weights = torch.randn_like(output)
    gradients = torch.autograd.grad(output, inputs, weights)
    torch.testing.assert_close(gradients, torch.autograd.grad(expected, inputs, weights), rtol=1e-4, atol=1e-4)


@pytest.mark.parametrize(
    "shape",
    [
        pytest.param([(0, 0, 10)] * 64, id="short sequences"),
        pytest.param([(0, 0, 128), *[(0, 128, 8)] * 64], id="short branches"),
        pytest.param([(0, 0, 32), *((turn, 22 * turn + 22, 32) for turn in range(19))], id="turns"),
    ],
)
def test_chunks_are_half_full_on_average(shape: TreeShape) -> None:
    """Each chunk costs a state and a fixed number of operators. These trees have about ten chunks' worth of tokens."""
    tree = build_prefix_tree(grow_tree(shape, np.random.default_rng(0)))
    assert len(delta_rule.DeltaRule(tree.paths)._chunks) <= 20

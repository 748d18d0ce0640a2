from collections.abc import Callable

import pytest
import torch
from torch.nn.functional import cross_entropy, linear

from raylm.models.structure import OutputLayer
from raylm.objectives.cross_entropy import compute_token_log_probs, next_token_loss
from raylm.training.planning.trace import LiveMemoryMode


@pytest.mark.parametrize("chunk", [1, 3, 1024])
@pytest.mark.parametrize(("with_bias", "cap"), [(False, None), (True, None), (True, 2.0)])
def test_loss_and_gradients_equal_plain_cross_entropy(chunk: int, with_bias: bool, cap: float | None) -> None:
    torch.manual_seed(0)
    hidden = torch.randn(10, 8, dtype=torch.float64, requires_grad=True)
    weight = torch.randn(16, 8, dtype=torch.float64, requires_grad=True)
    bias = torch.randn(16, dtype=torch.float64, requires_grad=True) if with_bias else None
    labels = torch.tensor([3, 9, 0, 15, 9, 7, 7, 2, 9, 1])
    wanted = [tensor for tensor in (hidden, weight, bias) if tensor is not None]
    logits = linear(hidden, weight, bias)
    logits = cap * torch.tanh(logits / cap) if cap else logits
    reference = cross_entropy(logits, labels, reduction="sum")
    expected = torch.autograd.grad(reference * 0.5, wanted)
    loss = next_token_loss(hidden, OutputLayer(weight, bias, cap), labels, chunk_tokens=chunk)
    got = torch.autograd.grad(loss * 0.5, wanted)
    torch.testing.assert_close(loss, reference.float(), rtol=1e-6, atol=0)
    for one, other in zip(got, expected, strict=True):
        torch.testing.assert_close(one, other, rtol=1e-5, atol=1e-6)


@pytest.mark.parametrize("chunk", [3, 1024])
def test_smoothed_labels(chunk: int) -> None:
    torch.manual_seed(0)
    hidden = torch.randn(7, 8, dtype=torch.float64, requires_grad=True)
    weight = torch.randn(16, 8, dtype=torch.float64, requires_grad=True)
    bias = torch.randn(16, dtype=torch.float64, requires_grad=True)
    labels = torch.tensor([3, 9, 0, 15, 7, 2, 9])
    logits = linear(hidden, weight, bias)
    reference = cross_entropy(logits, labels, reduction="sum", label_smoothing=0.3)
    expected = torch.autograd.grad(reference, [hidden, weight, bias])
    loss = next_token_loss(hidden, OutputLayer(weight, bias), labels, chunk_tokens=chunk, label_smoothing=0.3)
    torch.testing.assert_close(loss, reference.float(), rtol=1e-6, atol=0)
    for one, other in zip(torch.autograd.grad(loss, [hidden, weight, bias]), expected, strict=True):
        torch.testing.assert_close(one, other, rtol=1e-5, atol=1e-6)


def test_nothing_carries_loss() -> None:
    """The loss and the gradients are exactly 0."""
    hidden = torch.randn(0, 8, requires_grad=True)
    weight = torch.randn(16, 8, requires_grad=True)
    loss = next_token_loss(hidden, OutputLayer(weight), torch.zeros(0, dtype=torch.int64))
    loss.backward()
    assert loss.item() == 0
    assert hidden.grad is not None
    assert weight.grad is not None
    assert not hidden.grad.any()
    assert not weight.grad.any()


def test_a_frozen_head_gets_no_gradient() -> None:
    hidden = torch.randn(4, 8, requires_grad=True)
    weight = torch.randn(16, 8)
    next_token_loss(hidden, OutputLayer(weight), torch.tensor([1, 2, 3, 4])).backward()
    assert weight.grad is None
    assert hidden.grad is not None


def test_nothing_is_computed_for_gradients_that_nobody_asks_for() -> None:
    hidden = torch.randn(4, 8)
    weight = torch.randn(16, 8, requires_grad=True)
    labels = torch.tensor([1, 2, 3, 4])
    with torch.no_grad(), torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CPU]) as seen:
        quiet = next_token_loss(hidden, OutputLayer(weight), labels)
    assert "aten::addmm_" not in {event.name for event in seen.events()}
    assert quiet.item() == next_token_loss(hidden, OutputLayer(weight), labels).item()


@pytest.mark.parametrize("compute", [next_token_loss, compute_token_log_probs])
@pytest.mark.parametrize("trains_head", [False, True])
def test_only_one_chunk_of_logits_exists_at_a_time(compute: Callable[..., torch.Tensor], trains_head: bool) -> None:
    hidden = torch.empty(300, 4, device="meta", requires_grad=True)
    weight = torch.empty(1000, 4, device="meta", requires_grad=trains_head)
    labels = torch.empty(300, dtype=torch.int64, device="meta")
    with LiveMemoryMode([hidden, weight, labels]) as memory:
        compute(hidden, OutputLayer(weight), labels, chunk_tokens=100).sum().backward()
    assert 1 <= memory.peak / (100 * 1000 * 4) < 1.1


def test_autocast_computes_in_bf16_close_to_fp32() -> None:
    torch.manual_seed(0)
    hidden = torch.randn(32, 64, requires_grad=True)
    weight = torch.randn(100, 64, requires_grad=True)
    labels = torch.randint(0, 100, (32,))
    exact = next_token_loss(hidden, OutputLayer(weight), labels)
    with torch.autocast("cpu", torch.bfloat16):
        rounded = next_token_loss(hidden, OutputLayer(weight), labels)
    assert rounded.dtype == torch.float32
    assert rounded.item() != exact.item()
    torch.testing.assert_close(rounded, exact, rtol=1e-2, atol=0)
    rounded.backward()
    assert hidden.grad is not None
    assert hidden.grad.dtype == torch.float32


@pytest.mark.parametrize("chunk", [12, 32])
def test_the_gradient_of_the_head_is_the_same_in_slices(chunk: int, monkeypatch: pytest.MonkeyPatch) -> None:
    torch.manual_seed(0)
    hidden = torch.eye(32, 64)  # each sum has one term, so a kernel's order of addition doesn't matter
    weight = torch.randn(100, 64, requires_grad=True)
    labels = torch.randint(0, 100, (32,))

    def compute_gradient() -> torch.Tensor:
        loss = next_token_loss(hidden, OutputLayer(weight), labels, chunk_tokens=chunk, dtype=torch.bfloat16)
        return torch.autograd.grad(loss, weight)[0]

    expected = compute_gradient()
    monkeypatch.setattr("raylm.objectives.cross_entropy.PRODUCT_ELEMENTS", 30 * 64)
    torch.testing.assert_close(compute_gradient(), expected, rtol=0, atol=0)

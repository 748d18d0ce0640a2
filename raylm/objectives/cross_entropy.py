"""The next-token loss and the log-probabilities of labels. Only positions with a label reach the output layer."""

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from raylm.data.schema import IGNORE_INDEX
from raylm.models.structure import OutputLayer


def next_token_loss(
    hidden: Tensor,
    head: OutputLayer,
    labels: Tensor,
    *,
    chunk_tokens: int = 1024,
    label_smoothing: float = 0.0,
    dtype: torch.dtype | None = None,
    count: int | None = None,
    each: Tensor | None = None,
) -> Tensor:
    """Returns the summed cross-entropy in nats over labeled positions, 0-d fp32. The caller divides by the global
    count.

    hidden: (tokens, hidden_size). labels: (tokens,) int64, the next token of each position, or IGNORE_INDEX for no
    loss. label_smoothing: fraction of each target that is spread evenly over the vocabulary (arXiv:1512.00567, section
    7). dtype: data type of the matrix products. Default: that of autocast, or of hidden. Loss and softmax are fp32.
    count: see labeled_positions. each: (count,) fp32, receives the loss of each labeled position.

    Gradients are computed together with the loss, chunk_tokens positions at a time. So logits are not stored, and peak
    memory is chunk_tokens x vocab_size x 8 bytes. Without labels, the loss is 0 and still has a gradient.
    """
    carries = find_labeled_positions(labels, count)
    dtype = dtype or get_matmul_dtype(hidden)
    options = (head.cap, torch.is_grad_enabled(), chunk_tokens, dtype, label_smoothing, each)
    states = hidden.index_select(0, carries)
    loss: Tensor = _FusedLoss.apply(states, head.weight, head.bias, labels[carries], *options)
    return loss


def find_labeled_positions(labels: Tensor, count: int | None = None) -> Tensor:
    """Returns the positions of the labels with loss, (count,) int64. count: their number, if it is known. Otherwise,
    the host waits for a GPU."""
    carries = labels != IGNORE_INDEX
    return (carries.nonzero() if count is None else carries.nonzero_static(size=count)).squeeze(1)


def compute_token_log_probs(hidden: Tensor, head: OutputLayer, labels: Tensor, *, chunk_tokens: int = 1024) -> Tensor:
    """Returns the log-probability of each label in nats, (n,) fp32.

    hidden: (n, hidden_size). labels: (n,) int64, without IGNORE_INDEX. For the other arguments, see next_token_loss.
    The factor of each log-probability is known only in the backward pass. If the output layer is trained, that pass
    computes the logits again, chunk_tokens positions at a time.
    """
    options = (head.cap, torch.is_grad_enabled(), chunk_tokens, get_matmul_dtype(hidden))
    log_probs: Tensor = _LogProbs.apply(hidden, head.weight, head.bias, labels, *options)
    return log_probs


def get_matmul_dtype(hidden: Tensor) -> torch.dtype:
    """Returns the data type of matrix products with `hidden`: that of autocast, if it is enabled."""
    device = hidden.device.type
    return torch.get_autocast_dtype(device) if torch.is_autocast_enabled(device) else hidden.dtype


class _FusedLoss(torch.autograd.Function):
    """Computes loss and gradients together: the gradient of the logits, softmax - target, is already known in the
    forward pass."""

    @staticmethod
    def forward(
        ctx: Any,
        hidden: Tensor,
        weight: Tensor,
        bias: Tensor | None,
        labels: Tensor,
        cap: float | None,
        differentiated: bool,
        chunk: int,
        dtype: torch.dtype,
        smoothing: float,
        each: Tensor | None,
    ) -> Tensor:
        # Under no_grad, needs_input_grad is still True for tensors that require a gradient.
        needed = [need and differentiated for need in ctx.needs_input_grad[:3]]
        states = hidden.to(dtype)
        head = weight.to(dtype)
        loss = torch.zeros((), dtype=torch.float32, device=hidden.device)
        gradients = OutputGradients(needed, states, head, bias)
        for start in range(0, len(labels), chunk):
            part = states[start : start + chunk]
            target = labels[start : start + chunk, None]
            logits = compute_logits(part, OutputLayer(head, bias, cap))
            slope = compute_softcap_slope(logits, cap)
            log_probs = torch.log_softmax(logits, dim=-1)
            of_target = log_probs.gather(1, target)
            del logits
            losses = -of_target[:, 0]
            if smoothing:
                losses = (1 - smoothing) * losses - smoothing * log_probs.mean(-1)
            loss += losses.sum()
            if each is not None:
                each[start : start + chunk] = losses
            if not any(needed):
                continue
            delta = log_probs.exp_()
            if smoothing:
                delta -= smoothing / delta.shape[1]
            delta.scatter_add_(1, target, delta.new_full((1, 1), smoothing - 1.0).expand(len(target), 1))
            gradients.add(start, delta if slope is None else delta.mul_(slope))
        ctx.grads = gradients.result(hidden.dtype, weight.dtype)
        return loss

    @staticmethod
    def backward(ctx: Any, grad_output: Tensor) -> tuple[Tensor | None, ...]:
        grads = tuple(None if grad is None else grad.mul_(grad_output) for grad in ctx.grads)
        ctx.grads = None
        return (*grads, *(None,) * 7)


class _LogProbs(torch.autograd.Function):
    """Stores no logits for the backward pass. With a frozen output layer, the gradient of each position is already
    computed in the forward pass, and only has to be multiplied; otherwise, the softmax normalizers are stored."""

    @staticmethod
    def forward(
        ctx: Any,
        hidden: Tensor,
        weight: Tensor,
        bias: Tensor | None,
        labels: Tensor,
        cap: float | None,
        differentiated: bool,
        chunk: int,
        dtype: torch.dtype,
    ) -> Tensor:
        states = hidden.to(dtype)
        head = OutputLayer(weight.to(dtype), bias, cap)
        log_probs, normalizers = (torch.empty(len(labels), device=hidden.device) for _ in range(2))
        is_frozen = differentiated and ctx.needs_input_grad[:3] == (True, False, False)
        gradients = OutputGradients((is_frozen, False, False), states, head.weight, bias)
        for start in range(0, len(labels), chunk):
            part = slice(start, start + chunk)
            logits = compute_logits(states[part], head)
            slope = compute_softcap_slope(logits, cap) if is_frozen else None
            of_label = logits.gather(1, labels[part, None]).squeeze(1)
            largest = logits.amax(-1, keepdim=True)  # torch.logsumexp would make a second copy of the logits
            sums = logits.sub_(largest).exp_().sum(-1, keepdim=True)
            normalizers[part] = (sums.log() + largest).squeeze(1)
            log_probs[part] = of_label - normalizers[part]
            if is_frozen:
                delta = logits.div_(sums.neg_())
                delta.scatter_add_(1, labels[part, None], torch.ones_like(sums))
                gradients.add(start, delta if slope is None else delta.mul_(slope))
        ctx.of_states = gradients.result(hidden.dtype, weight.dtype)[0]
        if is_frozen:
            return log_probs
        ctx.save_for_backward(hidden, weight, bias, labels, normalizers)
        ctx.cap = cap
        ctx.chunk = chunk
        ctx.dtype = dtype
        return log_probs

    @staticmethod
    def backward(ctx: Any, factors: Tensor) -> tuple[Tensor | None, ...]:
        """The gradient of a log-probability with respect to the logits is the one-hot label minus the softmax."""
        if ctx.of_states is not None:
            return (ctx.of_states * factors[:, None].to(ctx.of_states.dtype), *(None,) * 7)
        hidden, weight, bias, labels, normalizers = ctx.saved_tensors
        states = hidden.to(ctx.dtype)
        head = weight.to(ctx.dtype)
        gradients = OutputGradients(ctx.needs_input_grad[:3], states, head, bias)
        for start in range(0, len(labels), ctx.chunk):
            part = slice(start, start + ctx.chunk)
            factor = factors[part, None]
            logits = compute_logits(states[part], OutputLayer(head, bias, ctx.cap))
            slope = compute_softcap_slope(logits, ctx.cap)
            delta = logits.sub_(normalizers[part, None]).exp_().mul_(-factor)
            delta.scatter_add_(1, labels[part, None], factor)
            gradients.add(start, delta if slope is None else delta.mul_(slope))
        return (*gradients.result(hidden.dtype, weight.dtype), *(None,) * 5)


class OutputGradients:
    """The gradients of hidden states, weight and bias of the output layer, summed over chunks of positions."""

    def __init__(self, needed: Sequence[bool], states: Tensor, weight: Tensor, bias: Tensor | None) -> None:
        """needed: whether each of the three is needed. states, weight: in the data type of the products."""
        self._states = states
        self._weight = weight
        blank = torch.empty_like if states.dtype == torch.float32 and len(states) else torch.zeros_like
        self._of_states = torch.empty_like(states) if needed[0] else None
        self._of_weight = blank(weight, dtype=torch.float32) if needed[1] else None
        self._of_bias = torch.zeros_like(bias, dtype=torch.float32) if needed[2] and bias is not None else None

    def add(self, start: int, delta: Tensor) -> None:
        """Adds a chunk. start: its first position. delta: gradient of its logits, (n, vocab_size) fp32."""
        part = slice(start, start + len(delta))
        if self._of_bias is not None:
            self._of_bias += delta.sum(0)
        delta = delta.to(self._states.dtype)
        if self._of_states is not None:
            torch.mm(delta, self._weight, out=self._of_states[part])
        if self._of_weight is not None:
            if delta.dtype == torch.float32:  # beta=0 ignores the previous content
                self._of_weight.addmm_(delta.t(), self._states[part], beta=float(start > 0))
            else:
                self._of_weight += delta.t() @ self._states[part]

    def result(self, states: torch.dtype, weight: torch.dtype) -> tuple[Tensor | None, ...]:
        """Returns the three gradients. states, weight: data types of the first two."""
        of_states = None if self._of_states is None else self._of_states.to(states)
        return of_states, None if self._of_weight is None else self._of_weight.to(weight), self._of_bias


def compute_logits(states: Tensor, head: OutputLayer) -> Tensor:
    """Returns the logits in fp32, (n, vocab_size). states: (n, hidden_size), in the data type of the weight."""
    logits = (states @ head.weight.t()).float()
    if head.bias is not None:
        logits = logits.add_(head.bias)
    return logits if head.cap is None else logits.div_(head.cap).tanh_().mul_(head.cap)


def compute_softcap_slope(capped: Tensor, cap: float | None) -> Tensor | None:
    """Returns the derivative of capped logits with respect to the logits before capping."""
    return None if cap is None else 1 - (capped / cap).square_()

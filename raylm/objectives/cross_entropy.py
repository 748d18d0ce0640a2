"""Computes the next-token loss and label log-probabilities. Only labeled positions reach the output layer."""

from collections.abc import Sequence

import torch
from torch import Tensor
from torch.autograd.function import FunctionCtx

from raylm.models.structure import OutputLayer
from raylm.utils.dtypes import get_matmul_dtype

PRODUCT_ELEMENTS = 2**24
"""Maximum size of a 16-bit product that is added to the fp32 gradient of the output layer."""
_CPU_BLOCK_ELEMENTS = 2**19
"""A CPU takes the softmax of so many logits at a time, so that its passes over them stay in the cache."""


def next_token_loss(
    hidden: Tensor,
    head: OutputLayer,
    labels: Tensor,
    *,
    chunk_tokens: int = 1024,
    label_smoothing: float = 0.0,
    dtype: torch.dtype | None = None,
    token_losses: Tensor | None = None,
) -> Tensor:
    """Returns the summed cross-entropy in nats, 0-d fp32. The caller divides by the global count.

    Gradients are computed together with the loss, chunk_tokens positions at a time. So logits are not stored, and peak
    memory is chunk_tokens x vocab_size x 4 bytes, or 6 with 16-bit matmuls. Without labels, the loss is 0 and still has
    a gradient.

    Args:
        hidden: (n, hidden_size), the states at labeled positions.
        labels: (n,) int64, the next token of each, without IGNORE_INDEX.
        label_smoothing: Fraction of each target that is spread evenly over the vocabulary (arXiv:1512.00567, section
            7).
        dtype: The matmul dtype. Defaults to the autocast dtype, or else hidden's. Loss and softmax are fp32.
        token_losses: (n,) fp32, receives each label's loss.
    """
    dtype = dtype or get_matmul_dtype(hidden)
    options = (head.cap, torch.is_grad_enabled(), chunk_tokens, dtype, label_smoothing, token_losses)
    loss: Tensor = _FusedCrossEntropy.apply(hidden, head.weight, head.bias, labels, *options)
    return loss


def compute_token_log_probs(hidden: Tensor, head: OutputLayer, labels: Tensor, *, chunk_tokens: int = 1024) -> Tensor:
    """Returns the log-probability of each label in nats, (n,) fp32.

    The gradient of each log-probability is known only in the backward pass. If the output layer is trained, that pass
    computes the logits again, chunk_tokens positions at a time.

    Args:
        hidden: (n, hidden_size).
        labels: (n,) int64, without IGNORE_INDEX.
    """
    options = (head.cap, torch.is_grad_enabled(), chunk_tokens, get_matmul_dtype(hidden))
    log_probs: Tensor = _LogProbs.apply(hidden, head.weight, head.bias, labels, *options)
    return log_probs


def apply_temperature(head: OutputLayer, temperature: float) -> OutputLayer:
    """Returns an output layer that yields logits / temperature, given hidden states divided by the temperature."""
    bias = None if head.bias is None else head.bias / temperature
    cap = None if head.cap is None else head.cap / temperature
    return OutputLayer(head.weight, bias, cap)


class _FusedCrossEntropy(torch.autograd.Function):
    """Computes loss and gradients together: the gradient of the logits, softmax - target, is already known in the
    forward pass."""

    @staticmethod
    def forward(
        ctx: FunctionCtx,
        hidden: Tensor,
        weight: Tensor,
        bias: Tensor | None,
        labels: Tensor,
        cap: float | None,
        is_grad_enabled: bool,
        chunk_tokens: int,
        dtype: torch.dtype,
        smoothing: float,
        token_losses: Tensor | None,
    ) -> Tensor:
        # Under no_grad, needs_input_grad is still True for tensors that require a gradient.
        needs_grad = [need and is_grad_enabled for need in ctx.needs_input_grad[:3]]
        states = hidden.to(dtype)
        head = weight.to(dtype)
        gradients = OutputGradients(needs_grad, states, head, bias)
        losses = torch.empty(len(labels), device=hidden.device) if token_losses is None else token_losses
        block_tokens = max(1, _CPU_BLOCK_ELEMENTS // len(head)) if hidden.is_cpu else chunk_tokens
        for start in range(0, len(labels), chunk_tokens):
            part = slice(start, start + chunk_tokens)
            products = states[part] @ head.t()
            for first in range(0, len(products), block_tokens):
                block = slice(first, first + block_tokens)
                losses[part][block] = _compute_losses(
                    products[block], labels[part][block], OutputLayer(head, bias, cap), smoothing, any(needs_grad)
                )
            if any(needs_grad):
                gradients.add(start, products, None)
            del products  # before the next chunk's are allocated
        del head
        ctx.grads = gradients.finish(hidden.dtype, weight.dtype)
        return losses.sum()

    @staticmethod
    def backward(ctx: FunctionCtx, grad_output: Tensor) -> tuple[Tensor | None, ...]:
        grads = tuple(None if grad is None else grad.mul_(grad_output) for grad in ctx.grads)
        ctx.grads = None
        return (*grads, *(None,) * 7)


def _compute_losses(products: Tensor, labels: Tensor, head: OutputLayer, smoothing: float, needs_grad: bool) -> Tensor:
    """Returns each label's loss. `products`, the states times the output layer's weight, become their own gradient."""
    logits = _finish_logits(products, head)
    slope = compute_softcap_slope(logits, head.cap)
    targets = labels[:, None]
    target_logits = logits.gather(1, targets).squeeze(1)
    if smoothing:
        target_logits = (1 - smoothing) * target_logits + smoothing * logits.mean(-1)
    losses = _apply_softmax(logits) - target_logits
    if not needs_grad:
        return losses
    if smoothing:
        logits -= smoothing / logits.shape[1]
    logits.scatter_add_(1, targets, logits.new_full(targets.shape, smoothing - 1.0))
    products.copy_(logits if slope is None else logits.mul_(slope))
    return losses


class _LogProbs(torch.autograd.Function):
    """Stores no logits for the backward pass. With a frozen output layer, the gradient of each position is already
    computed in the forward pass, and only has to be multiplied; otherwise, the softmax normalizers are stored."""

    @staticmethod
    def forward(
        ctx: FunctionCtx,
        hidden: Tensor,
        weight: Tensor,
        bias: Tensor | None,
        labels: Tensor,
        cap: float | None,
        is_grad_enabled: bool,
        chunk_tokens: int,
        dtype: torch.dtype,
    ) -> Tensor:
        states = hidden.to(dtype)
        head = OutputLayer(weight.to(dtype), bias, cap)
        log_probs = torch.empty(len(labels), device=hidden.device)
        normalizers = torch.empty(len(labels), device=hidden.device)
        is_frozen = is_grad_enabled and ctx.needs_input_grad[:3] == (True, False, False)
        gradients = OutputGradients((is_frozen, False, False), states, head.weight, bias)
        for start in range(0, len(labels), chunk_tokens):
            part = slice(start, start + chunk_tokens)
            logits = compute_logits(states[part], head)
            slope = compute_softcap_slope(logits, cap) if is_frozen else None
            label_logits = logits.gather(1, labels[part, None])
            normalizers[part] = _apply_softmax(logits)
            log_probs[part] = label_logits.squeeze(1) - normalizers[part]
            if is_frozen:
                logits.neg_().scatter_add_(1, labels[part, None], torch.ones_like(label_logits))
                gradients.add(start, logits, slope)
            del logits, slope
        ctx.grad_states = gradients.finish(hidden.dtype, weight.dtype)[0]
        if is_frozen:
            return log_probs
        ctx.save_for_backward(hidden, weight, bias, labels, normalizers)
        ctx.cap = cap
        ctx.chunk = chunk_tokens
        ctx.dtype = dtype
        return log_probs

    @staticmethod
    def backward(ctx: FunctionCtx, grad_output: Tensor) -> tuple[Tensor | None, ...]:
        """The gradient of a log-probability with respect to the logits is the one-hot label minus the softmax."""
        if ctx.grad_states is not None:
            return (ctx.grad_states * grad_output[:, None].to(ctx.grad_states.dtype), *(None,) * 7)
        hidden, weight, bias, labels, normalizers = ctx.saved_tensors
        states = hidden.to(ctx.dtype)
        head = weight.to(ctx.dtype)
        gradients = OutputGradients(ctx.needs_input_grad[:3], states, head, bias)
        for start in range(0, len(labels), ctx.chunk):
            part = slice(start, start + ctx.chunk)
            factor = grad_output[part, None]
            logits = compute_logits(states[part], OutputLayer(head, bias, ctx.cap))
            slope = compute_softcap_slope(logits, ctx.cap)
            grad_logits = logits.sub_(normalizers[part, None]).exp_().mul_(-factor)
            grad_logits.scatter_add_(1, labels[part, None], factor)
            gradients.add(start, grad_logits, slope)
            del logits, grad_logits, slope
        return (*gradients.finish(hidden.dtype, weight.dtype), *(None,) * 5)


class OutputGradients:
    """Accumulates gradients for the hidden states and the output layer's weight and bias, chunk by chunk.

    The last chunk's weight gradient is deferred to `finish`. With a single chunk, it's therefore allocated only after
    the caller has freed the logits and the converted weight.

    Args:
        needs_grad: Whether each of the three gradients is needed.
        states: The hidden states, in the matmul dtype.
        weight: The output layer's weight, in the matmul dtype.
    """

    def __init__(self, needs_grad: Sequence[bool], states: Tensor, weight: Tensor, bias: Tensor | None) -> None:
        self._states = states
        self._weight: Tensor | None = weight
        self._weight_shape = weight.shape
        self._needs_grad_weight = needs_grad[1]
        self._last_grad_logits: Tensor | None = None
        self._grad_states = torch.empty_like(states) if needs_grad[0] else None
        self._grad_weight: Tensor | None = None
        self._grad_bias = None
        if needs_grad[2] and bias is not None:
            self._grad_bias = torch.zeros_like(bias, dtype=torch.float32)

    def add(self, start: int, grad_logits: Tensor, slope: Tensor | None) -> None:
        """Adds a chunk of positions.

        Args:
            start: Its first position.
            grad_logits: Gradient of its logits, (n, vocab_size). It may be overwritten.
            slope: The result of `compute_softcap_slope`.
        """
        if slope is not None:
            grad_logits.mul_(slope)
        part = slice(start, start + len(grad_logits))
        if self._grad_bias is not None:
            self._grad_bias += grad_logits.sum(0, dtype=torch.float32)
        grad_logits = grad_logits.to(self._states.dtype)
        if self._grad_states is not None:
            torch.mm(grad_logits, self._weight, out=self._grad_states[part])
        if not self._needs_grad_weight:
            return
        if part.stop < len(self._states):
            self._add_to_weight(grad_logits, self._states[part])
        else:
            self._last_grad_logits = grad_logits

    def _add_to_weight(self, grad_logits: Tensor, states: Tensor) -> None:
        if states.dtype == torch.float32:
            if self._grad_weight is None:
                self._grad_weight = grad_logits.t() @ states
            else:
                self._grad_weight.addmm_(grad_logits.t(), states)
            return
        if self._grad_weight is None:
            self._grad_weight = states.new_zeros(self._weight_shape, dtype=torch.float32)
        num_rows = PRODUCT_ELEMENTS // states.shape[1] // 8 * 8  # fast kernels need operands at multiples of 16 bytes
        for rows, columns in zip(self._grad_weight.split(num_rows), grad_logits.split(num_rows, dim=1), strict=True):
            rows.add_(columns.t() @ states)

    def finish(self, states_dtype: torch.dtype, weight_dtype: torch.dtype) -> tuple[Tensor | None, ...]:
        """Returns the hidden state, weight and bias gradients, with None for any that aren't needed."""
        self._weight = None
        if self._last_grad_logits is not None:
            self._add_to_weight(self._last_grad_logits, self._states[-len(self._last_grad_logits) :])
        elif self._needs_grad_weight:  # no position has a label
            self._grad_weight = self._states.new_zeros(self._weight_shape, dtype=torch.float32)
        grad_states = None if self._grad_states is None else self._grad_states.to(states_dtype)
        grad_weight = None if self._grad_weight is None else self._grad_weight.to(weight_dtype)
        return grad_states, grad_weight, self._grad_bias


def compute_logits(states: Tensor, head: OutputLayer) -> Tensor:
    """Returns fp32 logits, (n, vocab_size). `states` must be (n, hidden_size) and match the weight's dtype."""
    return _finish_logits(states @ head.weight.t(), head)


def _finish_logits(products: Tensor, head: OutputLayer) -> Tensor:
    """Returns the fp32 logits. If the products are fp32 already, they're overwritten."""
    logits = products.float()
    if head.bias is not None:
        logits = logits.add_(head.bias)
    if head.cap is not None:  # logit soft-capping
        logits = logits.div_(head.cap).tanh_().mul_(head.cap)
    return logits


def compute_softcap_slope(capped: Tensor, cap: float | None) -> Tensor | None:
    """Returns the derivative of soft-capped logits with respect to the logits before capping; None without a cap."""
    return None if cap is None else 1 - (capped / cap).square_()


def _apply_softmax(logits: Tensor) -> Tensor:
    """Turns (n, vocab_size) logits into probabilities in place, and returns their log-sum-exp, (n,).

    PyTorch's softmax and logsumexp would each allocate a second tensor of this size.
    """
    max_logits = logits.amax(-1, keepdim=True)
    sums = logits.sub_(max_logits).exp_().sum(-1, keepdim=True)
    logits.div_(sums)
    return (sums.log() + max_logits).squeeze(1)

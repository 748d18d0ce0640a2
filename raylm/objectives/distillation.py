"""Distillation: at each label, the model learns the distribution of a larger model, the teacher."""

from typing import Any

import torch
from torch import Tensor

from raylm.config.objective import ObjectiveConfig
from raylm.data.batching.batch import PackedBatch
from raylm.models.structure import OutputLayer, get_output_layer
from raylm.objectives.cross_entropy import (
    OutputGradients,
    compute_logits,
    compute_softcap_slope,
    find_labeled_positions,
    get_matmul_dtype,
)


class DistillObjective:
    """The KL divergence between teacher p and model q at each label, over the whole vocabulary.

    `forward`: KL(p, q), so the model covers all that the teacher may say (arXiv:1503.02531). `reverse`: KL(q, p), so it
    avoids what the teacher would not say. On the model's own answers, this is on-policy distillation (arXiv:2306.13649,
    section 3.1).
    """

    metrics: tuple[str, ...] = ("teacher_agrees",)
    """Fraction of the labels at which both models prefer the same token."""

    def __init__(self, section: ObjectiveConfig, temperature: float = 1.0) -> None:
        """temperature: the one of the answers. The distributions are those at this temperature."""
        self._is_reverse = section.settings["divergence"] == "reverse"
        self._temperature = temperature
        self.teacher: Any = None
        """See training/callbacks/teacher.py. This class is no module, so the teacher is not part of checkpoints."""

    def count(self, batch: PackedBatch) -> int:
        """See Objective."""
        return batch.loss_tokens

    def __call__(self, causal: Any, hidden: Tensor, batch: PackedBatch) -> Tensor:
        """See Objective."""
        labeled = find_labeled_positions(batch.labels, batch.loss_tokens)
        self.losses = torch.empty(len(labeled), device=hidden.device)
        with self.teacher.states(batch) as (known, head):
            own = hidden.index_select(0, labeled)
            other = known.index_select(0, labeled)
            mine = self._at_temperature(get_output_layer(causal))
            theirs = self._at_temperature(head)
            own = own / self._temperature
            other = other / self._temperature
            return compute_kl_divergence(own, mine, other, theirs, reverse=self._is_reverse, each=self.losses)

    def _at_temperature(self, head: OutputLayer) -> OutputLayer:
        bias, cap = (None if value is None else value / self._temperature for value in (head.bias, head.cap))
        return OutputLayer(head.weight, bias, cap)


def compute_kl_divergence(
    hidden: Tensor,
    head: OutputLayer,
    known: Tensor,
    teacher: OutputLayer,
    *,
    reverse: bool,
    chunk_tokens: int = 512,
    each: Tensor | None = None,
) -> Tensor:
    """Returns the summed KL divergence in nats, and the number of positions at which both models prefer the same token,
    (2,) fp32.

    hidden, known: (n, hidden_size) of the model and of the teacher, whose sizes may differ. If one output layer has
    more rows, because it is padded, they are ignored. each: (n,) fp32, receives the divergence at each position.
    Gradients are computed together with the divergence, so peak memory is about chunk_tokens x vocab_size x 20 bytes.
    """
    options = (reverse, torch.is_grad_enabled(), chunk_tokens, each)
    sums: Tensor = _Divergence.apply(hidden, head.weight, head.bias, head.cap, known, teacher, *options)
    return sums


class _Divergence(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any,
        hidden: Tensor,
        weight: Tensor,
        bias: Tensor | None,
        cap: float | None,
        known: Tensor,
        teacher: OutputLayer,
        reverse: bool,
        differentiated: bool,
        chunk: int,
        each: Tensor | None,
    ) -> Tensor:
        dtype = get_matmul_dtype(hidden)
        states = hidden.to(dtype)
        head = OutputLayer(weight.to(dtype), bias, cap)
        known = known.to(dtype)
        teacher = teacher._replace(weight=teacher.weight.to(dtype))
        size = min(len(weight), len(teacher.weight))
        needed = [need and differentiated for need in ctx.needs_input_grad[:3]]
        gradients = OutputGradients(needed, states, head.weight, bias)
        sums = torch.zeros(2, dtype=torch.float32, device=hidden.device)
        for start in range(0, len(states), chunk):
            part = slice(start, start + chunk)
            logits = compute_logits(states[part], head)
            wanted = compute_logits(known[part], teacher)[:, :size]
            slope = compute_softcap_slope(logits, cap)
            own = logits[:, :size].log_softmax(-1)
            other = wanted.log_softmax(-1)
            sums[1] += (own.argmax(-1) == other.argmax(-1)).sum()
            delta = torch.zeros_like(logits)
            if reverse:
                gap = own - other
                shares = own.exp()
                losses = (shares * gap).sum(-1, keepdim=True)
                delta[:, :size] = shares * (gap - losses)
            else:
                losses = (other.exp() * (other - own)).sum(-1, keepdim=True)
                delta[:, :size] = own.exp() - other.exp()
            sums[0] += losses.sum()
            if each is not None:
                each[part] = losses[:, 0]
            gradients.add(start, delta if slope is None else delta * slope)
        ctx.grads = gradients.result(hidden.dtype, weight.dtype)
        return sums

    @staticmethod
    def backward(ctx: Any, factors: Tensor) -> tuple[Tensor | None, ...]:
        """The agreement has no gradient."""
        grads = tuple(None if grad is None else grad.mul_(factors[0]) for grad in ctx.grads)
        ctx.grads = None
        return (*grads, *(None,) * 7)

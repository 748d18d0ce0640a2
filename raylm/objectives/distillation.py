"""Distillation: the model learns to match a larger teacher's distribution at each label."""

from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Protocol

import torch
from torch import Tensor
from torch.autograd.function import FunctionCtx

from raylm.config.objective import DistillationSettings
from raylm.data.batching.batch import PackedBatch
from raylm.models.structure import OutputLayer, get_output_layer
from raylm.objectives.base import find_labeled_positions, select_states
from raylm.objectives.cross_entropy import (
    OutputGradients,
    apply_temperature,
    compute_logits,
    compute_softcap_slope,
)
from raylm.utils.dtypes import get_matmul_dtype

if TYPE_CHECKING:
    from transformers import PreTrainedModel


class TeacherModel(Protocol):
    """The teacher as the objective uses it. trainer/callbacks/teacher.py loads it."""

    def compute_states(self, batch: PackedBatch) -> AbstractContextManager[tuple[Tensor, OutputLayer]]:
        """Provides the teacher's last hidden states (see Objective) and its output layer within a block."""


class DistillObjective:
    """The KL divergence between teacher p and student q at each label, over the whole vocabulary.

    `forward` is KL(p, q), which is mass-covering (arXiv:1503.02531). `reverse` is KL(q, p), which is mode-seeking. On
    the student's own completions, this is on-policy distillation (arXiv:2306.13649, section 3.1).

    Args:
        temperature: The temperature that the completions were sampled at. It applies to both distributions.
    """

    metrics: tuple[str, ...] = DistillationSettings.METRICS
    """Fraction of labels where both models have the same top token."""

    def __init__(self, settings: DistillationSettings, temperature: float = 1.0) -> None:
        self._is_reverse = settings.divergence == "reverse"
        self._temperature = temperature
        self.teacher: TeacherModel | None = None
        """A callback sets it. This class is not an nn.Module, so the teacher is not part of checkpoints."""

    def count(self, batch: PackedBatch) -> int:
        """Returns the number of labels."""
        return batch.loss_tokens

    def __call__(self, model: "PreTrainedModel", hidden: Tensor, batch: PackedBatch) -> Tensor:
        """Returns the KL divergence and the metric, summed over a batch's labels."""
        assert self.teacher is not None, "the teacher is missing"
        temperature = self._temperature
        labeled = find_labeled_positions(batch)
        self.losses = torch.empty(len(labeled), device=hidden.device)
        with self.teacher.compute_states(batch) as (teacher_hidden, teacher_head):
            return compute_kl_divergence(
                select_states(hidden, batch, labeled) / temperature,
                apply_temperature(get_output_layer(model), temperature),
                select_states(teacher_hidden, batch, labeled) / temperature,
                apply_temperature(teacher_head, temperature),
                reverse=self._is_reverse,
                token_losses=self.losses,
            )


def compute_kl_divergence(
    hidden: Tensor,
    head: OutputLayer,
    teacher_hidden: Tensor,
    teacher_head: OutputLayer,
    *,
    reverse: bool,
    chunk_tokens: int = 512,
    token_losses: Tensor | None = None,
) -> Tensor:
    """Returns the summed KL divergence in nats and the number of positions where the top tokens agree, (2,) fp32.

    Gradients are computed together with the divergence, so peak memory is about chunk_tokens x vocab_size x 20 bytes.

    Args:
        hidden: (n, hidden_size), the student's states.
        head: The student's output layer.
        teacher_hidden: (n, hidden_size), the teacher's states, whose size may differ.
        teacher_head: The teacher's output layer. Extra tokens in a padded vocabulary are ignored.
        token_losses: (n,) fp32, receives the divergence at each position.
    """
    options = (reverse, torch.is_grad_enabled(), chunk_tokens, token_losses)
    sums: Tensor = _FusedKlDivergence.apply(
        hidden, head.weight, head.bias, head.cap, teacher_hidden, teacher_head, *options
    )
    return sums


class _FusedKlDivergence(torch.autograd.Function):
    """Computes the divergence and its gradients together, so that no logits are stored for the backward pass."""

    @staticmethod
    def forward(
        ctx: FunctionCtx,
        hidden: Tensor,
        weight: Tensor,
        bias: Tensor | None,
        cap: float | None,
        teacher_hidden: Tensor,
        teacher_head: OutputLayer,
        reverse: bool,
        is_grad_enabled: bool,
        chunk_tokens: int,
        token_losses: Tensor | None,
    ) -> Tensor:
        dtype = get_matmul_dtype(hidden)
        states = hidden.to(dtype)
        head = OutputLayer(weight.to(dtype), bias, cap)
        teacher_hidden = teacher_hidden.to(dtype)
        teacher_head = teacher_head._replace(weight=teacher_head.weight.to(dtype))
        vocab_size = min(len(weight), len(teacher_head.weight))
        needs_grad = [need and is_grad_enabled for need in ctx.needs_input_grad[:3]]
        gradients = OutputGradients(needs_grad, states, head.weight, bias)
        sums = torch.zeros(2, dtype=torch.float32, device=hidden.device)
        for start in range(0, len(states), chunk_tokens):
            part = slice(start, start + chunk_tokens)
            logits = compute_logits(states[part], head)
            teacher_logits = compute_logits(teacher_hidden[part], teacher_head)[:, :vocab_size]
            slope = compute_softcap_slope(logits, cap)
            log_probs = logits[:, :vocab_size].log_softmax(-1)
            teacher_log_probs = teacher_logits.log_softmax(-1)
            sums[1] += (log_probs.argmax(-1) == teacher_log_probs.argmax(-1)).sum()
            grad_logits = torch.zeros_like(logits)
            if reverse:
                log_ratios = log_probs - teacher_log_probs
                probs = log_probs.exp()
                losses = (probs * log_ratios).sum(-1, keepdim=True)
                grad_logits[:, :vocab_size] = probs * (log_ratios - losses)
            else:
                losses = (teacher_log_probs.exp() * (teacher_log_probs - log_probs)).sum(-1, keepdim=True)
                grad_logits[:, :vocab_size] = log_probs.exp() - teacher_log_probs.exp()
            sums[0] += losses.sum()
            if token_losses is not None:
                token_losses[part] = losses[:, 0]
            gradients.add(start, grad_logits, slope)
        ctx.grads = gradients.finish(hidden.dtype, weight.dtype)
        return sums

    @staticmethod
    def backward(ctx: FunctionCtx, grad_output: Tensor) -> tuple[Tensor | None, ...]:
        """The agreement has no gradient."""
        grads = tuple(None if grad is None else grad.mul_(grad_output[0]) for grad in ctx.grads)
        ctx.grads = None
        return (*grads, *(None,) * 7)

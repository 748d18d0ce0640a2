"""Estimates the diagonal of the Gauss-Newton matrix for Sophia.

Source: Gauss-Newton-Bartlett, arXiv:2305.14342, Algorithm 2. Labels are sampled from the distribution of the model. The
estimate is the squared gradient of the mean loss, multiplied by the number of labels.
"""

import hashlib
import math
from functools import partial
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from raylm.data.batching.batch import PackedBatch
from raylm.models.structure import OutputLayer, get_output_layer
from raylm.objectives.base import find_labeled_positions, select_states
from raylm.objectives.cross_entropy import compute_logits, next_token_loss
from raylm.trainer.callbacks.base import Callback, Run, get_step_seed
from raylm.trainer.step import accumulate_gradients
from raylm.utils.dtypes import get_matmul_dtype

if TYPE_CHECKING:
    from transformers import PreTrainedModel


class HessianEstimate(Callback):
    """Updates the estimate every `hessian_interval_steps` steps, with the micro-batches of the next step."""

    def before_step(self, run: Run) -> None:
        """Updates the estimate at the start of an interval."""
        if run.step % run.strategy.optimizer.defaults["hessian_interval_steps"] == 0:
            torch.manual_seed(get_step_seed(run) + run.strategy.rank)
            estimate_hessian(run, seed=get_step_seed(run) % 2**63)


def estimate_hessian(run: Run, *, seed: int) -> None:
    """Updates the optimizer's Hessian estimate from the next global batch. All ranks must call it.

    The update is skipped if the gradients aren't finite.

    Args:
        seed: Seeds the sampled labels. They depend on the rows, but not on which rank has them.
    """
    strategy = run.strategy
    num_labels = int(strategy.sum_numbers([sum(batch.loss_tokens for batch in run.micro_batches)]))
    with strategy.module.override_objective(partial(_compute_loss_on_sampled_labels, seed)):
        accumulate_gradients(
            strategy,
            run.micro_batches,
            units=num_labels,
            precision=run.precision,
            heartbeat=run.heartbeat,
            scaler=run.scaler,
        )
    if not math.isfinite(float(strategy.compute_grad_norm())):  # DeepSpeed skips such a step itself
        strategy.optimizer.zero_grad()
    for group in strategy.optimizer.param_groups:
        group["num_sampled_labels"] = num_labels
    strategy.optimizer_step()
    for group in strategy.optimizer.param_groups:
        group["num_sampled_labels"] = 0


def _compute_loss_on_sampled_labels(seed: int, model: "PreTrainedModel", hidden: Tensor, batch: PackedBatch) -> Tensor:
    """Returns the next-token loss for labels that are sampled from the model."""
    head = get_output_layer(model)
    labeled = find_labeled_positions(batch)
    states = select_states(hidden, batch, labeled)
    labels = draw_labels(states, head, _draw_uniforms(batch, seed)[labeled])
    return torch.stack([next_token_loss(states, head, labels)])


@torch.no_grad()
def draw_labels(hidden: Tensor, head: OutputLayer, uniforms: Tensor, chunk_tokens: int = 1024) -> Tensor:
    """Returns a sample from the model's distribution for each hidden state, (n,) int64.

    For the other arguments, see next_token_loss.

    Args:
        uniforms: (n,) fp32 random numbers between 0 and 1.
    """
    drawn = []
    dtype = get_matmul_dtype(hidden)
    head = head._replace(weight=head.weight.to(dtype))
    for states, thresholds in zip(hidden.split(chunk_tokens), uniforms.split(chunk_tokens), strict=True):
        cumulative = compute_logits(states.to(dtype), head).softmax(-1).cumsum(-1)
        tokens = torch.searchsorted(cumulative, thresholds[:, None] * cumulative[:, -1:], right=True)
        drawn.append(tokens.squeeze(1).clamp_(max=cumulative.shape[1] - 1))
    return torch.cat(drawn)


def _draw_uniforms(batch: PackedBatch, seed: int) -> Tensor:
    """Returns random numbers between 0 and 1, (tokens,) fp32. They depend on the tokens of each sequence, and not on
    packing or ranks."""
    parts = []
    for ids in batch.input_ids[0].cpu().split(batch.seq_lengths.tolist()):
        digest = hashlib.blake2b(ids.numpy().tobytes(), digest_size=7, key=seed.to_bytes(8, "big")).digest()
        parts.append(torch.rand(len(ids), generator=torch.Generator().manual_seed(int.from_bytes(digest, "big"))))
    return torch.cat(parts).to(batch.input_ids.device)

"""One optimizer step: gradient accumulation over its micro-batches, gradient clipping, and the update.

The loss is summed over all ranks, then divided by the number of labels or pairs in the global batch. So packing,
gradient accumulation and the number of ranks do not change the gradient. This module imports neither Ray nor callbacks.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from raylm.data.batching.batch import PackedBatch
from raylm.errors import DivergenceError, StepError
from raylm.objectives.base import compute_row_losses
from raylm.optim.grad_scaler import LossScaler
from raylm.trainer.strategies.base import Strategy
from raylm.trainer.strategies.sequence_parallel import split_micro_batches
from raylm.utils.device import autocast

LOWER_LEARNING_RATE = "Lower learning_rate and continue with resume=auto."


@dataclass(frozen=True, slots=True)
class StepOutput:
    """The result of `train_step`, which is the same on all ranks."""

    loss: float
    """Mean over the labels or pairs of the global batch."""
    metrics: list[float]
    """Means of the metrics, in the order of `LossModule.training_metrics`."""
    grad_norm: float
    """Norm before clipping. Infinite if the loss scaler has skipped the update."""
    tokens: int
    """Number of tokens across all ranks."""
    computed_tokens: int
    """Number of tokens across all ranks, counting shared prefixes once."""
    loss_tokens: int
    """Number of labels across all ranks."""


def train_step(
    strategy: Strategy,
    micro_batches: Sequence[PackedBatch],
    *,
    max_grad_norm: float,
    precision: str,
    step: int,
    heartbeat: Callable[[str], None] = lambda activity: None,
    scaler: LossScaler | None = None,
    record_losses: Callable[[int, np.ndarray, Sequence[float]], None] = lambda step, rows, losses: None,
    remedy: str = LOWER_LEARNING_RATE,
) -> StepOutput:
    """Takes one optimizer step on one global batch. All ranks must call it.

    Args:
        micro_batches: This rank's part of the global batch.
        step: Number of this step, from 1.
        heartbeat: See `Run.heartbeat`.
        scaler: Loss scaler for fp16. With it, a gradient that is not finite only skips the update.
        record_losses: Called with the step, the rows of this rank, and their losses (objectives/base.py).
        remedy: The advice to give if the loss or the gradient isn't finite.

    Raises:
        TrainingError: The loss or the gradient is not finite; the weights are then not updated.
    """
    objective = strategy.module.objective
    # A batch without labels is only a filler. Counting its token would make the total depend on the number of ranks.
    labeled = [batch for batch in micro_batches if batch.loss_tokens]
    counts = [
        sum(batch.num_tokens for batch in labeled),
        sum(batch.num_computed_tokens for batch in labeled),
        sum(batch.loss_tokens for batch in labeled),
        sum(map(objective.count, micro_batches)),
    ]
    heartbeat(f"is starting step {step}")  # so that a rank without its data is behind those that wait for it
    totals = strategy.sum_numbers(counts)
    # In online RL, a step has no units if all rollouts of each prompt have the same reward. Its gradient is 0.
    units = totals[-1].clamp(min=1)
    local_batches = split_micro_batches(micro_batches, strategy.sequence_group)
    losses: list[Tensor] = []
    sums = accumulate_gradients(
        strategy, local_batches, units=units, precision=precision, heartbeat=heartbeat, scaler=scaler, losses=losses
    )
    heartbeat(f"is taking step {step}")
    norm = torch.as_tensor(strategy.compute_grad_norm())
    results = (norm.view(1), totals, strategy.sum_over_ranks(sums), *losses)
    # The host waits for the GPU only here.
    on_host = torch.cat([result.to(sums.device).double() for result in results]).tolist()
    grad_norm, tokens, computed_tokens, loss_tokens, num_units, *values = on_host
    loss, *metrics = (value / max(1, num_units) for value in values[: len(sums)])
    if strategy.sequence_group is None or dist.get_rank(strategy.sequence_group) == 0:
        record_losses(step, np.concatenate([batch.rows for batch in local_batches]), values[len(sums) :])

    if scaler and math.isfinite(loss) and not scaler.accepts(grad_norm, strategy.optimizer, step=step):
        return StepOutput(loss, metrics, math.inf, int(tokens), int(computed_tokens), int(loss_tokens))
    if not (math.isfinite(loss) and math.isfinite(grad_norm)):
        if precision == "fp16":
            remedy = "The model overflows in fp16: continue with precision=fp32 resume=auto."
        kind = DivergenceError if step > 1 else StepError  # the learning rate plays no part in the first step
        raise kind(
            f"step {step}",
            f"the loss is {loss} and the gradient norm is {grad_norm}; the weights were not updated.",
            f"{remedy} `raylm explain RUN` shows bad rows; fixing them requires a new run.",
        )
    if grad_norm > max_grad_norm:
        strategy.clip_gradients(max_grad_norm, norm)
    strategy.optimizer_step()
    return StepOutput(loss, metrics, grad_norm, int(tokens), int(computed_tokens), int(loss_tokens))


def accumulate_gradients(
    strategy: Strategy,
    micro_batches: Sequence[PackedBatch],
    *,
    units: int | Tensor,
    precision: str,
    heartbeat: Callable[[str], None] = lambda activity: None,
    scaler: LossScaler | None = None,
    losses: list[Tensor] | None = None,
) -> Tensor:
    """Adds the gradients of the summed loss divided by `units`.

    Args:
        losses: A list that collects each micro-batch's per-example losses.

    Returns:
        This rank's sums of the loss and the metrics.
    """
    totals = torch.zeros((), device=strategy.device)
    factor = scaler.scale if scaler else 1.0
    if strategy.averages_gradients:
        factor *= strategy.world_size
    for index, batch in enumerate(micro_batches):
        heartbeat(f"is computing micro-batch {index + 1} of {len(micro_batches)}")
        batch = batch.to(strategy.device)
        # The context includes the forward pass, because DDP decides there whether to synchronize gradients.
        with strategy.accumulate(last=index == len(micro_batches) - 1):
            with autocast(precision, strategy.device):
                sums = strategy.compute_loss(batch)
            strategy.backward(sums[0] / units * factor)
        if losses is not None:
            losses.append(compute_row_losses(strategy.module.objective, batch))
        totals = totals + sums.detach()
    if scaler:
        scaler.unscale(strategy.optimizer)
    return totals

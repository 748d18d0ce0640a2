"""One optimizer step: forward and backward passes of its micro-batches, then the update. Does not import Ray."""

import math
from collections.abc import Callable, Sequence

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from raylm.data.batching.batch import PackedBatch
from raylm.errors import TrainingError
from raylm.objectives.base import compute_row_losses
from raylm.optim.grad_scaler import LossScaler
from raylm.training.strategies.base import Strategy
from raylm.training.strategies.sequence_parallel import split_micro_batches
from raylm.utils.device import autocast

LOWER_LEARNING_RATE = "Lower optimizer.learning_rate and continue with training.resume=auto."


def train_step(
    strategy: Strategy,
    micro_batches: Sequence[PackedBatch],
    *,
    max_grad_norm: float,
    precision: str,
    step: int,
    beat: Callable[[str], None] = lambda doing: None,
    scaler: LossScaler | None = None,
    record: Callable[[int, np.ndarray, Sequence[float]], None] = lambda step, rows, losses: None,
    remedy: str = LOWER_LEARNING_RATE,
) -> tuple[list[float], float, int, int]:
    """Takes one optimizer step on one global batch.

    Returns the means of the loss and of the objective's metrics, the gradient norm, and the numbers of tokens and
    labels of all ranks. Every label or pair has the same weight, however packing, accumulation and ranks split the
    batch. Raises TrainingError if the loss or the gradient is not finite; the weights are then not updated. With a
    scaler, a gradient that is not finite only skips the update. record: called with the step, and the rows of this rank
    and their losses (objectives/base.py). remedy: for the error.
    """
    objective = strategy.module.objective
    counts = [(batch.num_tokens, batch.loss_tokens, objective.count(batch)) for batch in micro_batches]
    totals = strategy.sum_numbers([sum(column) for column in zip(*counts, strict=True)])
    units = totals[2].clamp(
        min=1
    )  # online training: all answers to each prompt have the same reward: the gradient is 0
    parts = split_micro_batches(micro_batches, strategy.sequence_group)
    losses: list[Tensor] = []
    sums = accumulate_gradients(
        strategy, parts, units=units, precision=precision, beat=beat, scaler=scaler, losses=losses
    )
    beat(f"takes step {step}")
    norm = torch.as_tensor(strategy.grad_norm())
    results = (norm.view(1), totals, strategy.sum_over_ranks(sums), *losses)
    # The host waits for the GPU only here.
    grad_norm, tokens, loss_tokens, num_units, *values = torch.cat(
        [one.to(sums.device).double() for one in results]
    ).tolist()
    means = [value / max(1, num_units) for value in values[: len(sums)]]
    counted = int(tokens), int(loss_tokens)
    if strategy.sequence_group is None or not dist.get_rank(strategy.sequence_group):
        record(step, np.concatenate([batch.rows for batch in parts]), values[len(sums) :])
    if scaler and math.isfinite(means[0]) and not scaler.accepts(grad_norm, strategy.optimizer, step=step):
        return means, math.inf, *counted
    if not (math.isfinite(means[0]) and math.isfinite(grad_norm)):
        raise TrainingError(
            f"step {step}",
            f"the loss is {means[0]} and the gradient norm {grad_norm}; the weights were not updated.",
            f"{remedy} `raylm explain RUN` shows damaged rows, which need a new run.",
        )
    if grad_norm > max_grad_norm:
        strategy.clip_gradients(max_grad_norm, norm)
    strategy.optimizer_step()
    return means, grad_norm, *counted


def accumulate_gradients(
    strategy: Strategy,
    micro_batches: Sequence[PackedBatch],
    *,
    units: int | Tensor,
    precision: str,
    beat: Callable[[str], None] = lambda doing: None,
    scaler: LossScaler | None = None,
    losses: list[Tensor] | None = None,
) -> Tensor:
    """Adds the gradients of the summed loss divided by `units`. Returns this rank's sums of the loss and the
    metrics. losses: gets the losses of the rows of each micro-batch."""
    totals = torch.zeros((), device=strategy.device)
    factor = (scaler.scale if scaler else 1.0) * (strategy.world_size if strategy.averages_gradients else 1)
    # Ranks with all weights convert them once for all micro-batches: copies last until the outermost context ends.
    keeps_copies = strategy.has_full_weights and len(micro_batches) > 1
    with torch.autocast(strategy.device.type, enabled=False):
        for index, batch in enumerate(micro_batches):
            beat(f"computes micro-batch {index + 1} of {len(micro_batches)}")
            # Includes the forward pass, because DDP decides there whether to synchronize gradients.
            batch = batch.to(strategy.device)
            with strategy.accumulate(last=index == len(micro_batches) - 1):
                with autocast(precision, strategy.device, keeps_copies=keeps_copies):
                    sums = strategy.loss(batch)
                strategy.backward(sums[0] / units * factor)
            if losses is not None:
                losses.append(compute_row_losses(strategy.module.objective, batch))
            totals = totals + sums.detach()
    if scaler:
        scaler.unscale(strategy.optimizer)
    return totals

"""The training loop, in plain PyTorch without Ray. Callbacks do everything except the steps themselves."""

import math
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from raylm.errors import TrainingError, UnscoredError
from raylm.optim.schedules import learning_rate_factor
from raylm.training.batch import Batch
from raylm.training.callbacks.base import Callback, Run, StepResult
from raylm.training.hardware import autocast
from raylm.training.objectives import row_losses
from raylm.training.scaling import LossScaler
from raylm.training.sequence_parallel import split_rows
from raylm.training.strategies.base import Strategy

_LOWER_RATE = "Lower optimizer.learning_rate and continue with training.resume=auto."


def run_loop(
    run: Run,
    steps: Iterable[Sequence[Batch]],
    callbacks: Sequence[Callback],
    take_step: Callable[..., tuple[list[float], float, int, int]] | None = None,
) -> None:
    """Trains from `run.step` to the last step, or until a callback stops the run.

    steps: this rank's micro-batches of each global batch, in order. take_step: by default `train_step`. Raises
    TrainingError if the loss or the gradient is not finite; the weights are then not updated.
    """
    strategy, config = run.strategy, run.config
    iterator: Iterator[Sequence[Batch]] = iter(steps)
    with ExitStack() as started_callbacks:
        for callback in callbacks:
            _call(callback.start, run)
            started_callbacks.callback(_call, callback.close, run)
        if run.is_over and run.strategy.sum_numbers([run.save_requested]).item():  # a repeated last evaluation
            for callback in callbacks:
                _call(callback.save, run)
        base_rates = [group["lr"] for group in strategy.optimizer.param_groups]
        strategy.module.train()
        first_step = run.step
        saved_step = run.step
        while not run.is_over:
            started = time.perf_counter()
            run.beat(f"waits for the data of step {run.step + 1}")
            run.micro_batches = next(iterator)
            data_seconds = time.perf_counter() - started
            with _saving_if_rewards_fail(run, callbacks, saved_step):
                for callback in callbacks:
                    _call(callback.before_step, run)
            factor = learning_rate_factor(config.schedule, run.planned_step, run.job.num_planned_steps)
            for group, rate in zip(strategy.optimizer.param_groups, base_rates, strict=True):
                group["lr"] = rate * factor
            # Dropout depends only on (seed, step, rank), so checkpoints need no generator state.
            torch.manual_seed(step_seed(run) + strategy.rank)
            means, grad_norm, tokens, loss_tokens = (take_step or train_step)(
                strategy,
                run.micro_batches,
                max_grad_norm=config.optimizer.max_grad_norm,
                precision=run.precision,
                step=run.step + 1,
                beat=run.beat,
                scaler=run.scaler,
                record=run.record,
                remedy=_describe_remedy(run) if run.step == first_step else _LOWER_RATE,
            )
            run.step, run.metrics = run.step + 1, {}
            seconds, rate = time.perf_counter() - started, strategy.optimizer.param_groups[0]["lr"]
            metrics = dict(zip(strategy.module.objective.metrics, means[1:], strict=False))  # own losses have none
            result = StepResult(
                run.step, means[0], grad_norm, rate, tokens, loss_tokens, seconds, data_seconds, metrics=metrics
            )
            with _saving_if_rewards_fail(run, callbacks, saved_step):
                for callback in callbacks:
                    _call(callback.after_step, run, result)
            if _agree_to_save(run):
                saved_step = run.step
                for callback in callbacks:
                    _call(callback.save, run)


@contextmanager
def _saving_if_rewards_fail(run: Run, callbacks: Sequence[Callback], saved_step: int) -> Iterator[None]:
    """Saves the steps after `saved_step` if too many answers of a round or an evaluation have no reward. Without the
    checkpoint, the repaired code would make all their rounds again."""
    try:
        yield
    except UnscoredError:
        if run.step > saved_step:
            for callback in callbacks:
                _call(callback.save, run)
        raise


def _describe_remedy(run: Run) -> str:
    """Returns what to do if the first step of a start is not finite. No learning rate has had an effect on it."""
    if run.job.start_from is None:
        return "The base model gives these values: try training.precision=fp32, with training.resume=auto."
    problem = f"{run.job.start_from.name} already has these weights. Lower optimizer.learning_rate, and"
    if run.job.start_from.parent != run.job.run.checkpoints or run.config.checkpoint.mirror:
        return f"{problem} start in a new run.dir, with an older checkpoint in training.resume or without one."
    return (
        f"{problem} delete this checkpoint to continue from an older one, or start from the base model with "
        "run.overwrite=true training.resume=null."
    )


def _call(method: Callable[..., None], *arguments: Any) -> None:
    """Calls a method of a callback. If it raises an error, adds the name of the method to the error."""
    try:
        method(*arguments)
    except Exception as error:
        error.add_note(f"Raised by the callback {method.__qualname__}.")
        raise


def step_seed(run: Run) -> int:
    """Returns the seed of the next step, which is the same on all ranks."""
    return run.config.run.seed * 1_000_003 + run.step * 4_099


def _agree_to_save(run: Run) -> bool:
    """Shares requests to save or stop among all ranks. Returns whether to write a checkpoint."""
    save, stop = run.strategy.sum_numbers([run.save_requested, bool(run.requested_stop)]).tolist()
    run.save_requested = False
    if stop and run.step < run.job.num_steps:
        run.stopped = run.requested_stop or "a callback on another rank has stopped it"
    return bool(save) or run.is_over


def train_step(
    strategy: Strategy,
    micro_batches: Sequence[Batch],
    *,
    max_grad_norm: float,
    precision: str,
    step: int,
    beat: Callable[[str], None] = lambda doing: None,
    scaler: LossScaler | None = None,
    record: Callable[[int, np.ndarray, Sequence[float]], None] = lambda step, rows, losses: None,
    remedy: str = _LOWER_RATE,
) -> tuple[list[float], float, int, int]:
    """Takes one optimizer step on one global batch.

    Returns the means of the loss and of the objective's metrics, the gradient norm, and the numbers of tokens and
    labels of all ranks. Every label or pair has the same weight, however packing, accumulation and ranks split the
    batch. Raises TrainingError if the loss or the gradient is not finite; the weights are then not updated. With a
    scaler, a gradient that is not finite only skips the update. record: called with the step, and the rows of this rank
    and their losses (objectives.py). remedy: for the error.
    """
    objective = strategy.module.objective
    counts = [(batch.num_tokens, batch.loss_tokens, objective.count(batch)) for batch in micro_batches]
    totals = strategy.sum_numbers([sum(column) for column in zip(*counts, strict=True)])
    units = totals[2].clamp(
        min=1
    )  # online training: all answers to each prompt have the same reward: the gradient is 0
    parts = split_rows(micro_batches, strategy.sequence_group)
    losses: list[Tensor] = []
    sums = add_gradients(strategy, parts, units=units, precision=precision, beat=beat, scaler=scaler, losses=losses)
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


def add_gradients(
    strategy: Strategy,
    micro_batches: Sequence[Batch],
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
                losses.append(row_losses(strategy.module.objective, batch))
            totals = totals + sums.detach()
    if scaler:
        scaler.unscale(strategy.optimizer)
    return totals

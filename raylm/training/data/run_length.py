"""Works out a run's number of steps, from counted or estimated examples."""

import logging
import math
from collections.abc import Callable
from dataclasses import replace
from functools import partial

from raylm.config.objective import SUPERVISED
from raylm.config.train import TrainConfig
from raylm.data.batching.sampler import BatchOrder, count_epoch_examples
from raylm.data.tokenization.table import TokenTable
from raylm.optim.schedules import compute_learning_rate_factor
from raylm.utils.formatting import format_count

logger = logging.getLogger(__name__)

_FEW_STEPS_PER_EPOCH = 10
_FEW_STEPS = 50
"""A run gets a warning if it's below both limits."""
_FEW_TOKENS = 32
_FEW_EXAMPLES = 100
_SAFETY_FACTOR = 2
"""`max_steps` is sure to end a run if its epochs seem to have this many times more steps."""


def build_order(config: TrainConfig, count_examples: Callable[[int], float]) -> BatchOrder:
    """Returns the order of a run whose `auto` settings are resolved, given the number of examples in each epoch."""
    training = config.training
    steps_per_epoch = []
    num_steps = 0
    for epoch in range(math.ceil(training.max_epochs)):
        steps_per_epoch.append(math.ceil(round(count_examples(epoch), 3) / training.batch_size))
        num_steps += math.ceil(round(min(1, training.max_epochs - epoch) * steps_per_epoch[-1], 6))
        if training.max_steps and num_steps >= training.max_steps:
            num_steps = training.max_steps
            break
    return BatchOrder(
        training.batch_size,
        num_steps,
        tuple(steps_per_epoch),
        config.data.shuffle,
        config.run.seed,
        num_epochs=training.epoch_limit,
        max_steps=training.max_steps,
    )


def plan_order(config: TrainConfig, table: TokenTable, *, scale: float = 1) -> BatchOrder:
    """Returns the order of a run on `scale` times as much data as `table`."""
    count_examples = partial(count_epoch_examples, table.count_examples(), table.weights)
    return build_order(config, lambda epoch: scale * count_examples(epoch))


def estimate_order(config: TrainConfig, table: TokenTable, *, scale: float, num_windows: int) -> BatchOrder | None:
    """Plans a run over several windows from the first one, or returns None if its steps must be counted.

    That's the case without shuffling, where the first window isn't a fair sample, and if a reference model scores all
    rows before the first step anyway. Neither matters if `max_steps` ends the run long before its epochs do.

    Args:
        scale: How many times more examples an epoch has than `table`.
    """
    training = config.training
    num_examples = scale * table.sum_weighted(table.unit_lengths > 0)
    if not num_examples:
        return None
    order = build_order(config, lambda epoch: num_examples)
    available_steps = order.steps_per_epoch[0] * (training.epoch_limit or math.inf)
    ends_early = order.num_steps == training.max_steps and available_steps >= _SAFETY_FACTOR * order.num_steps
    if not ends_early and (not config.data.shuffle or config.objective.spec.needs_reference):
        return None
    return replace(order, num_windows=num_windows, is_estimated=True)


def describe_steps(order: BatchOrder) -> str:
    """Describes the steps per epoch, examples per step and total steps."""
    examples = format_count(order.global_batch_size, "example")
    epoch_length = format_count(order.steps_per_epoch[0], "step")
    if order.is_estimated:
        epoch_length = f"about {epoch_length}"
    total = format_count(order.num_steps, "step")
    if order.is_estimated and order.num_steps != order.max_steps:
        total = f"about {total}"
    return f"{epoch_length} per epoch, {examples} per step, {total} in total"


def warn_about_run_length(config: TrainConfig, num_steps: int) -> None:
    """Warns if the run is very short or shorter than its warmup, or if its pass size looks like a batch size."""
    training = config.training
    warmup = config.schedule.warmup_steps or 0
    steps = format_count(num_steps, "step")
    if num_steps < (training.max_steps or 0):
        logger.warning(
            "The run has only %s, not training.max_steps=%d, because of training.num_epochs=%g. Remove num_epochs to "
            "train longer.",
            steps,
            training.max_steps,
            training.max_epochs,
        )
    elif num_steps < min(_FEW_STEPS, _FEW_STEPS_PER_EPOCH * training.max_epochs) and training.max_steps is None:
        logger.warning("The run has only %s, so the model won't learn much. %s", steps, _suggest_more_steps(config))
    if 1 < training.pass_tokens <= _FEW_TOKENS:
        logger.warning("training.micro_batch_tokens counts tokens, not examples. Remove it, or set it to 1024 or more.")
    if warmup > num_steps:
        logger.warning(
            "schedule.warmup_steps=%d is longer than the run (%s), so the learning rate reaches only %.0f%% of its "
            "peak. Set schedule.warmup_steps=0 and schedule.warmup_ratio=0.1.",
            warmup,
            steps,
            100 * compute_learning_rate_factor(config.schedule, num_steps - 1, num_steps),
        )


def note_small_dataset(config: TrainConfig, num_examples: int) -> None:
    """Logs that supervised training on very few examples can make a model forget what it knew."""
    if num_examples < _FEW_EXAMPLES and config.objective.spec.row_kind == SUPERVISED:
        logger.info(
            "data.train: with only %s, the model may start giving your answers to unrelated questions. To mix in "
            "general data, see docs/training.md#small-datasets-and-forgetting",
            format_count(num_examples, "example"),
        )


def _suggest_more_steps(config: TrainConfig) -> str:
    batch_size = config.training.batch_size
    epochs = f"training.num_epochs ({config.training.max_epochs:g})"
    if batch_size > 1:
        return f"Lower training.global_batch_size ({batch_size}), or raise {epochs}."
    return f"Raise {epochs}."

"""Chooses the batch size and the number of epochs when they're `auto`, and works out the run's number of steps.

A model needs a few hundred optimizer steps to learn a task, so a small dataset gets small batches and several epochs.
Beyond that, the batch size and the number of steps both grow with the square root of the data, as the critical batch
size roughly does (arXiv:2410.21676). The choice never depends on the workers or the hardware, so results don't either.
The cost: a small dataset can't keep many GPUs busy.
"""

import logging
import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial

from raylm.config.objective import SUPERVISED, ObjectiveConfig
from raylm.config.train import TrainConfig
from raylm.data.batching.sampler import BatchOrder, count_epoch_examples
from raylm.data.tokenization.table import TokenTable
from raylm.optim.schedules import compute_learning_rate_factor
from raylm.utils.formatting import format_count

logger = logging.getLogger(__name__)

MIN_STEPS = 200
"""Epochs are added until a run has this many steps."""
_MIN_STEPS_PER_EPOCH = 75
_BATCH_PER_ROOT = 0.54
"""The batch size is this times the square root of the example count: about 128 for 50,000, and 512 for a million."""
_MAX_STEP_TOKENS = 500_000
_MAX_COARSE_BATCH = 2
"""Up to here, rounding changes a batch so much that a few rows fewer could halve the examples that a run sees."""
_MAX_EPOCHS = 5
"""With more epochs, a model would mostly memorize a tiny dataset."""
_MAX_PREFERENCE_EPOCHS = 2
"""Preference objectives overfit sooner."""
_ONLINE_PROMPTS = 8
_MIN_ONLINE_STEPS = 100
"""Online runs have no limit on epochs, because a repeated prompt gets new rollouts."""
_SETTINGS = ("global_batch_size", "num_epochs", "micro_batch_tokens")
_FEW_STEPS_PER_EPOCH = 10
_FEW_STEPS = 50
"""A run gets a warning if it's below both limits."""
_FEW_TOKENS = 32
_FEW_EXAMPLES = 100
_SAFETY_FACTOR = 2
"""If a run's epochs are estimated at this many times `max_steps`, it's safe to assume that `max_steps` ends the run."""


@dataclass(frozen=True, slots=True)
class Steps:
    """How a run divides its data into steps.

    Attributes:
        num_epochs: None if only `max_steps` ends the run.
        needs_all_rows: Whether to count all windows instead of estimating from the first. Without shuffling, the
            first isn't a fair sample. With a reference model, all rows are read before the first step anyway.
    """

    batch_size: int
    num_epochs: float | None
    max_steps: int | None
    shuffle: bool
    seed: int
    needs_all_rows: bool

    def apply(self, config: TrainConfig) -> TrainConfig:
        """Returns the configuration with this batch size and number of epochs in place of `auto`."""
        return config.replace_auto(global_batch_size=self.batch_size, num_epochs=self.num_epochs)


def choose_steps(config: TrainConfig, table: TokenTable, *, scale: float = 1) -> Steps:
    """Returns the steps of a run on `scale` times as much data as `table`, the first window."""
    training = config.training
    num_examples = max(1, scale * table.sum_weighted(table.example_lengths > 0))
    batch_size = training.global_batch_size
    if batch_size == "auto":
        mean_tokens = max(1, scale * table.sum_weighted(table.example_lengths) / num_examples)
        batch_size = _ONLINE_PROMPTS if config.objective.is_online else choose_batch_size(num_examples, mean_tokens)
    num_epochs = training.num_epochs
    if num_epochs == "auto":
        num_epochs = None if training.max_steps else _choose_epochs(config.objective, num_examples, batch_size)
    needs_all_rows = not config.data.shuffle or config.objective.spec.needs_reference
    return Steps(batch_size, num_epochs, training.max_steps, config.data.shuffle, config.run.seed, needs_all_rows)


def choose_batch_size(num_examples: float, mean_tokens: float) -> int:
    """Returns the default batch size for an offline run's examples."""
    batch_size = min(
        num_examples / _MIN_STEPS_PER_EPOCH, _BATCH_PER_ROOT * math.sqrt(num_examples), _MAX_STEP_TOKENS / mean_tokens
    )
    return max(1, round(batch_size))


def build_order(steps: Steps, count_examples: Callable[[int], float]) -> BatchOrder:
    """Returns a run's batch order, given the number of examples in each epoch."""
    max_epochs = steps.num_epochs or steps.max_steps or 1  # each epoch has at least one step
    steps_per_epoch = []
    num_steps = 0
    for epoch in range(math.ceil(max_epochs)):
        steps_per_epoch.append(math.ceil(round(count_examples(epoch), 3) / steps.batch_size))
        num_steps += math.ceil(round(min(1, max_epochs - epoch) * steps_per_epoch[-1], 6))
        if steps.max_steps and num_steps >= steps.max_steps:
            num_steps = steps.max_steps
            break
    return BatchOrder(
        steps.batch_size,
        num_steps,
        tuple(steps_per_epoch),
        steps.shuffle,
        steps.seed,
        num_epochs=steps.num_epochs,
        max_steps=steps.max_steps,
    )


def plan_order(steps: Steps, table: TokenTable, *, scale: float = 1) -> BatchOrder:
    """Returns the batch order for a run on `scale` times as much data as `table`."""
    count_examples = partial(count_epoch_examples, table.count_examples(), table.weights)
    return build_order(steps, lambda epoch: scale * count_examples(epoch))


def estimate_order(steps: Steps, table: TokenTable, *, scale: float, num_windows: int) -> BatchOrder | None:
    """Estimates a run's batch order from its first window, or returns None if all windows must be counted.

    Even with `needs_all_rows`, an estimate is enough if `max_steps` ends the run long before its epochs do.

    Args:
        scale: How many times more examples an epoch has than `table`.
    """
    num_examples = scale * table.sum_weighted(table.example_lengths > 0)
    if not num_examples:
        return None
    order = build_order(steps, lambda epoch: num_examples)
    available_steps = order.steps_per_epoch[0] * (steps.num_epochs or math.inf)
    ends_early = order.num_steps == steps.max_steps and available_steps >= _SAFETY_FACTOR * order.num_steps
    if steps.needs_all_rows and not ends_early:
        return None
    return replace(order, num_windows=num_windows, is_estimated=True)


def describe_choice(requested: TrainConfig, chosen: TrainConfig, *, on_gpu: bool) -> str:
    """Returns the values that `auto` filled in, as command-line overrides. Empty if it had no choice."""
    values = {name: getattr(chosen.training, name) for name in _SETTINGS if getattr(requested.training, name) == "auto"}
    overrides = [f"{name}={value:.10g}" for name, value in values.items() if value is not None]
    if on_gpu and chosen.cluster.num_workers != requested.cluster.num_workers:
        overrides.append(f"num_workers={chosen.cluster.num_workers}")
    if chosen.strategy != requested.strategy:
        overrides.append(f"strategy={chosen.strategy}")
    if on_gpu and chosen.training.gradient_checkpointing != requested.training.gradient_checkpointing:
        overrides.append(f"gradient_checkpointing={str(chosen.training.gradient_checkpointing).lower()}")
    if requested.training.compile == "auto" and chosen.training.compile is True:
        overrides.append("compile=true")
    if chosen.rollout and requested.rollout and requested.rollout.max_tokens == "auto":
        overrides.append(f"max_tokens={chosen.rollout.max_tokens}")
    if chosen.optimizer.learning_rate != requested.optimizer.learning_rate:
        overrides.append(f"learning_rate={chosen.optimizer.peak_rate:g}")
    return " ".join(overrides)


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
    """Warns if the run is very short or shorter than its warmup, or if its micro-batch size looks like a batch size."""
    training = config.training
    num_epochs = training.epoch_limit or 1
    warmup = config.schedule.warmup_steps or 0
    steps = format_count(num_steps, "step")
    if num_steps < (training.max_steps or 0):
        logger.warning(
            "The run has only %s, not max_steps=%d, because of num_epochs=%g. Remove num_epochs to train longer.",
            steps,
            training.max_steps,
            num_epochs,
        )
    elif num_steps < min(_FEW_STEPS, _FEW_STEPS_PER_EPOCH * num_epochs) and training.max_steps is None:
        logger.warning("The run has only %s, so the model won't learn much. %s", steps, _suggest_more_steps(config))
    if 1 < training.micro_batch_limit <= _FEW_TOKENS:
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


def _choose_epochs(objective: ObjectiveConfig, num_examples: float, batch_size: int) -> float:
    if objective.is_online:
        steps_per_epoch = math.ceil(num_examples / batch_size)
        return max(1.0, math.floor(100 * _MIN_ONLINE_STEPS / steps_per_epoch) / 100)  # the last step is rounded up
    step_examples: float = batch_size
    if batch_size <= _MAX_COARSE_BATCH and batch_size == round(num_examples / _MIN_STEPS_PER_EPOCH):
        step_examples = max(batch_size, num_examples / _MIN_STEPS_PER_EPOCH)
    needed_epochs = math.ceil(10 * MIN_STEPS * step_examples / num_examples) / 10
    max_epochs = _MAX_EPOCHS if objective.spec.row_kind == SUPERVISED else _MAX_PREFERENCE_EPOCHS
    return float(min(max(1, needed_epochs), max_epochs))


def _suggest_more_steps(config: TrainConfig) -> str:
    batch_size = config.training.batch_size
    epochs = f"num_epochs ({config.training.epoch_limit or 1:g})"
    if batch_size > 1:
        return f"Lower global_batch_size ({batch_size}), or raise {epochs}."
    return f"Raise {epochs}."

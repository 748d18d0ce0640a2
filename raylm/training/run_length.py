"""Works out a run's data order and step count, by planning from the first window, counting, or estimating."""

import logging
import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import numpy as np

from raylm.config.train import TrainConfig
from raylm.data.batching.packing import EpochPlan
from raylm.data.batching.passes import PassOptions
from raylm.data.batching.sampler import BatchOrder, PackingOptions, plan_run
from raylm.data.tokenization.table import SourceWeights, TokenTable
from raylm.errors import DataError
from raylm.optim.schedules import compute_learning_rate_factor
from raylm.utils.filesystem import format_path
from raylm.utils.formatting import format_count

if TYPE_CHECKING:
    from raylm.data.estimate import DatasetEstimate

logger = logging.getLogger(__name__)

_FEW_STEPS_PER_EPOCH = 10
_FEW_STEPS = 50
"""A run gets a warning if it's below both limits."""
SAMPLE_SEQUENCES = 65_536
"""Maximum number of sequences that are packed for an estimate. Packing a million takes seconds per epoch."""
_EVALUATION_MICRO_BATCHES = 8
"""Micro-batches per rank that an evaluation reads at once. More would share a few more prefixes."""
_SAFETY_FACTOR = 2
"""With `max_steps` and `num_epochs`, the steps are not counted if the epochs seem to have this many times more."""


@dataclass(frozen=True, slots=True)
class StepEstimate:
    """The length of a run, estimated from a sample of its data."""

    steps_per_epoch: tuple[int, ...]
    num_steps: int
    tokens_per_step: float


def get_packing_options(config: TrainConfig) -> PackingOptions:
    """Returns the settings that shuffle and pack the training rows."""
    packing = bool(config.data.packing) and not config.objective.is_online  # a row is a prompt
    return PackingOptions(config.packed_length, packing, config.data.shuffle, config.run.seed)


def get_pass_options(config: TrainConfig, *, shares_prefixes: bool, world_size: int) -> PassOptions:
    """Returns the limits on a run's forward passes."""
    micro_batch_size = config.training.micro_batch_size
    is_packed = config.data.packing or config.objective.is_online
    return PassOptions(
        max_tokens=micro_batch_size * config.packed_length,
        shares_prefixes=shares_prefixes,
        max_examples=None if is_packed else micro_batch_size,
        world_size=world_size,
    )


def plan_order(config: TrainConfig, lengths: np.ndarray, weights: SourceWeights | None) -> BatchOrder:
    """Plans the order of training data that fits in one window.

    lengths: see `TokenTable.unit_lengths`.
    weights: how often an epoch uses each sequence.
    """
    return plan_run(
        lengths,
        get_packing_options(config),
        num_epochs=config.training.max_epochs,
        global_batch_size=config.training.sequences_per_step,
        max_steps=config.training.max_steps,
        weights=weights,
    )


def estimate_order(config: TrainConfig, table: TokenTable, *, num_windows: int) -> BatchOrder | None:
    """Plans a run of `training.max_steps` over several windows from the first one. Returns None if its epochs may end
    earlier, so that their steps must be counted."""
    training = config.training
    if not training.max_steps:
        return None
    plan = get_packing_options(config).plan_window(table.unit_lengths, table.weights, epoch=0)
    epoch_steps = math.ceil(plan.num_packed_sequences * num_windows / training.sequences_per_step)
    if not epoch_steps or epoch_steps * (training.epoch_limit or math.inf) < _SAFETY_FACTOR * training.max_steps:
        return None
    return BatchOrder(
        epochs=(plan,),
        global_batch_size=training.sequences_per_step,
        num_steps=training.max_steps,
        steps_per_epoch=(epoch_steps,) * math.ceil(training.max_steps / epoch_steps),
        num_windows=num_windows,
        is_estimated=True,
        num_epochs=training.epoch_limit,
    )


class StepCounter:
    """Counts a multi-window run's steps, one window at a time."""

    def __init__(self, config: TrainConfig, table: TokenTable) -> None:
        """table: the first window."""
        self._training = config.training
        self._options = get_packing_options(config)
        self._first_plan = self._options.plan_window(table.unit_lengths, table.weights, epoch=0)
        self._num_packed = np.zeros(config.training.epoch_limit or 1, np.int64)
        self._num_windows = 0
        self.add(table)

    def add(self, table: TokenTable) -> None:
        """Counts the packed sequences of the next window in each epoch."""
        for epoch in range(len(self._num_packed)):
            plan = self._options.plan_window(table.unit_lengths, table.weights, epoch=epoch, window=self._num_windows)
            self._num_packed[epoch] += plan.num_packed_sequences
        self._num_windows += 1

    def build_order(self) -> BatchOrder:
        """Returns the order of the run, after its last window."""
        training = self._training
        steps_per_epoch: Sequence[int] = [math.ceil(count / training.sequences_per_step) for count in self._num_packed]
        num_steps = min(sum(steps_per_epoch), training.max_steps or sum(steps_per_epoch))
        is_open_ended = bool(training.max_steps and num_steps and not training.epoch_limit)
        if is_open_ended:  # the first window was empty, so the steps could not be estimated from it
            num_steps = training.max_steps or 0
            steps_per_epoch = [steps_per_epoch[0]] * math.ceil(num_steps / steps_per_epoch[0])
        return BatchOrder(
            epochs=(self._first_plan,),
            global_batch_size=training.sequences_per_step,
            num_steps=num_steps,
            steps_per_epoch=tuple(steps_per_epoch),
            num_windows=self._num_windows,
            num_epochs=training.epoch_limit,
        )


def plan_evaluation(config: TrainConfig, lengths: np.ndarray, sets: np.ndarray) -> BatchOrder:
    """Plans one pass over each evaluation set: epoch k of the plan is set k.

    lengths, sets: (n,) each sequence's unit length and set. Raises DataError if a set has no usable rows.
    """
    data_config = config.data
    batch_size = get_evaluation_batch_size(config)
    options = PackingOptions(config.packed_length, bool(data_config.packing), shuffle=False, seed=0)
    epochs = []
    for set_index in range(len(data_config.eval) or 1):
        sequences = np.flatnonzero(sets == set_index)
        if not len(sequences):
            where = f"data.eval: {format_path(data_config.eval[set_index].path)}"
            raise DataError(where, "has no usable rows.", "Remove it, or check data.max_rows.")
        epoch = options.plan_window(lengths[sequences], None, epoch=0)
        epochs.append(EpochPlan(sequences[epoch.sequences], epoch.offsets))
    num_batches = tuple(math.ceil(epoch.num_packed_sequences / batch_size) for epoch in epochs)
    return BatchOrder(tuple(epochs), batch_size, sum(num_batches), num_batches)


def get_evaluation_batch_size(config: TrainConfig) -> int:
    """Returns the number of packed sequences whose passes are planned together outside of training steps."""
    return _EVALUATION_MICRO_BATCHES * config.training.micro_batch_size * config.cluster.max_workers


def count_examples_per_step(order: BatchOrder, table: TokenTable) -> int:
    """Returns the average number of examples (texts, conversations or pairs) in a step. table: the first window."""
    return round(order.compute_mean_per_step(table.unit_lengths > 0))


def describe_steps(order: BatchOrder, table: TokenTable) -> str:
    """Describes the steps per epoch, examples per step and total steps. table: the first window."""
    examples = format_count(count_examples_per_step(order, table), "example")
    epoch_length = format_count(order.steps_per_epoch[0], "step")
    if order.is_estimated:
        epoch_length = f"about {epoch_length}"
    return f"{epoch_length} per epoch, about {examples} per step, {format_count(order.num_steps, 'step')} in total"


def warn_about_run_length(config: TrainConfig, num_steps: int) -> None:
    """Warns if the run is very short, or shorter than its warmup."""
    training = config.training
    warmup = config.schedule.warmup_steps
    steps = format_count(num_steps, "step")
    if num_steps < (training.max_steps or 0):
        logger.warning(
            "The run has only %s, not training.max_steps=%d, because of training.num_epochs=%d. Remove num_epochs to "
            "train longer.",
            steps,
            training.max_steps,
            training.max_epochs,
        )
    elif num_steps < min(_FEW_STEPS, _FEW_STEPS_PER_EPOCH * training.max_epochs) and training.max_steps is None:
        logger.warning("The run has only %s, so the model won't learn much. %s", steps, _suggest_more_steps(config))
    if warmup > num_steps:
        logger.warning(
            "schedule.warmup_steps=%d is longer than the run (%s), so the learning rate reaches only %.0f%% of its "
            "peak. Set schedule.warmup_steps=0 and schedule.warmup_ratio=0.1.",
            warmup,
            steps,
            100 * compute_learning_rate_factor(config.schedule, num_steps - 1, num_steps),
        )


def warn_about_idle_workers(config: TrainConfig) -> None:
    """Warns if a step has too few micro-batches to give every worker one."""
    training = config.training
    num_workers = config.cluster.max_workers
    num_busy = config.micro_batches_per_step * training.sequence_parallel_size
    if config.objective.is_online or num_busy >= num_workers:
        return
    logger.warning(
        "A step has work for only %d of %d workers. This doesn't affect the results. Use fewer workers if the model "
        "fits, or set training.global_batch_size=%d%s if you have enough data for larger steps.",
        num_busy,
        num_workers,
        num_workers * training.micro_batch_size,
        "" if config.data.packing else " data.packing=false",
    )


def estimate_steps(config: TrainConfig, sample: "DatasetEstimate") -> StepEstimate:
    """Estimates the length of a run by packing a sample of its sequences."""
    lengths = sample.table.lengths
    unit_lengths = sample.table.unit_lengths
    weights = sample.table.weights
    training = config.training
    if sample.exact or (sample.scale == 1 and len(lengths) <= SAMPLE_SEQUENCES):
        order = plan_order(config, unit_lengths, weights)
        return StepEstimate(order.steps_per_epoch, order.num_steps, order.compute_mean_per_step(lengths))
    starts = np.flatnonzero(unit_lengths)
    chosen = np.linspace(0, len(starts) - 1, min(len(starts), SAMPLE_SEQUENCES)).astype(np.int64)
    scale = sample.num_examples / len(chosen)
    lengths = np.add.reduceat(lengths, starts)[chosen]
    weights = replace(weights, sources=weights.sources[starts[chosen]])
    epoch = get_packing_options(config).plan_window(unit_lengths[starts[chosen]], weights, epoch=0)
    epoch_steps = math.ceil(round(epoch.num_packed_sequences * scale) / training.sequences_per_step)
    num_steps = epoch_steps * training.max_epochs
    if training.max_steps:
        num_steps = min(num_steps, training.max_steps)
    num_epochs = math.ceil(num_steps / epoch_steps)
    tokens_per_step = float(lengths[epoch.sequences].sum()) * scale / epoch_steps
    return StepEstimate((epoch_steps,) * num_epochs, num_steps, tokens_per_step)


def _suggest_more_steps(config: TrainConfig) -> str:
    batch_size = config.training.sequences_per_step
    epochs = f"training.num_epochs ({config.training.max_epochs})"
    if config.data.packing and not config.objective.is_online:
        return (
            f"Set data.packing=false, so that training.global_batch_size ({batch_size}) counts rows, or raise {epochs}."
        )
    if batch_size > 1:
        return f"Lower training.global_batch_size ({batch_size}), or raise {epochs}."
    return f"Raise {epochs}."

"""Warns if a run's steps are too small for its workers, and finds a batch size that would keep them busy."""

import logging
import math
from dataclasses import replace

from raylm.config.train import TrainConfig
from raylm.data.batching.micro_batches import PackingOptions
from raylm.data.batching.sampler import BatchOrder
from raylm.data.tokenization.table import TokenTable
from raylm.models.load import load_model_config
from raylm.objectives.roles import find_setting_obstacle
from raylm.trainer.micro_batches import estimate_packing, make_packing_options
from raylm.training.data.steps import MIN_STEPS

logger = logging.getLogger(__name__)

MAX_QUIET_IDLING = 0.25
_ADVISED_IDLING = 0.08


def warn_about_idle_workers(config: TrainConfig, table: TokenTable, order: BatchOrder) -> None:
    """Warns if the steps are too small to keep the workers busy, judging by the first window or a sample of rows."""
    group_size = config.training.sequence_parallel_size
    if config.objective.is_online or config.cluster.max_workers == group_size:
        return
    hf_config = load_model_config(config.model)
    options = make_packing_options(config, hf_config, shares_prefixes=not find_setting_obstacle(config))
    idle_ratio = estimate_packing(table, order, options).idle_ratio
    if idle_ratio <= MAX_QUIET_IDLING:
        return
    if batch_size := advise_batch_size(table, order, options):
        remedy = f"To keep them busy, set global_batch_size={batch_size} in a new run."
    else:
        while estimate_packing(table, order, options).idle_ratio > MAX_QUIET_IDLING:
            options = replace(options, world_size=options.world_size // 2)
        num_workers = options.world_size * group_size
        remedy = f"Larger batches would leave too few steps, so set num_workers={num_workers} if the model fits."
    message = "With a batch size of %d, the %d workers will be idle %.0f%% of the time. %s"
    logger.warning(message, order.global_batch_size, config.cluster.max_workers, 100 * idle_ratio, remedy)


def advise_batch_size(table: TokenTable, order: BatchOrder, options: PackingOptions) -> int | None:
    """Returns a batch size that keeps the workers busy, or None if the run's epochs would have too few steps."""
    num_epochs = order.num_epochs or len(order.steps_per_epoch)
    largest = order.global_batch_size * order.steps_per_epoch[0] * num_epochs / MIN_STEPS
    per_rank = order.global_batch_size // options.world_size + 1
    acceptable = None
    while (batch_size := per_rank * options.world_size) <= largest:
        idle_ratio = estimate_packing(table, replace(order, global_batch_size=batch_size), options).idle_ratio
        if idle_ratio <= _ADVISED_IDLING:
            return batch_size
        if idle_ratio <= MAX_QUIET_IDLING:
            acceptable = batch_size
        per_rank = math.ceil(1.2 * per_rank)
    return acceptable

"""A run's micro-batches: their limits, what prefix sharing saves, and how long workers wait for each other."""

import logging
import math
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import numpy as np

from raylm.config.train import TrainConfig
from raylm.data.batching.micro_batches import (
    MIN_SAVING,
    PackingOptions,
    count_computed_tokens,
    estimate_time,
    plan_micro_batches,
)
from raylm.data.batching.sampler import BatchOrder
from raylm.data.tokenization.table import TokenTable, gather_examples
from raylm.models.attention.support import has_plain_attention
from raylm.models.rope import depends_on_batch
from raylm.objectives.probe import find_model_obstacle
from raylm.objectives.roles import find_setting_obstacle

if TYPE_CHECKING:
    from transformers import PreTrainedConfig, PreTrainedModel

    from raylm.trainer.strategies.base import Strategy

logger = logging.getLogger(__name__)

MAX_QUIET_COST = 1.5
"""If unshared prefixes multiply a run's tokens by more than this, it gets a warning."""
_SAMPLE_STEPS = 32
_SAMPLE_EXAMPLES = 16_384
"""An estimate plans steps until it reaches one of these two limits."""
_ATTENTION_WIDTHS = 14
"""The sequence length, in multiples of the hidden size, at which attention costs as much as the matrices. Per token and
layer, the matrices take about 28 x width² operations, and causal attention takes 2 x width x length."""
_MIN_SAVING_WITH_SPANS = 0.02
_MIN_SAVING_WITHOUT_SPANS = 0.2
"""On CPUs, a tree costs about as much as packed sequences if its attention is plain (models/attention/spans.py).
Otherwise, it runs the attention twice, which can be a quarter of a step there."""


@dataclass(frozen=True, slots=True)
class PackingEstimate:
    """How efficiently a sample of steps packs into micro-batches."""

    computed_ratio: float
    """The share of the tokens that's computed. 1 without sharing."""
    idle_ratio: float
    """The share of their time that workers spend waiting for each other."""


def make_packing_options(
    config: TrainConfig, hf_config: "PreTrainedConfig", *, shares_prefixes: bool, on_gpu: bool = True
) -> PackingOptions:
    """Returns the packing options that a run is expected to use. A sequence-parallel group counts as one rank."""
    packs = not depends_on_batch(hf_config, config.max_seq_len)
    has_spans = has_plain_attention(hf_config, config.max_seq_len)
    cpu_saving = _MIN_SAVING_WITH_SPANS if has_spans else _MIN_SAVING_WITHOUT_SPANS
    return PackingOptions(
        max_tokens=config.training.micro_batch_limit if packs else 1,
        shares_prefixes=shares_prefixes,
        world_size=config.cluster.max_workers // config.training.sequence_parallel_size,
        attention_tokens=_ATTENTION_WIDTHS * getattr(hf_config.get_text_config(), "hidden_size", math.inf),
        min_saving=MIN_SAVING if on_gpu else cpu_saving,
    )


def get_packing_options(config: TrainConfig, strategy: "Strategy") -> PackingOptions:
    """Returns a running worker's packing options, based on what its model turned out to support."""
    module = strategy.module
    on_gpu = strategy.device.type == "cuda"
    options = make_packing_options(config, module.model.config, shares_prefixes=module.shares_prefixes, on_gpu=on_gpu)
    num_groups = strategy.world_size // config.training.sequence_parallel_size
    return replace(options, max_tokens=options.max_tokens if module.packs_sequences else 1, world_size=num_groups)


def find_obstacle(config: TrainConfig, model: "PreTrainedModel") -> str:
    """Returns what keeps a run from sharing prefixes, or an empty string. The model needs no weights."""
    return find_setting_obstacle(config) or find_model_obstacle(model, config.max_seq_len)


def estimate_packing(table: TokenTable, order: BatchOrder, options: PackingOptions) -> PackingEstimate:
    """Plans a few steps, spread over an epoch of `table`, just as the workers would."""
    examples = order.list_examples(table, epoch=0)
    batch_size = order.global_batch_size
    if len(examples) < batch_size and max(order.steps_per_epoch, default=0) > 1:
        # The table is only a sample, so repeat its rows. Sharing is off, because the repeats would share every token.
        examples = examples.repeat(math.ceil(batch_size / max(1, len(examples))))[:batch_size]
        options = replace(options, shares_prefixes=False)
    num_steps = min(math.ceil(len(examples) / batch_size), order.num_steps)
    if num_steps < max(order.steps_per_epoch, default=0):  # the table's end isn't the end of an epoch
        num_steps = min(num_steps, len(examples) // batch_size)
    num_samples = min(num_steps, _SAMPLE_STEPS, math.ceil(_SAMPLE_EXAMPLES / batch_size))
    num_tokens = 0
    num_computed = 0
    busy = 0.0
    elapsed = 0.0
    for first in np.linspace(0, num_steps, num_samples, endpoint=False, dtype=int) * batch_size:
        rows = table.list_sequences(examples[first : first + batch_size])
        step = gather_examples(table, rows)
        micro_batches = plan_micro_batches(step, options)
        num_tokens += int(table.lengths[rows].sum())
        num_computed += sum(count_computed_tokens(step, planned) for planned in micro_batches)
        costs = [planned.cost for planned in micro_batches]
        busy += sum(costs) / options.world_size
        elapsed += estimate_time(costs, options.world_size)
    if not num_tokens:
        return PackingEstimate(1.0, 0.0)
    return PackingEstimate(num_computed / num_tokens, max(0.0, 1 - busy / elapsed))


def warn_about_small_micro_batches(table: TokenTable, order: BatchOrder, options: PackingOptions) -> None:
    """Warns if shared prefixes are so long that few examples fit into a micro-batch with them."""
    if not options.shares_prefixes or table.lengths.max(initial=0) <= options.max_tokens / 2:
        return
    larger = replace(options, max_tokens=2 * max(options.max_tokens, int(table.lengths.max())))
    cost = (
        estimate_packing(table, order, options).computed_ratio / estimate_packing(table, order, larger).computed_ratio
    )
    if cost > MAX_QUIET_COST:
        logger.warning(
            "Long shared prefixes fill the micro-batches, so training computes %.1f times as many tokens as it would "
            "with micro_batch_tokens=%d. Set that if you have the memory.",
            cost,
            larger.max_tokens,
        )


def warn_about_split_turns(config: TrainConfig, table: TokenTable, obstacle: str) -> None:
    """Warns if conversations are split into many sequences whose common history can't be shared.

    Args:
        obstacle: Why the run can't share, or an empty string if it can.
    """
    if not obstacle and table.views.has_images.any():
        obstacle = "images in a step"
    cost = table.sum_weighted(table.lengths) / max(1, table.sum_weighted(table.example_lengths))
    if not obstacle or cost <= MAX_QUIET_COST:
        return
    remedy = (
        "Use a template that keeps earlier turns, such as template=qwen2_5 for Qwen models, or train only the "
        "last turn with loss_on=last_assistant."
    )
    if obstacle == find_setting_obstacle(config):
        remedy = "Remove that setting to compute each history once."
    logger.warning(
        "Training computes up to %.1f times the conversations' tokens. The chat template rewrites earlier turns, so "
        "each turn repeats its history, and prefixes can't be shared with %s. %s",
        cost,
        obstacle,
        remedy,
    )

"""Whether a run can share prefixes, what that saves, and what it costs if it can't."""

import logging
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

from raylm.config.train import TrainConfig
from raylm.data.batching.passes import count_computed_tokens
from raylm.data.batching.reader import StepReader
from raylm.data.batching.sampler import plan_run
from raylm.data.tokenization.table import TokenTable
from raylm.objectives.module import find_model_obstacle
from raylm.objectives.roles import find_setting_obstacle
from raylm.training.run_length import get_packing_options, get_pass_options

if TYPE_CHECKING:
    from transformers import PreTrainedModel

logger = logging.getLogger(__name__)

MAX_QUIET_COST = 1.5
"""If unshared turns multiply a run's tokens by more than this, it gets a warning."""
SAMPLE_STEPS = 32
"""The number of steps whose passes an estimate plans."""


@dataclass(frozen=True, slots=True)
class SharingEstimate:
    """What the passes of some steps look like.

    computed_ratio: the share of the tokens that's computed. 1 without sharing.
    max_tree_labels: the most labels in a pass with a tree. 0 without sharing.
    """

    computed_ratio: float
    max_tree_labels: int


def find_obstacle(config: TrainConfig, model: "PreTrainedModel") -> str:
    """Returns what keeps a run from sharing prefixes, or an empty string. The model needs no weights."""
    return find_setting_obstacle(config) or find_model_obstacle(model, config.data.max_seq_len)


def estimate_sharing(config: TrainConfig, table: TokenTable, *, shares_prefixes: bool) -> SharingEstimate:
    """Plans the passes of up to SAMPLE_STEPS steps, spread over an epoch of `table`, just as the workers would."""
    order = plan_run(
        table.unit_lengths,
        get_packing_options(config),
        num_epochs=1,
        global_batch_size=config.training.sequences_per_step,
        max_steps=config.training.max_steps,
        weights=table.weights,
    )
    reader = StepReader(table, order)
    options = get_pass_options(config, shares_prefixes=shares_prefixes, world_size=config.cluster.max_workers)
    num_labels = table.views.num_labels
    num_tokens = 0
    num_computed = 0
    tree_labels = [0]
    for number in np.linspace(0, order.num_steps - 1, min(order.num_steps, SAMPLE_STEPS)):
        step = reader.get_step(round(number))
        passes = step.plan_passes(config.training.micro_batch_size, options)
        num_tokens += int(table.lengths[step.rows].sum())
        num_computed += count_computed_tokens(passes)
        tree_labels += [int(num_labels[step.rows[planned.members]].sum()) for planned in passes if planned.is_tree]
    return SharingEstimate(num_computed / num_tokens if num_tokens else 1.0, max(tree_labels))


def warn_about_split_turns(config: TrainConfig, table: TokenTable, obstacle: str) -> None:
    """Warns if conversations are split into many sequences whose common history can't be shared.

    obstacle: why the run can't share, or an empty string if it can.
    """
    if not obstacle and table.views.has_images.any():
        obstacle = "images in a step"
    repeats = table.weights.by_source[table.weights.sources]
    cost = (repeats @ table.lengths) / max(1, repeats @ table.unit_lengths)
    if not obstacle or cost <= MAX_QUIET_COST:
        return
    remedy = (
        "Use a template that keeps earlier turns, such as data.template=qwen2_5 for Qwen models, or train only the "
        "last turn with data.loss_on=last_assistant."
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

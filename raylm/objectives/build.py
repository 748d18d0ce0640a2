"""Builds the configured objective and the module that computes it."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import torch

from raylm.config.objective import (
    DistillationSettings,
    DpoSettings,
    IpoSettings,
    KtoSettings,
    ObjectiveSettings,
    OrpoSettings,
    PolicyGradientSettings,
    RewardModelSettings,
    SftSettings,
    SimpoSettings,
)
from raylm.config.train import TrainConfig
from raylm.models.experts.quantized import replace_with_nf4_experts
from raylm.models.nf4 import quantize_weights, replace_with_nf4_linears
from raylm.models.precision import convert_weights
from raylm.models.prepare import prepare_model
from raylm.models.structure import get_decoder_blocks
from raylm.objectives.base import Objective
from raylm.objectives.distillation import DistillObjective
from raylm.objectives.dpo import DpoObjective, IpoObjective, OrpoObjective, SimpoObjective
from raylm.objectives.kto import KtoObjective
from raylm.objectives.module import LossModule
from raylm.objectives.policy_gradient import PolicyGradientObjective
from raylm.objectives.reward_model import RewardModelObjective
from raylm.objectives.roles import make_policy_use
from raylm.objectives.sft import CustomLoss, SftObjective
from raylm.utils.activity import track
from raylm.utils.dtypes import DTYPES

if TYPE_CHECKING:
    from transformers import PreTrainedModel

LOSSES: dict[type[ObjectiveSettings], Callable[[Any, TrainConfig], Objective]] = {
    SftSettings: lambda settings, run: CustomLoss(settings.function) if settings.function else SftObjective(run.loss),
    DpoSettings: lambda settings, _: DpoObjective(settings),
    IpoSettings: lambda settings, _: IpoObjective(settings),
    SimpoSettings: lambda settings, _: SimpoObjective(settings),
    OrpoSettings: lambda settings, _: OrpoObjective(settings),
    KtoSettings: lambda settings, _: KtoObjective(settings),
    RewardModelSettings: lambda settings, _: RewardModelObjective(settings),
    PolicyGradientSettings: lambda settings, run: PolicyGradientObjective(settings, _get_temperature(run)),
    DistillationSettings: lambda settings, run: DistillObjective(settings, _get_temperature(run)),
}
"""How to build each loss from its settings and the run's config. Variants, such as GRPO's, share a loss."""


def make_objective(config: TrainConfig) -> Objective:
    """Returns the configured objective."""
    settings = config.objective.settings
    return LOSSES[type(settings)](settings, config)


def make_module(model: "PreTrainedModel", config: TrainConfig, device: torch.device, precision: str) -> LossModule:
    """Adds a run's LoRA adapters and objective to the result of `load_weights`.

    With sharding or offloaded master weights, the model stays on the CPU, and most weights are memory-mapped
    files. `build_strategy` then moves one part at a time to the device, and quantizes, shards or rounds it.

    Args:
        precision: The compute precision.

    Raises:
        ModelError: The model doesn't fit the settings.
    """
    model = prepare_model(model, config)
    if config.method.quantized:
        is_new_adapter = config.lora.adapter is None
        replace_with_nf4_linears(model, device, compute_dtype=DTYPES[precision], new_norms=is_new_adapter)
        replace_with_nf4_experts(get_decoder_blocks(model), make_policy_use(config).kept_rows)
    module = LossModule(
        model,
        make_objective(config),
        neftune_alpha=config.loss.neftune_alpha,
        router_aux_loss_coef=config.loss.router_aux_loss_coef,
    )
    if not (config.shards_weights or config.offloads_master_weights(precision)):
        if config.method.quantized:
            for block in track(get_decoder_blocks(model), "quantizing"):
                quantize_weights(block, device)
        convert_weights(model.to(device), precision)
    return module


def _get_temperature(config: TrainConfig) -> float:
    return config.rollout.temperature if config.objective.is_online and config.rollout else 1.0

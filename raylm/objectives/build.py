"""Creates the objective that a configuration selects.

A separate module, because policy_gradient.py imports base.py, and this one imports both.
"""

from typing import Any

import torch

from raylm.config.train import TrainConfig
from raylm.models.nf4 import quantize_weights, replace_with_nf4_linears
from raylm.models.precision import convert_weights
from raylm.models.prepare import prepare_model
from raylm.objectives.base import Objective
from raylm.objectives.distillation import DistillObjective
from raylm.objectives.module import LossModule
from raylm.objectives.policy_gradient import PolicyGradientObjective
from raylm.objectives.preference import KtoObjective, PairObjective
from raylm.objectives.sft import CustomLoss, SftObjective
from raylm.utils.dtypes import DTYPES


def make_objective(config: TrainConfig) -> Objective:
    """Returns the objective of a configuration."""
    section = config.objective
    rollout = config.rollout if section.is_online else None
    if section.function:
        return CustomLoss(section.function)
    if section.name == "sft":
        return SftObjective(config.loss)
    if section.distills:
        return DistillObjective(section, rollout.temperature if rollout else 1.0)
    if rollout and section.name != "online_dpo":
        return PolicyGradientObjective(section, rollout.temperature)
    if section.name == "kto":
        return KtoObjective(section)
    return PairObjective(section)


def make_module(model: Any, config: TrainConfig, device: torch.device, precision: str) -> LossModule:
    """Adds the adapters and the objective of a run to the result of `load_weights`. precision: precision of a step.

    If the strategy shards weights, the model stays on the CPU, and most weights are memory-mapped files. The strategy
    then moves one part after the other to the device, quantizes it for QLoRA, and shards it. Raises ModelError.
    """
    model = prepare_model(model, config)
    if config.method.quantized:
        is_new = config.lora_or_default.adapter is None
        replace_with_nf4_linears(model, device, compute_dtype=DTYPES[precision], new_norms=is_new)
    module = LossModule(model, make_objective(config), neftune_alpha=config.loss.neftune_alpha)
    if not config.shards_weights:
        quantize_weights(model, device)
        convert_weights(model.to(device), precision)
    return module

"""Decides whether `training.compile=auto` compiles a run.

Compiling takes a minute or two, and then speeds up a dense model's steps by 11% to 18%. That's counted from the memory
traffic of Inductor's fused kernels, not measured on a GPU, so a run that fails restarts uncompiled
(training/restarts.py). Like the layout, the choice changes results only by rounding.
"""

import math

import torch

from raylm.config.conflicts import COMPILE, find_conflict
from raylm.config.train import TrainConfig
from raylm.models.attention.packed import MASKED
from raylm.models.experts.routers import find_routers
from raylm.models.gradient_checkpointing import resolve_checkpointing
from raylm.models.prepare import find_dropout_rates
from raylm.models.structure import get_decoder_blocks
from raylm.objectives.module import LossModule
from raylm.training.data.workload import Workload
from raylm.training.planning.search import LayoutEstimate, predict_attention
from raylm.training.planning.step_time import estimate_computed_ratio, estimate_step_time

MIN_DURATION_S = 600
"""The least training time in which the faster steps make up for compiling."""


def should_compile(requested: TrainConfig, estimate: LayoutEstimate, workload: Workload) -> bool:
    """Returns whether `requested` leaves `compile` to raylm, and compiling is expected to shorten the planned run."""
    if requested.training.compile != "auto" or not estimate.machines.use_gpu:
        return False
    config = estimate.config
    estimator = estimate.estimator
    # fp32 spends its time in matmuls, and fp16 usually means a GPU too old for Triton.
    if estimator.precision != "bf16":
        return False
    if not (_suits_settings(config) and _suits_model(estimator.module) and _suits_attention(config)):
        return False
    step = estimate_step_time(
        resolve_checkpointing(config, torch.device("cuda")),
        estimator.module,
        workload,
        estimate.machines,
        precision=estimator.precision,
        computed_ratio=estimate_computed_ratio(config, estimator.module, workload),
    )
    duration_s = workload.order.num_steps * step.gpu_s  # compiling doesn't shorten the waits for other GPUs
    return min(duration_s, config.training.max_time_s or math.inf) > MIN_DURATION_S


def _suits_settings(config: TrainConfig) -> bool:
    if config.objective.is_online:  # generation takes most of the time
        return False
    if config.training.check_gradients is False:  # nothing would notice a wrong kernel
        return False
    return not find_conflict(config, adding=COMPILE)


def _suits_model(module: LossModule) -> bool:
    """Routers and state-space layers run outside the compiled graphs, which leaves little to fuse. Compiled dropout
    draws other masks, so it would change the results."""
    blocks = get_decoder_blocks(module.model)
    has_dropout = any(getattr(layer, name) for layer, name in find_dropout_rates(blocks))
    return not (find_routers(blocks) or module.has_mixers or has_dropout)


def _suits_attention(config: TrainConfig) -> bool:
    """The count assumes attention without a mask. FlashAttention 4 is a beta version with a compiler of its own."""
    return predict_attention(config) not in (*MASKED, "flash_attention_4")

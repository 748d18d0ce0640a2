"""Recommends a value of `training.gradient_checkpointing` in `raylm plan`. Training never depends on it."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Literal

import torch

from raylm.config.train import TrainConfig
from raylm.models.attention.state_space import find_mixers
from raylm.models.load import select_attention
from raylm.training.planning.memory import Memory
from raylm.utils.formatting import format_gib

if TYPE_CHECKING:
    from transformers import PreTrainedModel

Setting = bool | Literal["offload"]

MARGIN = 0.1
"""Fraction of the memory that should stay free for fragmentation and kernel buffers, which the planner can't count."""


def advise_checkpointing(
    config: TrainConfig,
    model: "PreTrainedModel",
    current: Memory,
    estimate: Callable[[Setting], Memory],
    *,
    on_gpu: bool,
    limit_bytes: int,
) -> str:
    """Recommends turning checkpointing off if there's memory to spare, or a leaner value if memory is tight. Returns an
    empty string if no other value would help.

    Args:
        config: With `auto` resolved.
        current: The memory that `config` needs.
        estimate: Returns the memory with another value, which takes seconds for a large model.
    """

    def count_bytes(memory: Memory) -> int:
        return memory.peak if on_gpu else memory.peak + memory.host

    def has_room(memory: Memory) -> bool:
        return count_bytes(memory) <= (1 - MARGIN) * limit_bytes

    if not model.supports_gradient_checkpointing:
        return ""
    if has_room(current):
        if not config.training.checkpointing_interval or _has_uncounted_activations(config, model):
            return ""
        if config.strategy == "deepspeed" and config.shards_weights:  # every rank would hold all the weights
            return ""
        memory = estimate(False)
        return _describe(False, "is faster and also fits", memory) if has_room(memory) else ""
    advice = ""
    for setting in _list_leaner_settings(config, on_gpu=on_gpu):
        memory = estimate(setting)
        if memory.fits and count_bytes(memory) < count_bytes(current):
            advice = _describe(setting, "leaves more room" if current.fits else "would fit", memory)
        if has_room(memory):
            break
    return advice


def _has_uncounted_activations(config: TrainConfig, model: "PreTrainedModel") -> bool:
    """Returns whether a run without checkpointing could need much more memory than planned (docs/memory.md)."""
    attention: str = config.model.attention
    window = getattr(model.config.get_text_config(), "sliding_window", None)
    if attention == "segments" or (window and window < config.max_seq_len):  # these can store attention masks
        return True
    if attention == "auto":  # a model that needs eager attention needs it on every device
        attention = select_attention(config.model, model.config, torch.device("cpu"), precision="fp32")
    return attention in ("eager", "sdpa") or config.training.vision_tower or bool(find_mixers(model.get_decoder()))


def _list_leaner_settings(config: TrainConfig, *, on_gpu: bool) -> list[Setting]:
    """Returns the values that need less device memory than the configured one, the fastest first."""
    settings: list[Setting] = []
    if config.training.checkpointing_interval != 1:
        settings.append(True)
    if on_gpu and config.training.gradient_checkpointing != "offload":
        settings.append("offload")
    return settings


def _describe(setting: Setting, benefit: str, memory: Memory) -> str:
    sizes = f"peak {format_gib(memory.peak)} GiB, host {format_gib(memory.host)} GiB"
    return f"training.gradient_checkpointing={str(setting).lower()} {benefit} ({sizes})"

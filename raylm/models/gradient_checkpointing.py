"""Gradient checkpointing saves memory by keeping only each decoder block's input and recomputing its activations in the
backward pass. Offloading moves these inputs to host memory.

Inputs are offloaded in fixed-size chunks. PyTorch rounds pinned allocations up to a power of two and keeps freed ones,
so whole tensors (`save_on_cpu`, which Transformers uses) can take twice their size, or more if micro-batch lengths
vary. Copies run on the compute stream and don't overlap with computation.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, TypeVar

import torch
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from raylm.config.train import TrainConfig
from raylm.config.trainer import TrainerConfig
from raylm.errors import ModelError
from raylm.models.load import build_meta_model
from raylm.models.versions import checkpoint_blocks
from raylm.utils.device import PINNED_BLOCK_BYTES

if TYPE_CHECKING:
    from transformers import PreTrainedModel

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class _OffloadedTensor:
    """A contiguous tensor of `device`, as flat parts in host memory."""

    parts: list[Tensor]
    shape: torch.Size
    device: torch.device


def resolve_checkpointing(config: TrainConfig, device: torch.device) -> TrainConfig:
    """Replaces `training.gradient_checkpointing=auto` with `true` on a GPU if the model supports it, and with `false`
    otherwise. Reads no weights.

    Raises:
        ModelError: The model can't be built from its configuration.
    """
    if config.training.gradient_checkpointing != "auto":
        return config
    if device.type == "cpu":
        return config.replace({"training.gradient_checkpointing": False})
    model = build_meta_model(config.model, scores=config.objective.spec.scores)
    return config.replace({"training.gradient_checkpointing": model.supports_gradient_checkpointing})


def enable_checkpointing(model: "PreTrainedModel", config: TrainerConfig) -> None:
    """Applies `training.gradient_checkpointing`. `auto` does nothing: call `resolve_checkpointing` first.

    Raises:
        ModelError: The model does not support gradient checkpointing.
    """
    if not config.checkpointing_interval:
        return
    try:
        checkpoint_blocks(model, every_n_layers=config.checkpointing_interval)
    except ValueError as error:
        raise ModelError(model.name_or_path, str(error), "Set gradient_checkpointing=false.") from None
    # Only reentrant checkpointing needs gradients of frozen embeddings. They would keep the embeddings on the device,
    # and send the backward pass through frozen blocks and a frozen vision tower.
    model.disable_input_require_grads()
    if config.gradient_checkpointing == "offload":
        for module in model.modules():
            # Private in Transformers 5.19. Needed until it accepts a custom checkpoint function.
            if hasattr(module, "_gradient_checkpointing_func"):
                module._gradient_checkpointing_func = _checkpoint_with_offloading


def list_storing_blocks(blocks: nn.ModuleList, config: TrainerConfig) -> list[nn.Module]:
    """Returns the decoder blocks that aren't checkpointed, and so store their activations."""
    interval = config.checkpointing_interval
    return [block for index, block in enumerate(blocks) if not interval or index % interval]


def _checkpoint_with_offloading(function: Callable[..., T], hidden: Tensor, *others: object, **options: object) -> T:
    """The hooks get only the arguments, because `checkpoint` has its own hooks for the tensors of the function."""
    with torch.autograd.graph.saved_tensors_hooks(partial(_offload, hidden.shape), _restore):
        output: T = checkpoint(function, hidden, *others, use_reentrant=False, **options)
    return output


def _offload(hidden_shape: torch.Size, tensor: Tensor) -> Tensor | _OffloadedTensor:
    """Offloads only hidden states. All blocks use the same masks and positions, so a copy would not release them."""
    if tensor.shape != hidden_shape or not tensor.is_contiguous():
        return tensor.detach()
    # From a GPU, `non_blocking` copies into pinned memory.
    parts = [part.to("cpu", non_blocking=True, copy=True) for part in _split(tensor.detach())]
    return _OffloadedTensor(parts, tensor.shape, tensor.device)


def _restore(saved: Tensor | _OffloadedTensor) -> Tensor:
    if isinstance(saved, Tensor):
        return saved
    tensor = torch.empty(saved.shape, dtype=saved.parts[0].dtype, device=saved.device)
    for target, part in zip(_split(tensor), saved.parts, strict=True):
        target.copy_(part, non_blocking=True)
    return tensor


def _split(tensor: Tensor) -> tuple[Tensor, ...]:
    return tensor.view(-1).split(PINNED_BLOCK_BYTES // tensor.itemsize)

"""Prepares a loaded model for training, without moving or sharding it.

Applies, in order: LoRA or trainable tokens (lora/apply.py), frozen parameters, dropout, fast layers, gradient
checkpointing and torch.compile.
"""

import logging
from collections.abc import Sequence
from typing import TYPE_CHECKING

import torch

from raylm.config.objective import SUPERVISED
from raylm.config.train import TrainConfig
from raylm.errors import ModelError
from raylm.models.attention.sparse import find_indexers
from raylm.models.fast_layers import use_fast_layers
from raylm.models.fast_lora import use_fast_lora
from raylm.models.gradient_checkpointing import enable_checkpointing
from raylm.models.lora.apply import add_lora, add_trainable_tokens
from raylm.models.nf4 import adopt_published_quantization
from raylm.models.structure import get_decoder_blocks, unwrap_model
from raylm.models.vision import find_audio_modules, find_cross_attention_blocks, get_vision_modules
from raylm.utils.device import raise_recompile_limit
from raylm.utils.patterns import matches_name_parts

if TYPE_CHECKING:
    from peft import PeftModel
    from transformers import PreTrainedModel

logger = logging.getLogger(__name__)


def prepare_model(model: "PreTrainedModel", config: TrainConfig) -> "PreTrainedModel | PeftModel":
    """Returns the model for `training.method`, in which only the trained parameters require gradients.

    Modifies `model`.

    Raises:
        ModelError: The model doesn't fit the settings.
    """
    if config.method.quantized:
        adopt_published_quantization(model, config.model)
    if config.method.adapter:
        lora = config.lora
        if lora.adapter:
            from raylm.models.lora.load import continue_adapter

            model = continue_adapter(model, lora)
        else:
            model = add_lora(model, lora, seed=config.run.seed, vision_tower=config.training.vision_tower)
    elif not config.method.trains_blocks:
        model = add_trainable_tokens(model)
    else:
        for module in find_audio_modules(model).values():
            module.requires_grad_(False)
        vision_modules = get_vision_modules(model)
        if vision_modules and not config.training.vision_tower:
            vision_modules[0].requires_grad_(False)  # the tower; the projector is trained
    find_indexers(model).requires_grad_(False)
    find_cross_attention_blocks(model).requires_grad_(False)
    if config.training.freeze:
        freeze(model, config.training.freeze)
    if config.objective.spec.row_kind != SUPERVISED:
        disable_dropout(model)
    if config.training.fast_layers:
        use_fast_lora(unwrap_model(model))
        use_fast_layers(unwrap_model(model))
    enable_checkpointing(unwrap_model(model), config.training)
    if config.training.compile is True:
        compile_blocks(model)
    return model


def freeze(model: torch.nn.Module, patterns: Sequence[str]) -> None:
    """Freezes the parameters whose names match one of the patterns (`matches_name_parts`). The model needs no weights.

    Raises:
        ModelError: A pattern matches no name, or all parameters are frozen.
    """
    parameters = dict(model.named_parameters())
    frozen: set[str] = set()
    for pattern in patterns:
        matched = {name for name in parameters if matches_name_parts(name, pattern)}
        if not matched:
            raise ModelError(
                "training.freeze",
                f"{pattern!r} matches no parameter.",
                f"Names have the form {next(iter(parameters))}.",
            )
        frozen |= matched
    if len(frozen) == len(parameters):
        raise ModelError("training.freeze", "freezes all parameters.", "Remove a pattern.")
    for name in frozen:
        parameters[name].requires_grad_(False)
    total = sum(parameter.numel() for parameter in parameters.values())
    num_frozen = sum(parameters[name].numel() for name in frozen)
    logger.info(
        "training.freeze froze %s of %s parameters (%.2f%%)", f"{num_frozen:,}", f"{total:,}", 100 * num_frozen / total
    )


def disable_dropout(model: torch.nn.Module) -> None:
    """Disables dropout in the model and its adapters, for objectives that compare log-probabilities against a reference
    model or engine that runs without dropout."""
    for module, name in find_dropout_rates(model):
        setattr(module, name, 0.0)


def find_dropout_rates(model: torch.nn.Module) -> list[tuple[torch.nn.Module, str]]:
    """Returns each module that has a dropout rate, with the name of the attribute."""
    return [
        (module, name)
        for module in model.modules()
        for name, value in vars(module).items()
        if isinstance(value, float) and "drop" in f"{type(module).__name__}.{name}".lower()
    ]


def compile_blocks(model: "PreTrainedModel | PeftModel") -> None:
    """Compiles each decoder block's forward pass once, for any number of tokens.

    Only the method `forward` is replaced, so names of parameters and hooks do not change. `segments` attention is not
    compiled, because its number of operations depends on the number of sequences (models/attention/packed.py).
    """
    # Otherwise, DDP would split the graph of a block at its gradient buckets. The switch is private in PyTorch 2.13;
    # use `torch.compiler.config` once it's there.
    torch._dynamo.config.optimize_ddp = False
    raise_recompile_limit()  # checks, training and evaluation each have their own variants
    for block in get_decoder_blocks(model):
        block.forward = torch.compile(block.forward, dynamic=True)

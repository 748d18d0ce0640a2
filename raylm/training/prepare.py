"""Prepares a model for training: adds adapters, freezes parameters, and enables memory savings."""

import logging
from collections.abc import Sequence
from typing import Any

import torch

from raylm.config.objective import ANSWERS
from raylm.config.tree import TrainConfig
from raylm.dtypes import DTYPES
from raylm.errors import ConfigError, ModelError
from raylm.models.adapters import add_lora, add_new_rows, base_of, check_lora, check_new_rows
from raylm.models.blocks import decoder_blocks
from raylm.models.load import quantization_method, structure_of
from raylm.models.precision import convert_weights
from raylm.models.quantize import check_bitsandbytes, check_quantizable, quantize_weights, use_4bit
from raylm.models.vision import vision_parts
from raylm.optim.build import build_optimizer, has_parts
from raylm.training.module import LossModule
from raylm.training.objective_factory import make_objective

logger = logging.getLogger(__name__)


def check_quantized_base(config: TrainConfig, stored: dict[str, Any]) -> None:
    """Raises ModelError if a run cannot use a model with quantized files. stored: its `quantization_config`."""
    path, needs_merging = config.model.path, config.rollout or config.evaluation
    if not stored.get("load_in_4bit") or not config.method.quantized or needs_merging:
        remedy = "Use the original model. 4-bit weights of bitsandbytes need training.method=qlora, without tasks."
        raise ModelError(
            path, f"is quantized ({quantization_method(stored)}), which this run does not support.", remedy
        )
    merge = "raylm adapter merge RUN/adapter --base ORIGINAL_MODEL --output FOLDER"
    logger.warning("%s is quantized, so the run exports only an adapter. To get a merged model: %s", path, merge)


def check_method(config: TrainConfig, model_config: Any) -> None:
    """Raises RaylmError if a model does not support the method of a run, or names in its settings match no module or
    parameter. Reads no weights."""
    from raylm.training.callbacks.lisa import check_lisa

    section, method, training, scores = config.model, config.method, config.training, config.objective.row.scores
    if method.quantized:
        check_bitsandbytes()
    if stored := getattr(model_config, "quantization_config", None):
        check_quantized_base(config, stored)
    if training.method == "lisa":
        check_lisa(config.lisa_or_default, model_config)
    if training.method == "new_rows":
        check_new_rows(model_config, section.path)
    has_patterns = training.freeze or config.optimizer.learning_rates
    if not (scores or method.adapter or has_patterns):
        return
    model = structure_of(section, model_config, scores=scores)
    if method.adapter:
        check_lora(model, config.lora_or_default, vision_tower=training.vision_tower)
        if method.quantized:
            check_quantizable(model)
    if has_patterns or (method.adapter and config.lora_or_default.adapter):
        model = prepare_model(model, config)
    if has_patterns:
        build_optimizer([(name, p) for name, p in model.named_parameters() if p.requires_grad], config.optimizer)


def make_module(model: Any, config: TrainConfig, device: torch.device, precision: str) -> LossModule:
    """Adds the adapters and the objective of a run to the result of `load_weights`. precision: precision of a step.

    If the strategy shards weights, the model stays on the CPU, and most weights are memory-mapped files. The strategy
    then moves one part after the other to the device, quantizes it for QLoRA, and shards it. Raises ModelError.
    """
    model = prepare_model(model, config)
    if config.method.quantized:
        is_new = config.lora_or_default.adapter is None
        use_4bit(model, device, compute_dtype=DTYPES[precision], new_norms=is_new)
    module = LossModule(model, make_objective(config), neftune_alpha=config.loss.neftune_alpha)
    if not config.shards_weights:
        quantize_weights(model, device)
        convert_weights(model.to(device), precision)
    return module


def prepare_model(model: Any, config: TrainConfig) -> Any:
    """Adds the adapters of the method to a base model. Then only the trained parameters require gradients. Raises
    ModelError."""
    if config.method.adapter:
        lora = config.lora_or_default
        if lora.adapter:
            from raylm.models.saved_adapters import continue_adapter

            model = continue_adapter(model, lora)
        else:
            model = add_lora(model, lora, seed=config.run.seed, vision_tower=config.training.vision_tower)
    elif config.training.method == "new_rows":
        model = add_new_rows(model)
    elif not config.training.vision_tower and (parts := vision_parts(model)):
        parts[0].requires_grad_(False)
    if config.training.freeze:
        freeze(model, config.training.freeze)
    if config.objective.row.rows != ANSWERS:
        disable_dropout(model)
    if config.training.gradient_checkpointing:
        every = int(config.training.gradient_checkpointing)
        try:
            base_of(model).gradient_checkpointing_enable({"use_reentrant": False}, every_n_layers=every)
        except ValueError as error:
            raise ModelError(config.model.path, str(error), "Set training.gradient_checkpointing=false.") from None
    if config.training.compile:
        compile_blocks(model)
    return model


def freeze(model: Any, patterns: Sequence[str]) -> None:
    """Freezes the parameters whose names match one of the patterns (`has_parts`). The model needs no weights.

    Raises ModelError if a pattern matches no name, or if all parameters are frozen.
    """
    named = dict(model.named_parameters())
    frozen: set[str] = set()
    for pattern in patterns:
        held = {name for name in named if has_parts(name, pattern)}
        if not held:
            raise ModelError(
                "training.freeze",
                f"{pattern!r} matches no parameter.",
                f"Names have the form {next(iter(named))}.",
            )
        frozen |= held
    if len(frozen) == len(named):
        raise ModelError("training.freeze", "freezes all parameters.", "Remove a pattern.")
    for name in frozen:
        named[name].requires_grad_(False)
    total = sum(parameter.numel() for parameter in named.values())
    count = sum(named[name].numel() for name in frozen)
    logger.info("training.freeze keeps %s of %s parameters (%.2f %%)", f"{count:,}", f"{total:,}", 100 * count / total)


def disable_dropout(model: Any) -> None:
    """Sets the dropout of the model and its adapters to 0, for objectives that compare its log-probabilities with those
    of the reference model or of the engine, which have none."""
    for module in model.modules():
        for name, value in vars(module).items():
            if isinstance(value, float) and "drop" in f"{type(module).__name__}.{name}".lower():
                setattr(module, name, 0.0)


def check_compiler() -> None:
    """Raises ConfigError if there is no C++ compiler, which torch.compile needs on CPUs."""
    from torch._inductor.cpp_builder import get_cpp_compiler
    from torch._inductor.exc import InvalidCxxCompiler

    try:
        get_cpp_compiler()
    except InvalidCxxCompiler:
        raise ConfigError(
            "training.compile",
            "no C++ compiler was found on this machine.",
            "Install g++, or set training.compile=false.",
        ) from None


def compile_blocks(model: Any) -> None:
    """Compiles the forward pass of each decoder block, once for all numbers of tokens.

    Only the method `forward` is replaced, so names of parameters and hooks do not change. `segments` attention is not
    compiled, because its number of operations depends on the number of sequences (models/attention.py).
    """
    # Otherwise, DDP would split the graph of a block at its gradient buckets.
    torch._dynamo.config.optimize_ddp = False
    for block in decoder_blocks(model):
        block.forward = torch.compile(block.forward, dynamic=True)

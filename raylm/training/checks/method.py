"""Checks before a run that the model and this machine support the training method: full, LoRA, QLoRA or LISA.

The checks build the model on the meta device, so they read no weights. models.py calls `check_method`, and
run.py calls the other functions.
"""

import logging
import sysconfig
from pathlib import Path
from typing import TYPE_CHECKING

from raylm.config.train import TrainConfig
from raylm.errors import ConfigError, ModelError
from raylm.models.experts.lora import find_expert_adapters
from raylm.models.experts.products import find_experts
from raylm.models.load import build_meta_model, get_quantization_method
from raylm.models.lora.apply import check_lora, check_new_tokens
from raylm.models.nf4 import (
    adopt_published_quantization,
    check_bitsandbytes,
    check_quantizable,
    report_unquantized_weights,
)
from raylm.models.prepare import prepare_model
from raylm.models.structure import find_tied_names
from raylm.optim.build import build_optimizer
from raylm.optim.registry import get_optimizer_spec

if TYPE_CHECKING:
    from peft import PeftModel
    from transformers import PretrainedConfig

logger = logging.getLogger(__name__)


def check_method(config: TrainConfig, model_config: "PretrainedConfig") -> None:
    """Raises RaylmError if the model does not support the method, or a pattern matches no module or parameter."""
    from raylm.trainer.methods.lisa import check_lisa

    method = config.method
    training = config.training
    scores = config.objective.spec.scores
    if method.quantized:
        check_bitsandbytes()
    if quantization_config := getattr(model_config, "quantization_config", None):
        problem = f"is quantized ({get_quantization_method(quantization_config)}) in a format that can't be trained."
        raise ModelError(config.model.path, problem, "Use the original model.")
    if training.method == "lisa":
        check_lisa(config.lisa, build_meta_model(config.model, model_config))
    if training.method == "trainable_tokens":
        check_new_tokens(model_config, config.model.path)
    has_patterns = training.freeze or config.optimizer.learning_rates
    if not (scores or method.adapter or has_patterns):
        return
    model = build_meta_model(config.model, model_config, scores=scores)
    if method.adapter:
        check_lora(model, config.lora, vision_tower=training.vision_tower)
        if method.quantized:
            adopt_published_quantization(model, config.model)
            check_quantizable(model)
            report_unquantized_weights(model)
    adapts_mixture = method.adapter and bool(find_experts(model))
    if has_patterns or adapts_mixture or config.lora.adapter:
        model = prepare_model(model, config)
    if adapts_mixture:
        _check_expert_adapters(config, model)
    if has_patterns:
        trainable = [(name, parameter) for name, parameter in model.named_parameters() if parameter.requires_grad]
        build_optimizer(trainable, config.optimizer, tied_names=find_tied_names(model))  # checks the patterns


def check_compiler() -> None:
    """Raises ConfigError without a C++ compiler or Python's headers, which torch.compile needs on CPUs."""
    # Private in PyTorch 2.13. Needed until `torch.compiler` can report a missing compiler.
    from torch._inductor.cpp_builder import get_cpp_compiler
    from torch._inductor.exc import InvalidCxxCompiler

    try:
        get_cpp_compiler()
    except InvalidCxxCompiler:
        raise ConfigError(
            "training.compile",
            "no C++ compiler was found on this machine.",
            "Install g++, or set compile=false.",
        ) from None
    if not Path(sysconfig.get_path("include"), "Python.h").is_file():
        remedy = "Install python3-dev, or set compile=false."
        raise ConfigError("training.compile", "Python's headers weren't found on this machine.", remedy)


def _check_expert_adapters(config: TrainConfig, model: "PeftModel") -> None:
    """Logs whether LoRA trains the experts of a model. Raises RaylmError if its adapters cannot be trained."""
    layers = find_expert_adapters(model)
    if not layers:
        logger.info("The experts get no adapters. Set lora.expert_rank=auto to train them too.")
        return
    if get_optimizer_spec(config.optimizer.name).mixes_rows:
        problem = "would treat all expert adapters in a layer as one matrix."
        remedy = "Set optimizer=adamw, or lora.expert_rank=0."
        raise ConfigError(f"optimizer={config.optimizer.name}", problem, remedy)
    rank = layers[0].r[model.active_adapter]
    logger.info("Each expert gets adapters of rank %d. Serve the exported model, not the adapter.", rank)

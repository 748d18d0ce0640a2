"""Checks before a run that the model and this machine support the training method.

The checks build the model on the meta device, so they read no weights. models.py calls `check_method`, and
preflight.py calls the other functions.
"""

import sysconfig
from pathlib import Path
from typing import TYPE_CHECKING

from raylm.config.train import TrainConfig
from raylm.errors import ConfigError, ModelError
from raylm.models.load import build_meta_model, get_quantization_method
from raylm.models.prepare import prepare_model
from raylm.models.structure import find_tied_names
from raylm.optim.build import build_optimizer
from raylm.trainer.methods.base import load_method

if TYPE_CHECKING:
    from transformers import PretrainedConfig


def check_method(config: TrainConfig, model_config: "PretrainedConfig") -> None:
    """Raises RaylmError if the model does not support the method, or a pattern matches no module or parameter."""
    if quantization_config := getattr(model_config, "quantization_config", None):
        problem = f"is quantized ({get_quantization_method(quantization_config)}) in a format that can't be trained."
        raise ModelError(config.model.path, problem, "Use the original model.")
    method = load_method(config)
    method.check(config)
    method.check_model(model_config)
    scores = config.objective.spec.scores
    has_patterns = config.training.freeze or config.optimizer.learning_rates
    if not (scores or has_patterns):
        return
    model = build_meta_model(config.model, model_config, scores=scores)  # checks that it can have a score head
    if has_patterns:
        model = prepare_model(model, config)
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

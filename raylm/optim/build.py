"""Builds an optimizer for the trainable parameters of a model."""

import fnmatch
import importlib
import inspect
import re
from collections.abc import Iterable, Sequence
from typing import Any

from raylm.config.trainer import OptimizerConfig
from raylm.errors import ConfigError, suggest_name
from raylm.optim.registry import get_optimizer_spec
from raylm.optim.step_counts import count_per_parameter


def check_optimizer(section: OptimizerConfig) -> None:
    """Raises ConfigError for an unknown optimizer, an unknown option or an invalid value. Imports the optimizer's
    package."""
    known = list_option_names(section.name)
    for option in section.options:
        if option not in known:
            raise ConfigError(
                "optimizer.options", f"{section.name} has no option {option}.", suggest_name(option, known)
            )
    if section.options:
        import torch

        try:  # only the constructor can check the values
            plain = section.model_copy(update={"learning_rates": {}})
            build_optimizer([("0.weight", torch.nn.Parameter(torch.zeros(2, 2)))], plain)
        except (TypeError, ValueError, IndexError, AssertionError) as error:
            values = ", ".join(f"{name}={value!r}" for name, value in section.options.items())
            raise ConfigError("optimizer.options", f"{section.name} does not accept {values}: {error}.") from None


def list_option_names(name: str) -> set[str]:
    """Returns the names that `optimizer.options` accepts for an optimizer."""
    kinds = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)
    arguments = inspect.signature(_factory(name)).parameters.values()
    named = {argument.name for argument in arguments if argument.kind not in kinds}
    return (named | get_optimizer_spec(name).options.keys()) - {"params", "lr", "weight_decay"}


def build_optimizer(
    named_parameters: Iterable[tuple[str, Any]], section: OptimizerConfig, *, head_dim: int | None = None
) -> Any:
    """Returns an optimizer with a parameter group for each learning rate and weight decay. Matrices decay, norms and
    biases do not. Embeddings decay if `decay_embeddings` is set.

    named_parameters: all parameters that require gradients; each one gets into exactly one group. head_dim: rows of an
    attention head, which some optimizers treat as a block. Raises ConfigError if a pattern of `learning_rates` matches
    no parameter.
    """
    row = get_optimizer_spec(section.name)
    unused = set(section.learning_rates)
    groups: dict[tuple[tuple[str, Any], ...], list[Any]] = {}
    for name, parameter in named_parameters:
        patterns = [pattern for pattern in section.learning_rates if matches_name_parts(name, pattern)]
        unused -= set(patterns)
        decays = is_matrix(name, parameter.ndim) and (section.decay_embeddings or not _EMBEDDING.search(name))
        settings = {
            "lr": section.learning_rates[patterns[0]] if patterns else section.learning_rate,
            "weight_decay": section.weight_decay if decays else 0.0,
        }
        if row.group_hidden:
            settings["hidden"] = is_hidden(name, parameter.ndim)
        if row.group_heads:
            settings["block_rows"] = head_dim if head_dim and _has_heads(name, parameter.shape, head_dim) else 1
        groups.setdefault(tuple(settings.items()), []).append(parameter)
    if unused:
        raise ConfigError("optimizer.learning_rates", f"{sorted(unused)[0]!r} matches no trainable parameter.")
    # The group with the default learning rate comes first, because that of the first group is logged.
    ordered = sorted(groups.items(), key=lambda item: dict(item[0])["lr"] != section.learning_rate)
    factory = _factory(section.name)
    optimizer = (count_per_parameter(factory, row.counters) if row.counters else factory)(
        [{"params": members, **dict(settings)} for settings, members in ordered],
        lr=section.learning_rate,
        **{**row.options, **section.options},
    )
    optimizer.state.clear()  # torch.optim.Adagrad creates state here, and again in a parameter's first step
    optimizer.needs_full_weights = bool(row.from_full_weight)  # then strategies that shard weights gather them
    return optimizer


def matches_name_parts(name: str, pattern: str) -> bool:
    """Returns whether a pattern matches whole parts of a name, between dots: `layers.1` does not match `layers.10`."""
    return fnmatch.fnmatchcase(f".{name}.", f"*.{pattern.strip('.')}.*")


def get_averaging_beta(section: OptimizerConfig) -> float | None:
    """Returns the fraction of the averaged weights in the trained weights; None if the optimizer does not average."""
    row = get_optimizer_spec(section.name)
    if not row.averages:
        return None
    options = {**row.options, **section.options}
    return float(options["betas"][0] if "betas" in options else options["momentum"])


# Some norms and biases have two dimensions: one row for each head or expert (Command R+, Chameleon, GPT-OSS).
_NORM_OR_BIAS = re.compile(r"(norm\d*\.weight|bias)$")
_EXPERTS = re.compile(r"(experts|moe)\.")
"""Matrices of experts. Other parameters with three dimensions are kernels of convolutions."""
_EMBEDDING = re.compile(r"(^|\.)(\w*embed(ding)?s?(_\w+)?|wte|wpe)\.")


def is_matrix(name: str, ndim: int) -> bool:
    """Returns whether a parameter is a weight matrix. Norms and biases are not, whatever their shape."""
    return ndim >= 2 and _NORM_OR_BIAS.search(name) is None


def is_hidden(name: str, ndim: int) -> bool:
    """Returns whether a parameter is a matrix of a decoder block, or the matrices of its experts, (experts, rows,
    columns). Names of parameters in blocks contain the number of the block."""
    matrices = ndim == 2 or (ndim == 3 and _EXPERTS.search(name) is not None)
    return matrices and is_matrix(name, ndim) and re.search(r"(^|\.)\d+\.", name) is not None


def _has_heads(name: str, shape: Sequence[int], head_dim: int) -> bool:
    """Returns whether a parameter is a matrix of only queries or only keys."""
    named = re.search(r"\b(q_proj|k_proj|query|key)\.weight$", name) is not None
    return named and len(shape) == 2 and shape[0] % head_dim == 0


def _factory(name: str) -> Any:
    module, _, attribute = get_optimizer_spec(name).factory.partition(":")
    try:
        return getattr(importlib.import_module(module), attribute)
    except ModuleNotFoundError as error:
        if (error.name or "").partition(".")[0] != "bitsandbytes":
            raise
        problem = f"{name} needs the package bitsandbytes."
        raise ConfigError("optimizer.name", problem, "pip install 'raylm[quantization]'.") from None

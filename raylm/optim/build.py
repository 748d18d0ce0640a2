"""Builds an optimizer for a model's trainable parameters."""

import importlib
import inspect
import math
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING

from raylm.config.trainer import OptimizerConfig
from raylm.errors import ConfigError, suggest_extra, suggest_name
from raylm.optim.registry import get_optimizer_spec, is_own_optimizer, suggest_built_in
from raylm.optim.step_counts import count_per_parameter
from raylm.user_code.imports import load_function
from raylm.utils.patterns import matches_name_parts

if TYPE_CHECKING:
    from torch.nn import Parameter
    from torch.optim import Optimizer

_SET_BY_RAYLM = {"params", "lr", "weight_decay"}
MAX_FOREACH_ELEMENTS = 2**28
"""`foreach` updates launch fewer kernels, but hold temporary copies of all weights at once. Up to this size, which
covers most adapters, a copy takes at most 1 GiB."""


def check_optimizer(config: OptimizerConfig) -> None:
    """Raises ConfigError for an unknown optimizer, an unknown option or an invalid value. Imports the optimizer's
    package."""
    with suggest_built_in(config.name):
        _check_options(config)


def _check_options(config: OptimizerConfig) -> None:
    known = list_option_names(config.name)
    arguments = list_arguments(config.name).values()
    passes_on = is_own_optimizer(config.name) and any(argument.kind == argument.VAR_KEYWORD for argument in arguments)
    for option in config.options:
        if option not in known and (option in _SET_BY_RAYLM or not passes_on):
            raise ConfigError(
                "optimizer.options", f"{config.name} has no option {option}.", suggest_name(option, known)
            )
    if config.options:
        import torch

        try:  # only the constructor can check the values
            build_optimizer([("0.weight", torch.nn.Parameter(torch.zeros(2, 2)))], replace_rates(config))
        except (TypeError, ValueError, IndexError, AssertionError, RuntimeError) as error:
            values = ", ".join(f"{name}={value!r}" for name, value in config.options.items())
            raise ConfigError("optimizer.options", f"{config.name} does not accept {values}: {error}.") from None


def replace_rates(config: OptimizerConfig) -> OptimizerConfig:
    """Returns the settings with one arbitrary learning rate, for trying out the optimizer without a model."""
    return config.replace({"learning_rate": 1e-5, "learning_rates": {}})


def list_option_names(name: str) -> set[str]:
    """Returns the names that `optimizer.options` accepts for an optimizer."""
    variadic = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)
    named = {argument.name for argument in list_arguments(name).values() if argument.kind not in variadic}
    return (named | get_optimizer_spec(name).options.keys()) - _SET_BY_RAYLM


def list_arguments(name: str) -> Mapping[str, inspect.Parameter]:
    """Returns the arguments of an optimizer's constructor."""
    return inspect.signature(load_optimizer_class(name)).parameters


def build_optimizer(
    named_parameters: Iterable[tuple[str, "Parameter"]],
    config: OptimizerConfig,
    *,
    head_dims: Sequence[int] = (),
    tied_names: Mapping[str, str] | None = None,
) -> "Optimizer":
    """Returns an optimizer with a parameter group for each learning rate and weight decay. Matrices decay, norms and
    biases do not. Embeddings decay if `decay_embeddings` is set.

    Args:
        named_parameters: All parameters that require gradients. Each belongs to exactly one group.
        head_dims: Attention head sizes. Some optimizers treat a head as a block of rows; if the sizes differ by layer,
            the block size is their greatest common divisor, so no block spans two heads.
        tied_names: A tied parameter's name -> its other name, which `learning_rates` may use as well.

    Raises:
        ConfigError: A `learning_rates` pattern matches no parameter, or a tied parameter gets two rates.
    """
    spec = get_optimizer_spec(config.name)
    head_dim = math.gcd(*head_dims)
    unused = set(config.learning_rates)
    groups: dict[tuple[tuple[str, float], ...], list[Parameter]] = {}
    for name, parameter in named_parameters:
        patterns = _match_rates(config.learning_rates, name, (tied_names or {}).get(name, name))
        unused -= set(patterns)
        decays = is_matrix(name, parameter.ndim) and (config.decay_embeddings or not _EMBEDDING.search(name))
        settings = {
            "lr": config.learning_rates[patterns[0]] if patterns else config.peak_rate,
            "weight_decay": config.weight_decay if decays else 0.0,
        }
        if spec.group_hidden:
            settings["hidden"] = is_hidden(name, parameter.ndim)
        if spec.group_heads:
            settings["block_rows"] = head_dim if head_dim and _has_heads(name, parameter.shape, head_dim) else 1
        groups.setdefault(tuple(settings.items()), []).append(parameter)
    if unused:
        raise ConfigError("optimizer.learning_rates", f"{sorted(unused)[0]!r} matches no trainable parameter.")
    # The group with the default learning rate comes first, because the first group's rate is logged.
    ordered = sorted(groups.items(), key=lambda item: dict(item[0])["lr"] != config.peak_rate)
    optimizer_class = load_optimizer_class(config.name)
    options = {**spec.options, **config.options}
    if is_own_optimizer(config.name) and "weight_decay" in list_arguments(config.name):
        options["weight_decay"] = 0.0  # only the groups' values may count
    listed = [{"params": members, **dict(settings)} for settings, members in ordered]
    if is_own_optimizer(config.name):
        optimizer = optimizer_class(listed, lr=config.peak_rate, **options)
        optimizer.state.clear()  # state must be created in a step, because LISA deletes it
    else:  # Adagrad's constructor would allocate unsharded state for every weight, even those that LISA freezes
        optimizer = optimizer_class([{**group, "params": []} for group in listed], lr=config.peak_rate, **options)
        for group, (_, members) in zip(optimizer.param_groups, ordered, strict=True):
            group["params"] = members
    if spec.counters:
        count_per_parameter(optimizer, spec.counters)
    if not allows_foreach(parameter for members in groups.values() for parameter in members):
        set_default_foreach(optimizer, foreach=False)
    optimizer.needs_full_weights = bool(spec.from_full_weight)  # then strategies that shard weights gather them
    return optimizer


def _match_rates(rates: Mapping[str, float], name: str, tied_name: str) -> list[str]:
    own = [pattern for pattern in rates if matches_name_parts(name, pattern)]
    tied = [pattern for pattern in rates if matches_name_parts(tied_name, pattern)]
    if own and tied and rates[own[0]] != rates[tied[0]]:
        problem = f"{own[0]} and {tied[0]} are tied, so they're one matrix."
        raise ConfigError("optimizer.learning_rates", problem, "Give them the same rate.")
    return own + tied


def allows_foreach(trainable: Iterable["Parameter"]) -> bool:
    """Returns whether a run's unsharded parameters are small enough to be updated all at once by default."""
    return sum(parameter.numel() for parameter in trainable) <= MAX_FOREACH_ELEMENTS


def set_default_foreach(optimizer: "Optimizer", *, foreach: bool) -> None:
    """Sets `foreach` in the groups that leave it to the library, which would decide by device."""
    for group in optimizer.param_groups:
        if "foreach" in group and group["foreach"] is None and group.get("fused") is None:
            group["foreach"] = foreach


def get_averaging_beta(config: OptimizerConfig) -> float | None:
    """Returns how much of the average is mixed into the trained weights, or None if the optimizer keeps no average."""
    spec = get_optimizer_spec(config.name)
    if not spec.averages:
        return None
    options = {**spec.options, **config.options}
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
    """Returns whether a parameter is a decoder block's matrix or stacked expert matrices (experts, rows, columns).
    Block parameters are recognized by the layer number in their name."""
    has_matrix_shape = ndim == 2 or (ndim == 3 and _EXPERTS.search(name) is not None)
    return has_matrix_shape and is_matrix(name, ndim) and re.search(r"(^|\.)\d+\.", name) is not None


def _has_heads(name: str, shape: Sequence[int], head_dim: int) -> bool:
    """Returns whether a parameter is a matrix of only queries or only keys."""
    is_query_or_key = re.search(r"\b(q_proj|k_proj|query|key)\.weight$", name) is not None
    return is_query_or_key and len(shape) == 2 and shape[0] % head_dim == 0


def load_optimizer_class(name: str) -> Callable[..., "Optimizer"]:
    """Imports an optimizer. Raises ConfigError if the name is unknown, or its code can't be loaded."""
    if is_own_optimizer(name):
        return load_function(name, "optimizer.name")
    module, _, attribute = get_optimizer_spec(name).factory.partition(":")
    try:
        return getattr(importlib.import_module(module), attribute)
    except ModuleNotFoundError as error:
        if (error.name or "").partition(".")[0] != "bitsandbytes":
            raise
        problem = f"{name} needs the bitsandbytes package."
        raise ConfigError("optimizer.name", problem, suggest_extra("quantization")) from None

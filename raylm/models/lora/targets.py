"""Selects the modules and experts that get adapters, and translates them into PEFT settings.

In many mixture-of-experts models, PEFT takes each target that ends in `gate_proj`, `up_proj` or `down_proj` to mean the
routed experts, even if it names a shared expert or a dense layer. Such modules are passed to PEFT as parameters
(`down_proj.weight`), which gives them the same tensors. The cost: no dropout, no DoRA, and servers need the merged
model.
"""

import math
import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

import torch
from torch import nn

from raylm.config.trainer import LoraConfig
from raylm.errors import ModelError
from raylm.models.attention.sparse import find_indexers
from raylm.models.experts.products import find_experts, get_matrix_names
from raylm.models.sizes import get_experts_per_token
from raylm.models.structure import find_tied_linears, get_head
from raylm.models.vision import build_audio_pattern, build_non_decoder_pattern, find_cross_attention_blocks
from raylm.utils.patterns import matches_name_parts

if TYPE_CHECKING:
    from peft import PeftModel
    from transformers import PreTrainedModel


@dataclass(frozen=True, slots=True)
class LoraTargets:
    """The parts of a model that get adapters.

    Attributes that aren't listed here are PEFT's settings of the same names.

    Attributes:
        parameter_names: Full names of the parameters that `target_parameters` matches.
    """

    parameter_names: frozenset[str]
    target_modules: list[str]
    target_parameters: list[str]
    exclude_modules: str | None
    rank_pattern: dict[str, int]
    alpha_pattern: dict[str, float]


def select_targets(model: "PreTrainedModel", config: LoraConfig, *, vision_tower: bool = False) -> LoraTargets:
    """Returns what gets adapters. The model needs no weights.

    Args:
        vision_tower: Whether modules outside the text decoder of a vision-language model get adapters too, except those
            for audio.

    Raises:
        ModelError: A name in `config` has no effect, or the model does not support the settings.
    """
    outside = build_audio_pattern(model) if vision_tower else build_non_decoder_pattern(model)
    excluded = {get_head(model), *find_indexers(model).modules(), *find_cross_attention_blocks(model).modules()}
    linear = [name for name, module in model.named_modules() if _is_linear(module) and module not in excluded]
    entries = _exclude_from_default(model, linear, has_expert_adapters=bool(config.expert_rank))
    unsupported = _find_unsupported(model, linear)
    entries = [name for name in entries if name not in unsupported]
    linear = [name for name in linear if not (outside and re.match(outside, name))]
    if config.target_modules != "all-linear":
        has_tower = outside is not None and not vision_tower
        entries = _match_patterns(model, config.target_modules, linear, set(entries), has_tower=has_tower)
    for name in linear:
        if name in unsupported and matches_target(name, entries):
            raise ModelError("lora.target_modules", f"{name} {unsupported[name]}.", "Remove it, or use all-linear.")
    module_entries = [entry for entry in entries if not _is_taken_for_experts(model, entry)]
    modules = [name for name in linear if matches_target(name, module_entries)]
    others = [name for name in linear if matches_target(name, entries) and name not in modules]
    experts = _list_expert_matrices(model) if config.expert_rank else []
    if not (modules or others or experts):
        raise ModelError("lora.target_modules", "the model has no module to adapt.", "Set method=full.")
    _check_patterns(config, modules, [*others, *experts])
    if others and (config.dropout or config.use_dora):
        raise ModelError(
            "lora.target_modules",
            f"in this model, PEFT supports neither dropout nor DoRA for {others[0]}.",
            f"Set lora.dropout=0 and lora.use_dora=false, or remove {others[0].rpartition('.')[2]}.",
        )
    weights = [f"{name}.weight" for name in others]
    expert_entries = sorted({".".join(name.split(".")[-2:]) for name in experts})
    expert_rank = _resolve_expert_rank(model, config)
    return LoraTargets(
        parameter_names=frozenset([*weights, *experts]),
        target_modules=module_entries,
        target_parameters=[*weights, *expert_entries],
        exclude_modules=outside,
        rank_pattern=config.rank_pattern | dict.fromkeys(expert_entries, expert_rank),
        alpha_pattern=config.alpha_pattern | dict.fromkeys(expert_entries, _resolve_expert_alpha(config, expert_rank)),
    )


def check_adapted(peft_model: "PeftModel", targets: LoraTargets) -> None:
    """Raises ModelError if the parameters that PEFT adapted aren't the requested ones."""
    adapted = set(peft_model.base_model.targeted_parameter_names)
    if adapted != targets.parameter_names:
        name = min(adapted ^ targets.parameter_names)
        problem = f"PEFT has {'also' if name in adapted else 'not'} adapted {name}."
        raise ModelError("lora.target_modules", problem, "List other modules, such as the attention projections.")


def matches_target(name: str, targets: Sequence[str]) -> bool:
    """Returns whether the name of a module is one of the targets, or ends with one after a dot."""
    return name in targets or any(name.endswith(f".{target}") for target in targets)


def _resolve_expert_rank(model: "PreTrainedModel", config: LoraConfig) -> int:
    """Returns the rank of the adapters of each expert, 0 for none. With `auto`, the experts of a token together have
    `lora.rank` ("LoRA Without Regret", Schulman et al. 2025)."""
    if config.expert_rank != "auto":
        return config.expert_rank
    return math.ceil(config.rank / (get_experts_per_token(model.config) or 1))


def _resolve_expert_alpha(config: LoraConfig, expert_rank: int) -> float:
    """By default, the adapters of experts have the scale of the others."""
    if config.expert_alpha is not None:
        return config.expert_alpha
    ratio = expert_rank / config.rank
    return config.alpha * (math.sqrt(ratio) if config.use_rslora else ratio)


def _is_linear(module: nn.Module) -> bool:
    from transformers.pytorch_utils import Conv1D  # the linear modules of GPT-2

    return isinstance(module, (nn.Linear, Conv1D))


def _find_unsupported(model: "PreTrainedModel", linear: Sequence[str]) -> dict[str, str]:
    """Returns the names of the linear modules whose adapters couldn't be trained or merged, each with the reason."""
    tied = find_tied_linears(model)
    reasons = {}
    for name in linear:
        module = model.get_submodule(name)
        if module in tied:
            reasons[name] = "shares its weight with another module, so its adapter couldn't be merged"
        elif isinstance(module, nn.Linear) and not _has_plain_output(module):
            reasons[name] = "isn't a plain matrix product, so PEFT can't adapt it"
    return reasons


def _has_plain_output(linear: nn.Linear) -> bool:
    """Returns whether a module's output has the shape of an adapter's. Subclasses are tried out without weights."""
    if type(linear) is nn.Linear:
        return True
    weights = {name: torch.empty(weight.shape, device="meta") for name, weight in linear.named_parameters()}
    try:
        output = torch.func.functional_call(linear, weights, torch.empty(1, linear.in_features, device="meta"))
    except RuntimeError:  # it needs another input shape
        return False
    return isinstance(output, torch.Tensor) and output.shape == (1, linear.out_features)


def _exclude_from_default(model: "PreTrainedModel", linear: Sequence[str], *, has_expert_adapters: bool) -> list[str]:
    """Returns the names of the linear modules that `all-linear` means.

    Routers get no adapters. Modules next to experts, and modules that PEFT takes for experts, get them only if the
    experts do. Mamba adapts only its input projection, because its kernels read the other weights directly.
    """
    modules = dict(model.named_modules())
    parents = [name.rpartition(".")[0] for name, module in modules.items() if _holds_experts(module)]
    # A numbered parent is a whole decoder block, which includes the attention (Gemma 4).
    mixtures = tuple(f"{parent}." for parent in parents if not parent.rpartition(".")[2].isdigit())
    mambas = [module for module in modules.values() if isinstance(getattr(module, "D", None), nn.Parameter)]
    bypassed = {getattr(mamba, name, None) for mamba in mambas for name in ("x_proj", "dt_proj", "out_proj")}
    # vLLM 0.36 refuses a whole adapter over LFM3's attention gate, which it only knows as gate_proj.
    unservable = ("g_proj",) if model.config.get_text_config().model_type == "lfm3" else ()

    def is_adapted(name: str) -> bool:
        parts = name.split(".")
        if "router" in parts or modules[name] in bypassed or parts[-1] in unservable:
            return False
        if mixtures and (name.startswith(mixtures) or _is_taken_for_experts(model, name)):
            return has_expert_adapters and not any(part.endswith("gate") for part in parts)
        return True

    return list(filter(is_adapted, linear))


def _holds_experts(module: nn.Module) -> bool:
    """Returns whether a module has a matrix for each expert, with or without Transformers' experts interface."""
    return hasattr(module, "num_experts") and any(weight.ndim == 3 for weight in module.parameters(recurse=False))


def _is_taken_for_experts(model: "PreTrainedModel", entry: str) -> bool:
    """Returns whether PEFT would apply an entry of `target_modules` to the parameters of experts or routers."""
    from peft import LoraConfig as PeftLoraConfig
    from peft.utils.transformers_weight_conversion import convert_peft_config_for_transformers

    # PEFT 0.22 can tell a dense layer by its full name, but the adapter must also load with older versions.
    probe = PeftLoraConfig(target_modules=[entry.rpartition(".")[2]])
    try:
        convert_peft_config_for_transformers(probe, model, None)
    except ValueError:  # it wants gate_proj and up_proj together
        return True
    return bool(probe.target_parameters)


def _list_expert_matrices(model: "PreTrainedModel") -> list[str]:
    """Returns the names of the parameters with the matrices of experts. Raises ModelError if there are none."""
    layers = find_experts(model)
    if not layers:
        problem = f"{model.name_or_path or type(model).__name__} has no experts that LoRA can train."
        raise ModelError("lora.expert_rank", problem, "Set lora.expert_rank=0.")
    return [f"{name}.{matrix}" for name, experts in layers.items() for matrix in get_matrix_names(experts)]


def _match_patterns(
    model: "PreTrainedModel", patterns: Sequence[str], linear: Sequence[str], default: set[str], *, has_tower: bool
) -> list[str]:
    """Returns PEFT's entries for `lora.target_modules`. Raises ModelError if a pattern matches no linear module.

    Args:
        default: The modules of `all-linear`. Others, such as routers, don't come with their layer and must be named.
    """

    def matches(name: str, pattern: str) -> bool:
        return matches_name_parts(name, pattern) if name in default else matches_target(name, [pattern])

    missing = [pattern for pattern in patterns if not any(matches(name, pattern) for name in linear)]
    if not missing:
        # Unlike full names, suffixes also fit a model class with another prefix.
        suffixes = [pattern for pattern in patterns if any(matches_target(name, [pattern]) for name in linear)]
        others = [name for name in linear if not matches_target(name, suffixes)]
        return suffixes + [name for name in others if any(matches(name, pattern) for pattern in patterns)]
    remedy = f"Its linear modules are {', '.join(sorted({name.rpartition('.')[2] for name in linear}))}."
    remedy += " Patterns such as layers.10 or *_proj also work, but regular expressions don't."
    if find_experts(model):
        remedy += " Experts get their adapters from lora.expert_rank=auto."
    problem = f"{', '.join(missing)} match no linear module of the {'text decoder' if has_tower else 'model'}."
    raise ModelError("lora.target_modules", problem, remedy)


def _check_patterns(config: LoraConfig, modules: Sequence[str], parameters: Sequence[str]) -> None:
    """Raises ModelError if a pattern of ranks or alphas has no effect on `modules`, or matches one of `parameters`."""
    for key, patterns in (("rank_pattern", config.rank_pattern), ("alpha_pattern", config.alpha_pattern)):
        for name in parameters:
            if pattern := _find_pattern(name, list(patterns)):
                problem = f"{pattern} matches {name}, but patterns do not apply to this model's feed-forward layers."
                remedy = "Change it. For experts, use lora.expert_rank and lora.expert_alpha."
                raise ModelError(f"lora.{key}", problem, remedy)
        used = {_find_pattern(name, list(patterns)) for name in modules}
        for pattern in patterns.keys() - used:
            problem = f"{pattern} matches no adapted linear module that an earlier pattern has not already matched."
            raise ModelError(f"lora.{key}", problem, "Fix or remove it.")


def _find_pattern(name: str, patterns: Sequence[str]) -> str | None:
    """Returns the first pattern that matches the end of a name, as PEFT does."""
    return next((pattern for pattern in patterns if re.match(rf"(.*\.)?({pattern})$", name)), None)

"""Adds LoRA adapters and trainable rows of new tokens to a model with PEFT, and merges them.

New rows are PEFT's trainable tokens: separate parameters that replace rows of the embedding. The old rows are in no
optimizer, so neither gradients nor weight decay change them. The cost: each forward pass copies the embedding, and the
output layer if it is not tied.
"""

import logging
import re
import warnings
from collections.abc import Sequence
from typing import Any

import torch

from raylm.config.trainer import LoraConfig
from raylm.errors import ModelError
from raylm.models.structure import get_head, unwrap_model
from raylm.models.vision import build_non_decoder_pattern
from raylm.models.vocabulary import get_new_token_ids

logger = logging.getLogger(__name__)


def add_lora(model: Any, section: LoraConfig, *, seed: int, vision_tower: bool = False) -> Any:
    """Adds LoRA adapters to the linear modules of a model. Only they and the rows of selected tokens require gradients.

    vision_tower: whether modules outside the text decoder of a vision-language model get adapters too.

    Raises ModelError if a name in the section matches no suitable module.
    """
    import peft
    from peft.tuners.lora import LoraLayer
    from transformers.pytorch_utils import Conv1D

    rows = get_new_token_ids(model.config)
    if rows and not section.trainable_tokens:
        logger.warning(
            "lora.trainable_tokens=false: the %d tokens that are new to this model will not be learned", len(rows)
        )
    check_lora(model, section, vision_tower=vision_tower)
    is_scorer = model.get_output_embeddings() is None  # a reward model: PEFT also trains and saves its score head
    targets = _linear_modules(model) if section.target_modules == "all-linear" else list(section.target_modules)
    token_ids = sorted({*section.trainable_token_indices, *(rows if rows and section.trainable_tokens else ())})
    trained = dict.fromkeys(_trainable_row_layers(model), token_ids) if token_ids else None
    adapted = peft.get_peft_model(
        model,
        peft.LoraConfig(
            r=section.rank,
            lora_alpha=section.alpha,
            lora_dropout=section.dropout,
            target_modules=targets,
            exclude_modules=None if vision_tower else build_non_decoder_pattern(model),
            fan_in_fan_out=any(isinstance(module, Conv1D) for module in model.modules()),  # else PEFT warns for GPT-2
            use_rslora=section.use_rslora,
            use_dora=section.use_dora,
            rank_pattern=dict(section.rank_pattern),
            alpha_pattern=dict(section.alpha_pattern),
            modules_to_save=list(section.modules_to_save) or None,
            trainable_token_indices=trained,
            task_type="SEQ_CLS" if is_scorer else "CAUSAL_LM",
        ),
    )
    # Initialize again: PEFT has rounded the values to the data type of the base, which depends on the strategy.
    with torch.random.fork_rng(devices=[]):  # checks and exports call this on the CPU, in the process of the user
        torch.default_generator.manual_seed(seed)
        if any(parameter.is_cuda for parameter in adapted.parameters()):
            torch.cuda.manual_seed_all(seed)
        for layer in adapted.modules():
            if isinstance(layer, LoraLayer):
                layer.reset_lora_parameters(adapted.active_adapter, True)
                if section.use_dora:  # also the norms of the base
                    layer.lora_variant[adapted.active_adapter].init(layer, adapter_name=adapted.active_adapter)
    return adapted


def check_lora(model: Any, section: LoraConfig, *, vision_tower: bool = False) -> None:
    """Raises ModelError if a name in the section has no effect, or names a module that cannot be trained.

    The model needs no weights. vision_tower: see add_lora. Names from an adapter (`lora.adapter`) may have no effect:
    load_into compares its weights with the model.
    """
    _check_heads(model, section)
    _check_token_indices(model, section)
    if section.adapter is None:
        _check_names(model, section, outside=None if vision_tower else build_non_decoder_pattern(model))


def add_trainable_tokens(model: Any) -> Any:
    """Makes only the rows of new tokens trainable. Raises ModelError if the model has none."""
    from peft import TrainableTokensConfig, get_peft_model

    rows = check_new_tokens(model.config, model.name_or_path)
    config = TrainableTokensConfig(
        target_modules=_trainable_row_layers(model), token_indices=list(rows), task_type="CAUSAL_LM"
    )
    with warnings.catch_warnings():  # PEFT warns of tied layers in general, though it ties these rows
        warnings.filterwarnings("ignore", message="Model has `tie_word_embeddings=True`")
        return get_peft_model(model, config)


def check_new_tokens(model_config: Any, name: str) -> range:
    """Returns the rows of new tokens. Raises ModelError if the configuration of the model names none."""
    rows = get_new_token_ids(model_config)
    if rows is None:
        raise ModelError(name, "has no new rows.", "Make some with raylm vocab extend, or set training.method=full.")
    return rows


def untie_adapted(model: Any) -> None:
    """Separates tied weights of the embedding and the output layer of a PEFT model if either has LoRA.

    Otherwise, merging would add the update of one layer to the other one too.
    """
    from peft.tuners.lora import LoraLayer

    embedding, head = (
        layer() for layer in (unwrap_model(model).get_input_embeddings, unwrap_model(model).get_output_embeddings)
    )
    if (
        head is not None
        and head.weight is embedding.weight
        and any(isinstance(layer, LoraLayer) for layer in (embedding, head))
    ):
        plain = head.get_base_layer() if isinstance(head, LoraLayer) else head
        plain.weight = torch.nn.Parameter(head.weight.detach().clone(), requires_grad=False)


def list_embedding_layers(model: Any) -> list[str]:
    """Returns the names of the modules with a row per token: the embedding, and the output layer if it is not tied."""
    embedding = model.get_input_embeddings()
    head = model.get_output_embeddings()
    layers = [embedding] if head is None or head.weight is embedding.weight else [embedding, head]
    return [name for layer in layers for name, module in model.named_modules() if module is layer]


def _trainable_row_layers(model: Any) -> list[str]:
    if getattr(model.get_output_embeddings(), "bias", None) is not None:
        raise ModelError(
            model.name_or_path,
            "its output layer has a bias, so single rows cannot be trained.",
            "Set training.method=full, or lora.trainable_tokens=false without lora.trainable_token_indices.",
        )
    return list_embedding_layers(model)


def _linear_modules(model: Any) -> list[str]:
    """Returns the names of the linear modules that get adapters by default.

    Excluded are the output layer, and feed-forward layers with experts, their routers included. PEFT's `all-linear`
    adapts them in most models, also the routers, and computes the updates of all experts for each token. The output
    projection of Mamba is excluded because fused kernels use its weight without the adapter.
    """
    named = dict(model.named_modules())
    experts = [name for name, parameter in model.named_parameters() if ".experts." in name and parameter.ndim == 3]
    routed = {"router"} | {name.split(".experts.")[0].rpartition(".")[2] for name in experts}
    mambas = [module for module in named.values() if isinstance(getattr(module, "D", None), torch.nn.Parameter)]
    excluded = {get_head(model), *(getattr(module, "out_proj", None) for module in mambas)}
    return [
        name
        for name, module in named.items()
        if _is_linear(module)
        and module not in excluded
        and not any(part in routed and not part.isdigit() for part in name.split("."))
    ]


def _is_linear(module: Any) -> bool:
    from transformers.pytorch_utils import Conv1D  # the linear modules of GPT-2

    return isinstance(module, (torch.nn.Linear, Conv1D))


def _check_heads(model: Any, section: LoraConfig) -> None:
    """Raises ModelError if the output layer gets an adapter, or if a copy of one of two tied layers is trained."""
    embedding = model.get_input_embeddings()
    head = model.get_output_embeddings()
    targets = () if section.target_modules == "all-linear" else section.target_modules
    for name, module in model.named_modules():
        if module is head and _matches(name, targets):
            raise ModelError(
                "lora.target_modules",
                f"{name} is the output layer, which the loss computes without adapters.",
                "Remove it, or set training.method=full to train it.",
            )
        is_tied = module in (embedding, head) and embedding.weight is get_head(model).weight
        if is_tied and _matches(name, section.modules_to_save):
            raise ModelError(
                "lora.modules_to_save",
                f"{name} is tied: embedding and output layer share a matrix, which a copy would separate.",
                "Remove it, or set training.method=full.",
            )


def _check_token_indices(model: Any, section: LoraConfig) -> None:
    """Raises ModelError if the rows of `lora.trainable_token_indices` do not exist or cannot be trained."""
    if not section.trainable_token_indices:
        return
    num_rows = model.config.get_text_config().vocab_size
    if max(section.trainable_token_indices) >= num_rows:
        problem = f"{max(section.trainable_token_indices)} is not a token of the model, which has {num_rows} rows."
        raise ModelError("lora.trainable_token_indices", problem, "Correct or remove it.")
    _trainable_row_layers(model)


def _check_names(model: Any, section: LoraConfig, *, outside: str | None) -> None:
    """Raises ModelError if a name in the section has no effect. outside: pattern of modules without adapters."""
    named = dict(model.named_modules())
    head = get_head(model)
    linear = {name for name, module in named.items() if _is_linear(module) and module is not head}
    linear = {name for name in linear if not (outside and re.match(outside, name))}
    if section.target_modules == "all-linear":
        adapted = linear & {*_linear_modules(model)}
    else:
        adapted = {name for name in linear if _matches(name, section.target_modules)}
        missing = [one for one in section.target_modules if not any(_matches(name, [one]) for name in linear)]
        if missing:
            raise ModelError(
                "lora.target_modules",
                f"{', '.join(missing)} match no linear module of the {'text decoder' if outside else 'model'}.",
                f"Its linear modules are {', '.join(sorted({name.rpartition('.')[2] for name in linear}))}.",
            )
    for key, patterns in (("rank_pattern", section.rank_pattern), ("alpha_pattern", section.alpha_pattern)):
        used = {next((one for one in patterns if re.match(rf"(.*\.)?({one})$", name)), "") for name in adapted}
        for pattern in patterns.keys() - used:
            problem = f"{pattern} matches no linear module that has an adapter and matches no earlier pattern."
            raise ModelError(f"lora.{key}", problem, "Correct or remove it.")
    for target in section.modules_to_save:
        if not any(_matches(name, [target]) for name in named):
            raise ModelError("lora.modules_to_save", f"{target} matches no module of the model.")


def _matches(name: str, targets: Sequence[str]) -> bool:
    return any(name == target or name.endswith(f".{target}") for target in targets)

"""Applies LoRA and trainable tokens to a model with PEFT, and checks the `lora` settings against the model.

Trainable tokens are separate parameters that replace the embeddings of some tokens, by default the new ones. The other
embeddings are in no optimizer, so neither gradients nor weight decay change them. The cost: each forward pass copies
the embedding, and the output layer if it is not tied.

To train all embeddings, `modules_to_save` gives them a trainable copy. If they're tied, the two layers share that copy.
"""

import logging
import math
import warnings
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING

import torch
from torch import nn

from raylm.config.trainer import LoraConfig
from raylm.errors import ModelError
from raylm.models.experts.lora import use_low_rank_products
from raylm.models.lora.targets import check_adapted, matches_target, select_targets
from raylm.models.vocabulary import get_new_token_ids

if TYPE_CHECKING:
    from peft import PeftConfig, PeftModel
    from peft.tuners.lora import LoraLayer
    from transformers import PreTrainedConfig, PreTrainedModel

logger = logging.getLogger(__name__)


def add_lora(model: "PreTrainedModel", config: LoraConfig, *, seed: int, vision_tower: bool = False) -> "PeftModel":
    """Adds LoRA adapters to linear modules and experts. Only they and the trainable tokens require gradients.

    Args:
        vision_tower: Whether modules outside the text decoder of a vision-language model get adapters too.

    Raises:
        ModelError: A name in `config` matches no suitable module.
    """
    import peft
    from peft.tuners.lora import LoraLayer
    from transformers.pytorch_utils import Conv1D

    new_token_ids = get_new_token_ids(model.config)
    modules_to_save = _add_tied_layers(model, config.modules_to_save)
    unsaved_layers = list_unsaved_layers(model, modules_to_save)
    if new_token_ids and unsaved_layers and not config.trainable_tokens:
        logger.warning(
            "lora.trainable_tokens=false: the %d tokens that are new to this model will not be learned",
            len(new_token_ids),
        )
    check_lora(model, config, vision_tower=vision_tower)
    is_reward_model = model.get_output_embeddings() is None  # a reward model: PEFT also trains and saves its score head
    targets = select_targets(model, config, vision_tower=vision_tower)
    token_ids = set(config.trainable_token_indices)
    if new_token_ids and config.trainable_tokens:
        token_ids.update(new_token_ids)
    trainable_tokens = None
    if token_ids and unsaved_layers:
        _check_no_bias(model)
        trainable_tokens = dict.fromkeys(unsaved_layers, sorted(token_ids))
    peft_config = peft.LoraConfig(
        r=config.rank,
        lora_alpha=config.alpha,
        lora_dropout=config.dropout,
        target_modules=targets.target_modules,
        target_parameters=targets.target_parameters or None,
        exclude_modules=targets.exclude_modules,
        fan_in_fan_out=any(isinstance(module, Conv1D) for module in model.modules()),  # else PEFT warns for GPT-2
        use_rslora=config.use_rslora,
        use_dora=config.use_dora,
        rank_pattern=targets.rank_pattern,
        alpha_pattern=targets.alpha_pattern,
        modules_to_save=modules_to_save or None,
        ensure_weight_tying=saves_tied_layers(model, modules_to_save),
        trainable_token_indices=trainable_tokens,
        task_type="SEQ_CLS" if is_reward_model else "CAUSAL_LM",
    )
    # PEFT 0.21 applies patterns to parameters, but warns that it hasn't. Remove this once it counts those matches.
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", message=r"The following \w+ keys did not match")
        peft_model = apply_peft_config(model, peft_config)
    check_adapted(peft_model, targets)
    use_low_rank_products(peft_model)
    # Initialize again: PEFT has rounded the values to the data type of the base, which depends on the strategy.
    with torch.random.fork_rng(devices=[]):  # checks and exports call this on the CPU, in the process of the user
        torch.default_generator.manual_seed(seed)
        for layer in peft_model.modules():
            if isinstance(layer, LoraLayer):
                _draw_initial_values(layer)
                if config.use_dora:  # also the norms of the base
                    layer.lora_variant[peft_model.active_adapter].init(layer, adapter_name=peft_model.active_adapter)
    return peft_model


def _draw_initial_values(layer: "LoraLayer") -> None:
    """Like PEFT's `reset_lora_parameters`, but always on the CPU, because a GPU draws other numbers from the same seed.
    The adapter's other matrix is already zero."""
    draws = [(linear.weight, partial(nn.init.kaiming_uniform_, a=math.sqrt(5))) for linear in layer.lora_A.values()]
    draws += [(weight, partial(nn.init.normal_)) for weight in layer.lora_embedding_B.values()]
    for weight, draw in draws:
        if not weight.is_meta:
            weight.detach().copy_(draw(torch.empty_like(weight, device="cpu")))


def apply_peft_config(model: "PreTrainedModel", peft_config: "PeftConfig") -> "PeftModel":
    """Like PEFT's `get_peft_model`, but the adapter is tied again when it's saved and loaded."""
    from peft import get_peft_model

    listed = list(getattr(peft_config, "modules_to_save", None) or ())
    peft_model = get_peft_model(model, peft_config)
    if getattr(peft_config, "modules_to_tie", None):  # PEFT 0.21 has removed the name by which it knows to tie them
        peft_config.modules_to_save = listed
    return peft_model


def check_lora(model: "PreTrainedModel", config: LoraConfig, *, vision_tower: bool = False) -> None:
    """Raises ModelError if a name in `config` has no effect, or names a module that cannot be trained.

    The model needs no weights.

    Names from an adapter (`lora.adapter`) may have no effect: `load_peft_adapter` compares its weights with the model.

    Args:
        vision_tower: See add_lora.
    """
    _check_token_indices(model, config)
    if config.adapter is None:
        _check_embedding_layers(model, config)
        select_targets(model, config, vision_tower=vision_tower)
        _check_modules_to_save(model, config)


def add_trainable_tokens(model: "PreTrainedModel") -> "PeftModel":
    """Makes only the embeddings of new tokens trainable. Raises ModelError if the model has none."""
    from peft import TrainableTokensConfig, get_peft_model

    new_token_ids = check_new_tokens(model.config, model.name_or_path)
    _check_no_bias(model)
    peft_config = TrainableTokensConfig(
        target_modules=list_embedding_layers(model), token_indices=list(new_token_ids), task_type="CAUSAL_LM"
    )
    # PEFT 0.21 warns of tied layers, though it ties these tokens. Remove this once the warning exempts them.
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", message="Model has `tie_word_embeddings=True`")
        return get_peft_model(model, peft_config)


def check_new_tokens(hf_config: "PreTrainedConfig", name: str) -> range:
    """Returns the ids of new tokens. Raises ModelError if the configuration of the model names none."""
    new_token_ids = get_new_token_ids(hf_config)
    if new_token_ids is None:
        raise ModelError(name, "has no new tokens.", "Add some with raylm vocab extend, or set method=full.")
    return new_token_ids


def untie_adapted(model: "PreTrainedModel") -> None:
    """Unties the embedding and the output layer if an adapter changes or replaces them separately.

    Otherwise, merging would add the update of one layer to the other one too.
    """
    from peft.tuners.trainable_tokens import TrainableTokensLayer
    from peft.tuners.tuners_utils import BaseTunerLayer
    from peft.utils import ModulesToSaveWrapper

    head = model.get_output_embeddings()
    embedding = model.get_input_embeddings()
    if isinstance(head, ModulesToSaveWrapper) and head.weight is embedding.weight:
        return
    layers = [layer for layer in (embedding, head) if not isinstance(layer, TrainableTokensLayer)]
    is_adapted = any(isinstance(layer, BaseTunerLayer | ModulesToSaveWrapper) for layer in layers)
    if head is not None and is_adapted and getattr(model.config, "tie_word_embeddings", False):
        for module in head.modules():
            if isinstance(module, torch.nn.Linear):
                module.weight = torch.nn.Parameter(module.weight.detach().clone(), requires_grad=False)
        model.config.tie_word_embeddings = False
        model.config.get_text_config().tie_word_embeddings = False


def list_embedding_layers(model: "PreTrainedModel") -> list[str]:
    """Returns the module names of the embedding and, if it is not tied, of the output layer."""
    names = _name_embedding_and_head(model)
    head = model.get_output_embeddings()
    is_tied = head is not None and head.weight is model.get_input_embeddings().weight
    return names[:1] if is_tied else names


def list_unsaved_layers(model: "PreTrainedModel", modules_to_save: Sequence[str]) -> list[str]:
    """Returns the layers from `list_embedding_layers` that aren't trained in full."""
    if saves_tied_layers(model, modules_to_save):
        return []
    return [name for name in list_embedding_layers(model) if not matches_target(name, modules_to_save)]


def saves_tied_layers(model: "PreTrainedModel", modules_to_save: Sequence[str]) -> bool:
    """Returns whether the embedding and the output layer share a matrix, and `modules_to_save` names either one."""
    names = _name_embedding_and_head(model)
    is_tied = len(names) > len(list_embedding_layers(model))
    return is_tied and any(matches_target(name, modules_to_save) for name in names)


def _name_embedding_and_head(model: "PreTrainedModel") -> list[str]:
    layers = (model.get_input_embeddings(), model.get_output_embeddings())
    return [name for layer in layers for name, module in model.named_modules() if module is layer]


def _add_tied_layers(model: "PreTrainedModel", modules_to_save: Sequence[str]) -> list[str]:
    """Returns `modules_to_save` with both tied layers, if it has one of them."""
    if not saves_tied_layers(model, modules_to_save):
        return list(modules_to_save)
    missing = [name for name in _name_embedding_and_head(model) if not matches_target(name, modules_to_save)]
    # PEFT only ties them if it sees one of Llama's names, whether or not the model has such a module.
    return list(dict.fromkeys([*modules_to_save, *missing, "lm_head"]))


def _check_no_bias(model: "PreTrainedModel") -> None:
    if getattr(model.get_output_embeddings(), "bias", None) is not None:
        raise ModelError(
            model.name_or_path,
            "its output layer has a bias, so individual tokens cannot be trained.",
            f"With method=lora, train all of them: {_suggest_saving(model)}.",
        )


def _suggest_saving(model: "PreTrainedModel") -> str:
    names = [name.rpartition(".")[2] for name in _name_embedding_and_head(model)]
    return f"'lora.modules_to_save=[{','.join(names)}]'"


def _check_embedding_layers(model: "PreTrainedModel", config: LoraConfig) -> None:
    """Raises ModelError if the embedding or the output layer is named in a way that can't train it."""
    targets = () if config.target_modules == "all-linear" else config.target_modules
    names = _name_embedding_and_head(model)
    if listed := [target for target in targets if any(matches_target(name, [target]) for name in names)]:
        raise ModelError(
            "lora.target_modules",
            f"{' and '.join(listed)} can be trained in full, but not with adapters.",
            f"Remove {'them' if listed[1:] else 'it'}, and set {_suggest_saving(model)}.",
        )
    has_bias = getattr(model.get_output_embeddings(), "bias", None) is not None
    if has_bias and saves_tied_layers(model, config.modules_to_save):
        problem = "PEFT would drop the bias of this model's tied output layer."
        raise ModelError("lora.modules_to_save", problem, "Remove that layer and the embedding, or set method=full.")


def _check_token_indices(model: "PreTrainedModel", config: LoraConfig) -> None:
    """Raises ModelError if the tokens in `lora.trainable_token_indices` do not exist or cannot be trained."""
    if not config.trainable_token_indices:
        return
    vocab_size = model.config.get_text_config().vocab_size
    if max(config.trainable_token_indices) >= vocab_size:
        problem = f"{max(config.trainable_token_indices)} is out of range for the model, which has {vocab_size} tokens."
        raise ModelError("lora.trainable_token_indices", problem, "Fix or remove it.")
    if list_unsaved_layers(model, config.modules_to_save):
        _check_no_bias(model)


def _check_modules_to_save(model: "PreTrainedModel", config: LoraConfig) -> None:
    names = [name for name, _ in model.named_modules()]
    for target in config.modules_to_save:
        if not any(matches_target(name, [target]) for name in names):
            remedy = f"To train its embeddings, set {_suggest_saving(model)}."
            raise ModelError("lora.modules_to_save", f"{target} matches no module in the model.", remedy)

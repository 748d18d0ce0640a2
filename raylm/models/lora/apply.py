"""Applies LoRA and trainable tokens to a model with PEFT, and checks the `lora` settings against the model.

Trainable tokens are separate parameters that replace the embeddings of some tokens, by default the new ones. The other
embeddings are in no optimizer, so neither gradients nor weight decay change them. The cost: each forward pass copies
the embedding, and the output layer if it is not tied.
"""

import logging
import warnings
from typing import TYPE_CHECKING

import torch

from raylm.config.trainer import LoraConfig
from raylm.errors import ModelError
from raylm.models.experts.lora import use_low_rank_products
from raylm.models.lora.targets import check_adapted, matches_target, select_targets
from raylm.models.structure import get_head
from raylm.models.vocabulary import get_new_token_ids

if TYPE_CHECKING:
    from peft import PeftModel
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
    if new_token_ids and not config.trainable_tokens:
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
    if token_ids:
        trainable_tokens = dict.fromkeys(_list_trainable_token_layers(model), sorted(token_ids))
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
        modules_to_save=list(config.modules_to_save) or None,
        trainable_token_indices=trainable_tokens,
        task_type="SEQ_CLS" if is_reward_model else "CAUSAL_LM",
    )
    # PEFT 0.21 applies patterns to parameters, but warns that it hasn't. Remove this once it counts those matches.
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", message=r"The following \w+ keys did not match")
        peft_model = peft.get_peft_model(model, peft_config)
    check_adapted(peft_model, targets)
    use_low_rank_products(peft_model)
    # Initialize again: PEFT has rounded the values to the data type of the base, which depends on the strategy.
    with torch.random.fork_rng(devices=[]):  # checks and exports call this on the CPU, in the process of the user
        torch.default_generator.manual_seed(seed)
        if any(parameter.is_cuda for parameter in peft_model.parameters()):
            torch.cuda.manual_seed_all(seed)
        for layer in peft_model.modules():
            if isinstance(layer, LoraLayer):
                layer.reset_lora_parameters(peft_model.active_adapter, True)
                if config.use_dora:  # also the norms of the base
                    layer.lora_variant[peft_model.active_adapter].init(layer, adapter_name=peft_model.active_adapter)
    return peft_model


def check_lora(model: "PreTrainedModel", config: LoraConfig, *, vision_tower: bool = False) -> None:
    """Raises ModelError if a name in `config` has no effect, or names a module that cannot be trained.

    The model needs no weights.

    Names from an adapter (`lora.adapter`) may have no effect: `load_peft_adapter` compares its weights with the model.

    Args:
        vision_tower: See add_lora.
    """
    _check_heads(model, config)
    _check_token_indices(model, config)
    if config.adapter is None:
        select_targets(model, config, vision_tower=vision_tower)
        _check_modules_to_save(model, config)


def add_trainable_tokens(model: "PreTrainedModel") -> "PeftModel":
    """Makes only the embeddings of new tokens trainable. Raises ModelError if the model has none."""
    from peft import TrainableTokensConfig, get_peft_model

    new_token_ids = check_new_tokens(model.config, model.name_or_path)
    peft_config = TrainableTokensConfig(
        target_modules=_list_trainable_token_layers(model), token_indices=list(new_token_ids), task_type="CAUSAL_LM"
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
    """Unties the embedding and the output layer if an adapter changes or replaces either one.

    Otherwise, merging would add the update of one layer to the other one too.
    """
    from peft.tuners.trainable_tokens import TrainableTokensLayer
    from peft.tuners.tuners_utils import BaseTunerLayer
    from peft.utils import ModulesToSaveWrapper

    head = model.get_output_embeddings()
    layers = [layer for layer in (model.get_input_embeddings(), head) if not isinstance(layer, TrainableTokensLayer)]
    is_adapted = any(isinstance(layer, BaseTunerLayer | ModulesToSaveWrapper) for layer in layers)
    if head is not None and is_adapted and getattr(model.config, "tie_word_embeddings", False):
        for module in head.modules():
            if isinstance(module, torch.nn.Linear):
                module.weight = torch.nn.Parameter(module.weight.detach().clone(), requires_grad=False)
        model.config.tie_word_embeddings = False
        model.config.get_text_config().tie_word_embeddings = False


def list_embedding_layers(model: "PreTrainedModel") -> list[str]:
    """Returns the module names of the embedding and, if it is not tied, of the output layer."""
    embedding = model.get_input_embeddings()
    head = model.get_output_embeddings()
    layers = [embedding]
    if head is not None and head.weight is not embedding.weight:
        layers.append(head)
    return [name for layer in layers for name, module in model.named_modules() if module is layer]


def _list_trainable_token_layers(model: "PreTrainedModel") -> list[str]:
    if getattr(model.get_output_embeddings(), "bias", None) is not None:
        raise ModelError(
            model.name_or_path,
            "its output layer has a bias, so individual tokens cannot be trained.",
            "Set method=full, or lora.trainable_tokens=false without lora.trainable_token_indices.",
        )
    return list_embedding_layers(model)


def _check_heads(model: "PreTrainedModel", config: LoraConfig) -> None:
    """Raises ModelError if the output layer gets an adapter, or if a copy of one of two tied layers is trained."""
    embedding = model.get_input_embeddings()
    head = model.get_output_embeddings()
    targets = () if config.target_modules == "all-linear" else config.target_modules
    for name, module in model.named_modules():
        if module is head and matches_target(name, targets):
            raise ModelError(
                "lora.target_modules",
                f"{name} is the output layer, which the loss computes without adapters.",
                "Remove it, or set method=full to train it.",
            )
        is_tied = module in (embedding, head) and embedding.weight is get_head(model).weight
        if is_tied and matches_target(name, config.modules_to_save):
            raise ModelError(
                "lora.modules_to_save",
                f"{name} is tied: embedding and output layer share a matrix, which a copy would separate.",
                "Remove it, or set method=full.",
            )


def _check_token_indices(model: "PreTrainedModel", config: LoraConfig) -> None:
    """Raises ModelError if the tokens in `lora.trainable_token_indices` do not exist or cannot be trained."""
    if not config.trainable_token_indices:
        return
    vocab_size = model.config.get_text_config().vocab_size
    if max(config.trainable_token_indices) >= vocab_size:
        problem = f"{max(config.trainable_token_indices)} is out of range for the model, which has {vocab_size} tokens."
        raise ModelError("lora.trainable_token_indices", problem, "Fix or remove it.")
    _list_trainable_token_layers(model)


def _check_modules_to_save(model: "PreTrainedModel", config: LoraConfig) -> None:
    names = [name for name, _ in model.named_modules()]
    for target in config.modules_to_save:
        if not any(matches_target(name, [target]) for name in names):
            raise ModelError("lora.modules_to_save", f"{target} matches no module in the model.")

"""Loads adapters, saved by raylm or by plain PEFT, into their base model.

PEFT ignores tensors whose names match no module, and initializes missing ones. An adapter with other names, for example
from a compiled model, would then have no effect. So raylm translates the names that it can (names.py), and raises an
error for unused and for missing tensors.
"""

import logging
import re
import warnings
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import torch

from raylm.config.shared import ModelConfig
from raylm.config.trainer import LoraConfig
from raylm.errors import ModelError, first_line
from raylm.models.experts.lora import list_other_parameter_adapters, use_low_rank_products
from raylm.models.files.opened import fetch_adapter
from raylm.models.files.writing import get_loaded_commit
from raylm.models.lora.apply import apply_peft_config, list_embedding_layers, list_unsaved_layers, saves_tied_layers
from raylm.models.lora.base_model import check_adapter_base, sample_base
from raylm.models.lora.files import CONFIG_FILE, TRAIN_ON_MERGED, read_adapter, warn_about_layers
from raylm.models.lora.names import Translation, translate_adapter
from raylm.models.tokenizer import load_tokenizer
from raylm.models.vocabulary import NEW_TOKENS_KEY, get_new_token_ids

if TYPE_CHECKING:
    from peft import PeftConfig, PeftModel
    from transformers import PreTrainedModel, PreTrainedTokenizerBase

logger = logging.getLogger(__name__)


def read_peft_config(folder: Path, model: "PreTrainedModel | None" = None) -> "PeftConfig":
    """Reads the PEFT configuration of an adapter folder. Raises ModelError if it or the safetensors file is missing.

    Args:
        model: The base model, whose module names the result then has.
    """
    from peft import PeftConfig

    read_adapter(folder, str(folder))
    try:
        peft_config = PeftConfig.from_pretrained(str(folder))
    except (ValueError, TypeError, KeyError) as error:
        raise ModelError(str(folder), f"{CONFIG_FILE} is not valid: {first_line(error)}") from None
    if model is not None:
        for key, value in _translate(folder, model).settings.items():
            setattr(peft_config, key, set(value) if key == "target_modules" else value)
    return peft_config


def load_peft_adapter(
    model: "PreTrainedModel", folder: Path, peft_config: "PeftConfig", *, trainable: bool = False
) -> "PeftModel":
    """Loads an adapter into a model. On the meta device, checks only names and shapes.

    Args:
        peft_config: Result of `read_peft_config` for this model.

    Returns:
        The PEFT model.

    Raises:
        ModelError: A tensor of the adapter matches no module of the model, or one is missing.
    """
    from peft.tuners.tuners_utils import BaseTunerLayer

    peft_config.inference_mode = not trainable
    name = model.name_or_path or type(model).__name__
    try:
        # PEFT 0.21 warns of tied layers, another path of the base, and copies to the meta device. All are intended
        # here, so this stays until PEFT can be told so.
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            peft_model = apply_peft_config(model, peft_config)
            unused, missing = _load_weights(peft_model, folder, trainable=trainable)
    except (RuntimeError, ValueError, KeyError, TypeError) as error:
        problem = f"does not fit {name}: {' '.join(str(error).split())[:200]}"
        raise ModelError(str(folder), problem, "Use the base model it was trained on.") from None
    if unused:
        problem = f"does not fit {name}, which has no module for {len(unused)} of its tensors, such as {unused[0]}."
        raise ModelError(str(folder), problem, "Use the base model it was trained on.")
    if missing:
        raise ModelError(str(folder), f"lacks {missing[0]}, which its {CONFIG_FILE} requires.")
    use_low_rank_products(peft_model)
    modules = dict(peft_model.named_modules())
    tuned = [name for name, module in modules.items() if isinstance(module, BaseTunerLayer)]
    warn_about_layers(tuned, [name for name, module in modules.items() if hasattr(module, "weight")], str(folder))
    return peft_model


def continue_adapter(model: "PreTrainedModel", config: LoraConfig) -> "PeftModel":
    """Loads the adapter of `lora.adapter` into a model. Only the parameters of the adapter require gradients.

    On the meta device, checks only names and shapes.

    Raises:
        ModelError: The adapter belongs to another model.
    """
    from peft.tuners.lora import LoraLayer

    assert config.adapter is not None
    folder = fetch_adapter(config.adapter)
    check_adapter_base(folder, sample_base(model.name_or_path, get_loaded_commit(model.config)), config.adapter)
    peft_config = read_peft_config(folder, model)
    is_reward_model = model.get_output_embeddings() is None
    is_reward_adapter = peft_config.task_type == "SEQ_CLS"
    if is_reward_model and not is_reward_adapter:
        raise ModelError(
            str(folder),
            "is an adapter for a language model, but the run trains a reward model.",
            "Merge it with raylm adapter merge, set model.path to the result, and remove lora.adapter.",
        )
    if is_reward_adapter and not is_reward_model:
        raise ModelError(
            str(folder),
            "is an adapter for a reward model, but the run trains a language model.",
            "Set objective=reward, or use another adapter.",
        )
    base_size = model.get_input_embeddings().weight.shape[0]
    if sizes := set(_read_saved_vocab_sizes(model, folder).values()) - {base_size}:
        problem = f"resizes the model's embedding from {base_size} to {max(sizes)} tokens, which training can't do."
        raise ModelError(str(folder), problem, TRAIN_ON_MERGED)
    peft_config.lora_dropout = config.dropout
    new_token_ids = get_new_token_ids(model.config)
    saved = peft_config.modules_to_save or ()
    if saves_tied_layers(model, saved) and not peft_config.ensure_weight_tying:
        problem = "has separated the model's tied embedding and output layer, which raylm does not train."
        raise ModelError(str(folder), problem, TRAIN_ON_MERGED)
    if new_token_ids and list_unsaved_layers(model, saved) and not peft_config.trainable_token_indices:
        logger.warning(
            "%s does not contain the %d tokens that are new to this model: they are not trained",
            folder,
            len(new_token_ids),
        )
    peft_model = load_peft_adapter(model, folder, peft_config, trainable=True)
    if isinstance(model.get_output_embeddings(), LoraLayer):
        problem = "has low-rank matrices on the output layer, which raylm does not train."
        raise ModelError(str(folder), problem, TRAIN_ON_MERGED)
    if untrainable := list_other_parameter_adapters(peft_model):
        problem = (
            f"adapts a parameter of {untrainable[0].removeprefix('base_model.model.')}, which raylm does not train."
        )
        raise ModelError(str(folder), problem, TRAIN_ON_MERGED)
    return peft_model


def check_adapter_tokens(config: ModelConfig, adapter: str) -> None:
    """Raises ModelError if an adapter has learned tokens that training, with the base's tokenizer, would split up.

    Many embeddings have spare rows, as Qwen's do, so shapes alone don't tell.
    """
    folder = fetch_adapter(adapter)
    settings, _ = read_adapter(folder, adapter)
    has_embeddings = settings.get("modules_to_save") or settings.get("trainable_token_indices")
    if not (has_embeddings and (folder / "tokenizer_config.json").is_file()):
        return
    load = partial(load_tokenizer, trust_remote_code=config.trust_remote_code)
    known = load(config.path, revision=config.revision).get_vocab()
    tokenizer = load(str(folder))
    added = tokenizer.get_vocab().keys() - known.keys()
    if _has_dedicated_pad_token(tokenizer):
        added.discard(tokenizer.pad_token)
    if added:
        problem = f"adds tokens that {config.path} lacks, such as {min(added)!r}, which training can't do."
        raise ModelError(adapter, problem, TRAIN_ON_MERGED)


def attach_adapter(model: "PreTrainedModel", folder: Path, tokenizer: "PreTrainedTokenizerBase | None") -> "PeftModel":
    """Loads an adapter into a base model that's already loaded.

    Args:
        tokenizer: The one in the adapter folder, if any. If the adapter was trained with another vocabulary size, the
            base model is resized.

    Raises:
        ModelError: The adapter lacks the embeddings of new tokens, or belongs to another model.
    """
    peft_config = read_peft_config(folder, model)
    _resize_for_adapter(model, folder, peft_config, tokenizer)
    return load_peft_adapter(model, folder, peft_config)


def load_exact_weights(peft_model: "PeftModel", folder: Path) -> None:
    """Loads an adapter's weights in fp32. PEFT would round full modules, tokens and biases to the base's dtype."""
    saved = set(_translate(folder, peft_model.get_base_model()).tensors.values())
    for name, weight in peft_model.named_parameters(remove_duplicate=False):
        if name in saved or ".modules_to_save." in name or ".trainable_tokens_" in name:
            weight.data = weight.data.float()
    _load_weights(peft_model, folder, trainable=False)


def _translate(folder: Path, model: "PreTrainedModel") -> Translation:
    return translate_adapter(*read_adapter(folder, str(folder)), dict(model.named_modules()))


def _load_weights(peft_model: "PeftModel", folder: Path, *, trainable: bool) -> tuple[list[str], list[str]]:
    """Loads an adapter's tensors. Returns the names of those that match no module, and of the missing ones."""
    translation = _translate(folder, peft_model.get_base_model())
    key_mapping = {rf"^{re.escape(old)}\.": f"{new}." for old, new in translation.roots.items()}
    loaded = peft_model.load_adapter(
        str(folder), "default", is_trainable=trainable, torch_device="cpu", key_mapping=key_mapping
    )
    # After a resize, PEFT saves a trained embedding again under its internal name, and never loads that copy.
    internal = {name.replace(".default", "") for name, _ in peft_model.named_parameters(remove_duplicate=False)}
    harmless = translation.ignored | internal
    unused = [name for name in loaded.unexpected_keys if name.replace(".default", "") not in harmless]
    return unused, loaded.missing_keys


@torch.no_grad()
def _resize_for_adapter(
    model: "PreTrainedModel", folder: Path, peft_config: "PeftConfig", tokenizer: "PreTrainedTokenizerBase | None"
) -> None:
    """Gives a model an adapter's vocabulary size.

    If LoRA targets only the embedding or only the output layer, PEFT doesn't save the other one, even if it has grown.
    That's harmless for a pad token. It gets the mean of the old rows, so its logit is never the largest.

    Raises:
        ModelError: Neither has the weights of a token in use.
    """
    layers = list_embedding_layers(model)
    old_size = model.get_input_embeddings().weight.shape[0]
    saved_sizes = _read_saved_vocab_sizes(model, folder)
    if tokenizer and len(tokenizer) > old_size and not saved_sizes and _is_base_vocabulary(model, tokenizer):
        return  # like Gemma 3 1B, the base has a token without an embedding
    new_size = max(saved_sizes.values(), default=max(old_size, len(tokenizer or ())))
    added = set(range(old_size, len(tokenizer) if tokenizer else new_size))
    needed = added - {tokenizer.pad_token_id} if tokenizer and _has_dedicated_pad_token(tokenizer) else added
    for layer, trained in zip(layers, _list_trained_token_ids(peft_config, layers), strict=True):
        if missing := needed - trained - set(range(old_size, saved_sizes.get(layer, 0))):
            problem = f"has no weights in {layer} for token {min(missing)}, which {model.name_or_path} also lacks."
            remedy = "Set --base to the resized model it was trained on, or retrain with that layer in modules_to_save."
            if not tokenizer:
                remedy += " If it's only a pad token, save the training tokenizer in the adapter's folder."
            raise ModelError(str(folder), problem, remedy)
    if new_size != old_size:
        model.resize_token_embeddings(new_size, mean_resizing=False)
        for layer in layers:
            for parameter in model.get_submodule(layer).parameters():
                parameter[old_size:] = parameter[:old_size].mean(0)
    if tokenizer and added:
        setattr(model.config, NEW_TOKENS_KEY, [old_size, len(added)])


def _is_base_vocabulary(model: "PreTrainedModel", tokenizer: "PreTrainedTokenizerBase") -> bool:
    try:
        return len(tokenizer) == len(load_tokenizer(model.name_or_path, revision=get_loaded_commit(model.config)))
    except ModelError:
        return False


def _has_dedicated_pad_token(tokenizer: "PreTrainedTokenizerBase") -> bool:
    """Returns whether there is a pad token with no other role, such as ending a turn."""
    other_roles = (None, tokenizer.bos_token, tokenizer.eos_token, tokenizer.unk_token)
    return tokenizer.pad_token not in other_roles and tokenizer.pad_token not in str(tokenizer.chat_template)


def _read_saved_vocab_sizes(model: "PreTrainedModel", folder: Path) -> dict[str, int]:
    """Returns the number of rows for each of `list_embedding_layers` whose full matrix is in an adapter."""
    _, shapes = read_adapter(folder, str(folder))
    shapes = {new: shapes[old] for old, new in _translate(folder, model).tensors.items()}
    sizes = {}
    for layer in list_embedding_layers(model):
        weight = model.get_submodule(layer).weight
        tied = [name for name, module in model.named_modules() if getattr(module, "weight", None) is weight]
        wrapped = (f"{name}.{wrapper}base_layer.weight" for name in tied for wrapper in ("", "token_adapter."))
        endings = (f"{layer}.weight", *wrapped)
        for key, shape in shapes.items():
            if key.endswith(endings):
                sizes[layer] = shape[0]
    return sizes


def _list_trained_token_ids(peft_config: "PeftConfig", layers: list[str]) -> list[set[int]]:
    """Returns the trainable tokens of each layer. In the configuration, a plain list belongs to the embedding."""
    listed = getattr(peft_config, "trainable_token_indices", None) or {}
    by_layer = {layers[0]: listed} if isinstance(listed, list) else listed
    return [
        {token_id for name, ids in by_layer.items() if layer.endswith(name) for token_id in ids} for layer in layers
    ]

"""Creates an untrained draft model for speculative decoding from some of the decoder blocks of its target model."""

import copy
from collections.abc import Sequence
from typing import TYPE_CHECKING

import torch

from raylm.errors import ModelError
from raylm.models.export.mtp import remove_mtp_layers
from raylm.models.structure import get_decoder_blocks

if TYPE_CHECKING:
    from transformers import PreTrainedConfig, PreTrainedModel


def select_evenly(num_layers: int, count: int) -> tuple[int, ...]:
    """Selects `count` evenly spaced layers, including the first and the last one. For `count=1`, selects the first."""
    if count == 1:
        return (0,)
    return tuple(round(index * (num_layers - 1) / (count - 1)) for index in range(count))


def check_separable_layers(hf_config: "PreTrainedConfig", name: str) -> None:
    """Raises ModelError if the decoder blocks of a model do not work without the other ones, as in Gemma 4 E4B."""
    text_config = hf_config.get_text_config()
    if getattr(text_config, "num_kv_shared_layers", 0) or getattr(text_config, "hidden_size_per_layer_input", 0):
        problem = "has layers that share keys and values or an embedding table, so a draft cannot use some of them."
        raise ModelError(name, problem, "Use a smaller model of the same family as the draft.")


def keep_layers(model: "PreTrainedModel", layers: Sequence[int]) -> "PreTrainedModel":
    """Returns a model with the given decoder blocks, and with the embeddings, final norm and output layer of `model`.

    Both models share their tensors. Raises ModelError if the decoder blocks cannot be found.
    """
    blocks = get_decoder_blocks(model)
    prefix = next(name for name, module in model.named_modules() if module is blocks) + "."
    config = _copy_config_for_layers(model.config, layers)
    with torch.device("meta"):
        draft = type(model)(config)
    new_index = {old: new for new, old in enumerate(layers)}
    state = {}
    for name, tensor in model.state_dict().items():
        if not name.startswith(prefix):
            state[name] = tensor
            continue
        index, _, suffix = name.removeprefix(prefix).partition(".")
        if int(index) in new_index:
            state[f"{prefix}{new_index[int(index)]}.{suffix}"] = tensor
    return _assign_tensors(draft, state, model)


def _copy_config_for_layers(hf_config: "PreTrainedConfig", layers: Sequence[int]) -> "PreTrainedConfig":
    """Copies a configuration for the given layers. Selects their entries in `per_layer_config`, and in lists with one
    entry per layer."""
    config = copy.deepcopy(hf_config)
    text_config = config.get_text_config()
    total = text_config.num_hidden_layers
    overrides = {
        new: {key: getattr(text_config.per_layer_config[old], key) for key in text_config.per_layer_attributes or ()}
        for new, old in enumerate(layers)
    }
    for key, value in list(vars(text_config).items()):
        if isinstance(value, list) and len(value) == total and key != "architectures":
            setattr(text_config, key, [value[layer] for layer in layers])
    text_config.num_hidden_layers = len(layers)
    if text_config.is_heterogeneous:
        text_config.per_layer_config = overrides
    remove_mtp_layers(config)
    return config


def _assign_tensors(
    draft: "PreTrainedModel", state: dict[str, torch.Tensor], model: "PreTrainedModel"
) -> "PreTrainedModel":
    """Sets the tensors of a model on the meta device. Copies buffers that are not in `state` from `model`."""
    draft.load_state_dict(state, assign=True, strict=False)
    draft.tie_weights()
    sources = dict(model.named_buffers())
    for name, buffer in list(draft.named_buffers()):
        if buffer.is_meta:
            parent, _, last = name.rpartition(".")
            draft.get_submodule(parent).register_buffer(last, sources[name].clone(), persistent=False)
    missing = [name for name, tensor in draft.state_dict().items() if tensor.is_meta]
    assert not missing, missing
    draft.generation_config = model.generation_config
    return draft.eval()

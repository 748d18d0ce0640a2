"""Creates a smaller model from some of the decoder blocks of a model."""

import copy
from collections.abc import Sequence
from typing import Any

import torch

from raylm.models.structure import get_decoder_blocks


def select_evenly(num_layers: int, count: int) -> tuple[int, ...]:
    """Selects `count` evenly spaced layers, including the first and the last one. For `count=1`, selects the first."""
    if count == 1:
        return (0,)
    return tuple(round(index * (num_layers - 1) / (count - 1)) for index in range(count))


def keep_layers(model: Any, layers: Sequence[int]) -> Any:
    """Returns a model with the given decoder blocks, and with the embeddings, final norm and output layer of `model`.

    Both models share their tensors. Raises ModelError if the decoder blocks cannot be found.
    """
    blocks = get_decoder_blocks(model)
    prefix = next(name for name, module in model.named_modules() if module is blocks) + "."
    config = _with_layers(model.config, layers)
    with torch.device("meta"):
        small = type(model)(config)
    new_index = {old: new for new, old in enumerate(layers)}
    state = {}
    for name, tensor in model.state_dict().items():
        if not name.startswith(prefix):
            state[name] = tensor
            continue
        number, _, rest = name.removeprefix(prefix).partition(".")
        if int(number) in new_index:
            state[f"{prefix}{new_index[int(number)]}.{rest}"] = tensor
    return _fill(small, state, model)


def _with_layers(model_config: Any, layers: Sequence[int]) -> Any:
    """Copies a configuration for the given layers. Selects their entries in lists with one entry per layer."""
    config = copy.deepcopy(model_config)
    text = config.get_text_config()
    total = text.num_hidden_layers
    for key, value in list(vars(text).items()):
        if isinstance(value, list) and len(value) == total and key != "architectures":
            setattr(text, key, [value[layer] for layer in layers])
    text.num_hidden_layers = len(layers)
    return config


def _fill(small: Any, state: dict[str, torch.Tensor], model: Any) -> Any:
    """Sets the tensors of a model on the meta device. Copies buffers that are not in `state` from `model`."""
    small.load_state_dict(state, assign=True, strict=False)
    small.tie_weights()
    sources = dict(model.named_buffers())
    for name, buffer in list(small.named_buffers()):
        if buffer.is_meta:
            parent, _, last = name.rpartition(".")
            small.get_submodule(parent).register_buffer(last, sources[name].clone(), persistent=False)
    missing = [name for name, tensor in small.state_dict().items() if tensor.is_meta]
    assert not missing, missing
    small.generation_config = model.generation_config
    return small.eval()

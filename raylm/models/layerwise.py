"""Runs a memory-mapped model on the CPU. Only one layer at a time needs memory for its weights in fp32."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING

import torch
from torch import Tensor, nn

from raylm.models.attention.switch import use_attention
from raylm.models.structure import unwrap_model

if TYPE_CHECKING:
    from peft import PeftModel
    from transformers import PreTrainedModel


def pad_token_ids(sequences: Sequence[Sequence[int]]) -> tuple[Tensor, Tensor]:
    """Pads sequences on the right. Returns the token ids and the boolean attention mask, both (sequences, longest)."""
    ids = nn.utils.rnn.pad_sequence([torch.tensor(sequence) for sequence in sequences], batch_first=True)
    return ids, torch.arange(ids.shape[1]) < torch.tensor([len(sequence) for sequence in sequences])[:, None]


@contextmanager
def run_in_fp32(model: "PreTrainedModel | PeftModel") -> Iterator[None]:
    """Within the block, a model runs with `upcast_weights`, eager attention and no dropout."""
    was_training = model.training
    model.eval()
    try:
        with use_attention(unwrap_model(model), "eager"), upcast_weights(model):
            yield
    finally:
        model.train(was_training)


@contextmanager
def upcast_weights(model: nn.Module) -> Iterator[None]:
    """Within the block, each module converts its weights to fp32 when it is called, and restores them afterwards.
    Hooks that are added in the block see the converted weights."""
    stored: dict[nn.Parameter, Tensor] = {}

    def convert(module: nn.Module, inputs: tuple[Tensor, ...]) -> None:
        for weight in _iterate_used_weights(module):
            if weight.is_floating_point() and weight not in stored:
                stored[weight] = weight.data
                weight.data = weight.data.float()

    def restore(module: nn.Module, *_: tuple[Tensor, ...] | Tensor) -> None:
        for weight in _iterate_used_weights(module):
            weight.data = stored.pop(weight, weight.data)

    hooks = [module.register_forward_pre_hook(convert) for module in model.modules()]
    hooks += [module.register_forward_hook(restore) for module in model.modules()]
    try:
        yield
    finally:
        for hook in hooks:
            hook.remove()


def _iterate_used_weights(module: nn.Module) -> Iterator[nn.Parameter]:
    """Yields the weights that a module uses itself. PEFT's trainable tokens use the weights of their base layer without
    calling it, and indexers (attention/sparse.py) read a layer's data type before they call it."""
    is_indexer = type(module).__name__.endswith("Indexer")
    return module.parameters(recurse=is_indexer or hasattr(module, "get_merged_weights"))

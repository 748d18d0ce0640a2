"""Finds out whether a model's activations fit in fp16, with one short forward pass on the CPU.

The model is memory-mapped, and only one layer at a time needs memory for its weights in fp32.
"""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING

import torch
from torch import Tensor, nn

from raylm.models.attention.switch import use_attention

if TYPE_CHECKING:
    from transformers import PreTrainedModel


_MAX_PEAK = 2.0**15
"""Largest activation that counts as safe in fp16, whose values end at 65,504."""


def fits_in_fp16(model: "PreTrainedModel", input_ids: Sequence[int]) -> bool:
    """Returns whether every module's output stays well within fp16's range on these tokens."""
    peaks = []

    def record_peak(module: nn.Module, inputs: tuple[Tensor, ...], output: Tensor | tuple[Tensor, ...]) -> None:
        if isinstance(output, Tensor) and output.is_floating_point() and output.numel():
            peaks.append(float(output.abs().max()))

    with torch.no_grad(), torch.compiler.set_stance("force_eager"), run_in_fp32(model), ExitStack() as stack:
        for module in model.modules():
            stack.enter_context(module.register_forward_hook(record_peak))
        model(input_ids=torch.tensor([input_ids]), use_cache=False)
    return all(peak <= _MAX_PEAK for peak in peaks)


@contextmanager
def run_in_fp32(model: "PreTrainedModel") -> Iterator[None]:
    """Within the block, a model runs in fp32, with eager attention and no dropout."""
    was_training = model.training
    model.eval()
    try:
        with use_attention(model, "eager"), _upcast_weights(model):
            yield
    finally:
        model.train(was_training)


@contextmanager
def _upcast_weights(model: nn.Module) -> Iterator[None]:
    """Within the block, each module converts its weights to fp32 when it is called, and restores them afterwards."""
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
    """Yields a module's own weights. Indexers (attention/sparse.py) also read their layers' dtype before a call."""
    return module.parameters(recurse=type(module).__name__.endswith("Indexer"))

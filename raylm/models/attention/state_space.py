"""State-space and linear-attention layers ("mixers") with packed sequences: they run on one sequence at a time.

Their convolution and their recurrent state would otherwise carry information from one sequence to the next. The cost is
a call per sequence and layer. transformers has kernels for packed sequences for some of these layers, but only on GPUs
and with additional packages.
"""

from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor, nn


class _PerSequenceMixin:
    """Replaces the forward pass of a layer. It is a base class and not a hook, so copies of the layer have it too."""

    seq_lengths: tuple[int, ...] = ()

    @torch.compiler.disable
    def forward(self, hidden_states: Tensor, *args: Any, **kwargs: Any) -> Tensor:
        """Runs the layer on each of the packed sequences separately. hidden_states: (1, tokens, hidden_size)."""
        run = super().forward  # type: ignore[misc]
        tokens = hidden_states.shape[1]
        kwargs.pop("cu_seq_lens_q", None)
        lengths = self.seq_lengths if sum(self.seq_lengths) == tokens else (tokens,)
        return torch.cat([run(part, *args, **kwargs) for part in hidden_states.split(lengths, dim=1)], dim=1)


def find_mixers(model: nn.Module) -> list[nn.Module]:
    """Returns the layers with a convolution over tokens, such as those of Mamba and Gated DeltaNet."""
    return [module for module in model.modules() if any(isinstance(child, nn.Conv1d) for child in module.children())]


def split_mixers(model: nn.Module) -> list[nn.Module]:
    """Makes the state-space and linear-attention layers of a model run on one sequence at a time, and returns them.

    Call `set_seq_lengths` before each forward pass. An input with another number of tokens counts as one sequence.
    """
    mixers = find_mixers(model)
    for module in mixers:
        if not isinstance(module, _PerSequenceMixin):
            module_class = type(module)
            module.__class__ = type(module_class.__name__, (_PerSequenceMixin, module_class), {})
    return mixers


def set_seq_lengths(mixers: Iterable[nn.Module], seq_lengths: Tensor) -> None:
    """Sets the lengths of the sequences that are packed into the next micro-batch."""
    for mixer in mixers:
        mixer.seq_lengths = tuple(seq_lengths.tolist())

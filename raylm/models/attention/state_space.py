"""State-space and linear-attention layers in packed rows: they run on one sequence at a time.

Their convolution and their recurrent state would otherwise carry information from one sequence to the next. The cost is
a call per sequence and layer. transformers has kernels for packed rows for some of these layers, but only on GPUs and
with additional packages.
"""

from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor, nn


class _Split:
    """Replaces the forward pass of a layer. It is a base class, so copies of the layer have it too."""

    seq_lengths: tuple[int, ...] = ()

    @torch.compiler.disable
    def forward(self, hidden_states: Tensor, *args: Any, **kwargs: Any) -> Tensor:
        """Computes each sequence of a packed row, (1, tokens, hidden_size), separately."""
        run, tokens = super().forward, hidden_states.shape[1]  # type: ignore[misc]
        kwargs.pop("cu_seq_lens_q", None)
        lengths = self.seq_lengths if sum(self.seq_lengths) == tokens else (tokens,)
        return torch.cat([run(part, *args, **kwargs) for part in hidden_states.split(lengths, dim=1)], dim=1)


def find_mixers(causal: Any) -> list[Any]:
    """Returns the layers with a convolution over tokens, such as those of Mamba and Gated DeltaNet."""
    return [module for module in causal.modules() if any(isinstance(child, nn.Conv1d) for child in module.children())]


def split_mixers(causal: Any) -> list[Any]:
    """Changes the state-space and linear-attention layers of a model, and returns them. Call `set_seq_lengths` before
    each forward pass. Rows with another number of tokens are one sequence."""
    mixers = find_mixers(causal)
    for module in mixers:
        if not isinstance(module, _Split):
            kind = type(module)
            module.__class__ = type(kind.__name__, (_Split, kind), {})
    return mixers


def set_seq_lengths(mixers: Iterable[Any], seq_lengths: Tensor) -> None:
    """Sets the lengths of the sequences in the next packed row."""
    for mixer in mixers:
        mixer.seq_lengths = tuple(seq_lengths.tolist())

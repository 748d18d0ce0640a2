"""Attention for packed sequences that continue a shared prefix (objectives/shared_prefix.py).

The keys and values of a prefix are repeated before those of each sequence that continues it. Such a sequence then has
more keys than queries, and its queries belong to the last keys. `segments` and the kernels of flash-attention (from
version 2.1 on, also those in PyTorch) align their causal masks and windows in this way, so one call computes all
sequences. The cost is the memory of the repeated keys and values. Attending to the prefix in a second call would save
it, but joining the two results needs the gradient of the softmax's normalizer, which the kernels do not compute.
"""

from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

AttentionFunction = Callable[..., tuple[Tensor, None]]
"""Function with the attention interface of transformers."""


def locate_keys(seq_lengths: Tensor, continues: Tensor) -> tuple[Tensor, Tensor]:
    """Returns the positions of the keys of all sequences among the tokens, (keys,), and the number of keys of each
    sequence, (s,). All tensors are int64 and on the CPU.

    seq_lengths: (s,) number of tokens of each sequence.
    continues: (s,) for each sequence the index of its prefix, or -1. A prefix has no prefix itself.
    """
    ends = seq_lengths.numpy().cumsum()
    tokens = np.split(np.arange(ends[-1]), ends[:-1])
    keys = [
        positions if prefix_index < 0 else np.concatenate([tokens[prefix_index], positions])
        for positions, prefix_index in zip(tokens, continues.tolist(), strict=True)
    ]
    return torch.from_numpy(np.concatenate(keys)), torch.tensor([len(positions) for positions in keys])


def accept_prefixes(attention: AttentionFunction) -> AttentionFunction:
    """Returns an attention function with two more arguments, without which it only calls `attention`.

    key_positions: (keys,) see `locate_keys`, on the device of the keys.
    key_boundaries: (s + 1,) boundaries of the sequences among these keys. They replace `cu_seq_lens_k` only here,
      because a model that calls a kernel itself would otherwise read beyond the end of its keys.
    """

    def attend(
        module: nn.Module,
        query: Tensor,
        key: Tensor,
        value: Tensor,
        *args: Tensor | None,
        key_positions: Tensor | None = None,
        key_boundaries: Tensor | None = None,
        **kwargs: Any,
    ) -> tuple[Tensor, None]:
        if key_positions is not None:
            key = _select_tokens(key, key_positions)
            value = _select_tokens(value, key_positions)
            kwargs["cu_seq_lens_k"] = key_boundaries
        return attention(module, query, key, value, *args, **kwargs)

    return attend


def _select_tokens(states: Tensor, positions: Tensor) -> Tensor:
    """Returns states[:, :, positions] for (1, heads, tokens, head_dim).

    The backward pass of `embedding` adds the gradients of a repeated token in a fixed order. That of `index_select`
    does not on GPUs, and that of indexing does not on CPUs.
    """
    _, heads, tokens, head_dim = states.shape
    rows = states.transpose(1, 2).reshape(tokens, heads * head_dim)
    return nn.functional.embedding(positions, rows).view(1, -1, heads, head_dim).transpose(1, 2)

"""Sequence parallelism: attention over a packed sequence whose tokens are split among ranks (Ulysses,
arXiv:2309.14509).

Each rank has the queries, keys and values of its own tokens. The ranks exchange them, so that each has all tokens for
some of the heads, and after attention they exchange the outputs back. The alternative, ring attention,
works with any number of ranks but needs its own kernels.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.autograd.function import FunctionCtx

from raylm.errors import ModelError
from raylm.models.attention.state_space import find_mixers
from raylm.models.sizes import list_layer_configs
from raylm.models.vision import accepts_images

if TYPE_CHECKING:
    from transformers import PreTrainedModel


def attend_by_heads(
    attention: Callable[..., tuple[Tensor, None]],
    group: dist.ProcessGroup,
    module: torch.nn.Module,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    attention_mask: Tensor | None,
    *,
    s_aux: Tensor | None = None,
    **options: Any,
) -> tuple[Tensor, None]:
    """Calls an attention function on all tokens and a subset of the heads.

    Args:
        attention: `segments_attention`, which documents the other arguments.
        group: Process group of the ranks that split the packed sequence.
        query: (1, heads, local tokens, head_dim).
        key: (1, heads, local tokens, head_dim).
        value: (1, heads, local tokens, head_dim).

    Returns:
        The attention output, (1, local tokens, heads, head_dim).
    """
    world_size = dist.get_world_size(group)
    rank = dist.get_rank(group)
    copies = world_size // key.shape[1]
    if copies > 1:  # several ranks need the same KV head
        key, value = (part.repeat_interleave(copies, dim=1) for part in (key, value))
    if s_aux is not None:
        s_aux = s_aux.chunk(world_size)[rank]
    states = (_exchange(part, group) for part in (query, key, value))
    output, _ = attention(module, *states, attention_mask, s_aux=s_aux, **options)
    return _exchange(output, group), None


def check_heads(model: "PreTrainedModel", ranks: int) -> None:
    """Raises ModelError if the layers of a model cannot be split among ranks by heads. The model needs no weights."""
    where = "training.sequence_parallel_size"
    if find_mixers(model) or accepts_images(model.config):
        problem = "does not support models with images, state-space layers or linear attention."
        raise ModelError(where, problem, "Remove it.")
    for layer in list_layer_configs(model.config):
        heads = layer.num_attention_heads
        kv_heads = getattr(layer, "num_key_value_heads", None) or heads
        if heads % ranks or (kv_heads % ranks and ranks % kv_heads):
            raise ModelError(
                where,
                f"{ranks} ranks cannot evenly share the model's {heads} heads ({kv_heads} for keys and values).",
                f"Use a divisor of {kv_heads}.",
            )


def _exchange(states: Tensor, group: dist.ProcessGroup) -> Tensor:
    """Splits the second dimension among the ranks, and joins their parts along the third one."""
    parts = torch.stack(states.chunk(dist.get_world_size(group), dim=1))
    received: Tensor = _AllToAll.apply(parts, group)
    return torch.cat(received.unbind(), dim=2)


class _AllToAll(torch.autograd.Function):
    """Sends part r of a tensor to rank r. Its gradient goes the same way back."""

    @staticmethod
    def forward(ctx: FunctionCtx, parts: Tensor, group: dist.ProcessGroup) -> Tensor:
        ctx.group = group
        received = torch.empty_like(parts)
        dist.all_to_all_single(received, parts, group=group)
        return received

    @staticmethod
    def backward(ctx: FunctionCtx, gradient: Tensor) -> tuple[Tensor, None]:
        return _AllToAll.apply(gradient.contiguous(), ctx.group), None

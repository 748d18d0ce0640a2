"""The load-balancing loss for MoE routers (Switch Transformer, arXiv:2101.03961, equations 4 to 6).

It's computed per sequence and layer, and weighted by the sequence's label count. That makes it a sum like every other
loss, independent of packing, gradient accumulation and the number of ranks. Transformers instead pools all tokens and
layers in a micro-batch. The tradeoff is a stricter loss, because each sequence must use all experts.
"""

from collections.abc import Sequence

import torch
from torch import Tensor, nn

from raylm.data.batching.batch import PackedBatch
from raylm.data.schema import IGNORE_INDEX
from raylm.errors import ConfigError
from raylm.models.experts.routers import RouterCall, find_routers
from raylm.models.versions import split_router_output
from raylm.utils.device import copy_to_device

BALANCING_METRIC = "router_aux_loss"
"""Metric name for the unscaled loss."""


_RETURNS_PROBABILITIES = "Gemma4TextRouter"
"""The other routers return logits."""
_SOFTMAX_ROUTERS = {
    _RETURNS_PROBABILITIES,
    "GptOssTopKRouter",
    "GraniteMoeHybridTopKRouter",
    "GraniteMoeTopKRouter",
    "MixtralTopKRouter",
    "OlmoeTopKRouter",
    "Qwen2MoeTopKRouter",
    "Qwen3MoeTopKRouter",
    "Qwen3NextTopKRouter",
    "Qwen3_5MoeTopKRouter",
}
"""Classes of the routers that choose by a softmax alone. For routers with a sigmoid or with biases for the choice, the
softmax of the logits is not the probability of an expert."""


def check_balancing(model: nn.Module, name: str) -> None:
    """Raises ConfigError unless the loss supports the model's routers. No weights are needed.

    Args:
        name: Name of the model, for messages.
    """
    classes = {type(router).__name__ for router in find_routers(model)}
    if not classes:
        problem = f"{name} has no experts, or its routers are not supported."
        raise ConfigError("loss.router_aux_loss_coef", problem, "Remove the setting.")
    if unsupported := classes - _SOFTMAX_ROUTERS:
        raise ConfigError(
            "loss.router_aux_loss_coef",
            f"the routers of {name} ({min(unsupported)}) are not supported. The loss needs routers that use a "
            "softmax, without a sigmoid or balancing biases.",
            "Remove the setting. docs/models.md lists the supported families.",
        )


def compute_balancing_loss(calls: Sequence[RouterCall], batch: PackedBatch) -> Tensor:
    """Returns the sum of per-sequence losses, weighted by label count, (1,) fp32.

    A sequence's loss is averaged over layers and covers every token, labeled or not. With uniform routing, it equals
    the number of experts per token.

    Args:
        calls: The router calls from one forward pass over the whole batch.
    """
    lengths = copy_to_device(batch.seq_lengths, batch.labels.device)
    sequence_indices = torch.repeat_interleave(lengths, output_size=batch.num_tokens)

    def average_by_sequence(values: Tensor) -> Tensor:
        """(tokens, experts) -> (sequences, experts)."""
        sums = values.new_zeros(len(lengths), values.shape[1]).index_add(0, sequence_indices, values)
        return sums / lengths[:, None]

    layer_losses = []
    for call in calls:
        scores, indices = split_router_output(call.output)
        has_probabilities = type(call.router).__name__ == _RETURNS_PROBABILITIES
        probabilities = scores.float() if has_probabilities else scores.float().softmax(-1)
        is_chosen = torch.zeros_like(probabilities).scatter_(1, indices, 1.0)
        num_experts = probabilities.shape[1]
        layer_losses.append(num_experts * (average_by_sequence(is_chosen) * average_by_sequence(probabilities)).sum(1))
    token_losses = torch.stack(layer_losses).mean(0).index_select(0, sequence_indices)
    return (token_losses * (batch.labels != IGNORE_INDEX)).sum(0, keepdim=True)

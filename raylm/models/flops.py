"""Counts the floating-point operations of a step for `train/flops`, `train/mfu` and `raylm plan`.

In the forward pass, a matrix needs 2 operations per element and token. The backward pass needs as many for the gradient
of the input, unless no parameter before the matrix is trained. It needs as many again for the gradient of the matrix,
if the matrix is trained. The output layer multiplies only positions with a label, an expert only the tokens that are
routed to it, and an embedding none.

Attention scores are not counted, so the MFU of long sequences is too low. Operations that gradient checkpointing
repeats are not counted either, because MFU measures progress.
"""

from dataclasses import dataclass
from typing import TYPE_CHECKING

from torch import nn

from raylm.models.nf4 import count_elements
from raylm.models.structure import get_head, unwrap_model

if TYPE_CHECKING:
    from peft import PeftModel
    from transformers import PreTrainedConfig, PreTrainedModel

_EXPERTS_PER_TOKEN = ("num_experts_per_tok", "top_k_experts", "moe_topk")
"""Names for the number of experts per token in configurations of transformers."""


@dataclass(frozen=True, slots=True)
class Matrix:
    """A weight matrix of a model.

    elements: number of elements that multiply one token.
    is_head: True for the output layer, which multiplies only positions with a label.
    """

    elements: float
    is_head: bool


def list_matrices(model: "PreTrainedModel | PeftModel") -> dict[str, Matrix]:
    """Returns the matrices of a transformers or PEFT model by parameter name. Must be called before weights are
    sharded."""
    unwrapped = unwrap_model(model)
    head = {id(parameter) for parameter in get_head(unwrapped).parameters()}
    tables = [unwrapped.get_input_embeddings(), *(part for part in model.modules() if isinstance(part, nn.Embedding))]
    looked_up = {id(parameter) for table in tables for parameter in table.parameters()} - head
    return {
        name: Matrix(
            count_elements(parameter) * _compute_active_fraction(name, parameter, unwrapped.config),
            id(parameter) in head,
        )
        for name, parameter in model.named_parameters()
        if parameter.ndim >= 2 and id(parameter) not in looked_up
    }


def count_step_flops(
    model: nn.Module, matrices_by_name: dict[str, Matrix], *, tokens: float, loss_tokens: float
) -> float:
    """Returns the operations of a forward and backward pass, for the parameters that currently require gradients.

    matrices_by_name: result of `list_matrices` for this model.
    loss_tokens: number of labels.
    """
    requires_grad = {name: parameter.requires_grad for name, parameter in model.named_parameters()}
    total = 0.0
    trained_before = False
    for name, trained in requires_grad.items():
        matrix = matrices_by_name.get(name)
        if matrix is not None and matrix.is_head:
            total += 2 * matrix.elements * loss_tokens * (1 + any(requires_grad.values()) + trained)
        elif matrix is not None:
            total += 2 * matrix.elements * tokens * (1 + trained_before + trained)
        trained_before |= trained
    return total


def _compute_active_fraction(name: str, parameter: nn.Parameter, hf_config: "PreTrainedConfig") -> float:
    """Returns the fraction of a matrix that multiplies one token. Below 1 for experts, which are stored as (experts,
    rows, columns)."""
    if parameter.ndim != 3 or "experts" not in name.split("."):
        return 1.0
    return float((get_experts_per_token(hf_config) or parameter.shape[0]) / parameter.shape[0])


def get_experts_per_token(hf_config: "PreTrainedConfig") -> int | None:
    """Returns the number of experts that process a token, or None if the configuration of the model has none."""
    text_config = hf_config.get_text_config()
    return next((getattr(text_config, key) for key in _EXPERTS_PER_TOKEN if getattr(text_config, key, None)), None)

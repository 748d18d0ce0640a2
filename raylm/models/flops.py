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

from raylm.models.experts.lora import find_expert_adapters
from raylm.models.nf4 import count_elements
from raylm.models.sizes import get_experts_per_token
from raylm.models.structure import get_head, unwrap_model

if TYPE_CHECKING:
    from peft import PeftModel
    from transformers import PreTrainedModel


@dataclass(frozen=True, slots=True)
class Matrix:
    """A weight matrix of a model.

    Attributes:
        elements: Number of elements that multiply one token.
        is_head: True for the output layer, which multiplies only positions with a label.
    """

    elements: float
    is_head: bool


def list_matrices(model: "PreTrainedModel | PeftModel") -> dict[str, Matrix]:
    """Returns the matrices of a Transformers or PEFT model by parameter name. Must be called before weights are
    sharded."""
    unwrapped = unwrap_model(model)
    head = {id(parameter) for parameter in get_head(unwrapped).parameters()}
    tables = [unwrapped.get_input_embeddings(), *(part for part in model.modules() if isinstance(part, nn.Embedding))]
    looked_up = {id(parameter) for table in tables for parameter in table.parameters()} - head
    fractions = _compute_active_fractions(unwrapped)
    return {
        name: Matrix(count_elements(parameter) * fractions.get(id(parameter), 1.0), id(parameter) in head)
        for name, parameter in model.named_parameters()
        if parameter.ndim >= 2 and id(parameter) not in looked_up
    }


def count_step_flops(
    model: nn.Module, matrices_by_name: dict[str, Matrix], *, tokens: float, loss_tokens: float
) -> float:
    """Returns the operations of a forward and backward pass, for the parameters that currently require gradients.

    Args:
        matrices_by_name: Result of `list_matrices` for this model.
        loss_tokens: Number of labels.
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


def _compute_active_fractions(model: "PreTrainedModel") -> dict[int, float]:
    """Returns the fraction of a parameter that multiplies one token, by its id, for experts and their adapters."""
    parameters = model.named_parameters()
    counts = {id(stack): len(stack) for name, stack in parameters if stack.ndim == 3 and "experts" in name.split(".")}
    for layer in find_expert_adapters(model):
        matrices = [*layer.lora_A.parameters(), *layer.lora_B.parameters()]
        counts |= dict.fromkeys(map(id, matrices), layer.num_experts)
    experts_per_token = get_experts_per_token(model.config)
    return {key: (experts_per_token or num_experts) / num_experts for key, num_experts in counts.items()}

"""Supervised fine-tuning (SFT) with the next-token loss or a custom loss."""

from typing import TYPE_CHECKING

import torch
from torch import Tensor

from raylm.config.trainer import LossConfig
from raylm.data.batching.batch import PackedBatch
from raylm.errors import ConfigError, UserCodeNote
from raylm.models.structure import get_output_layer
from raylm.objectives.base import select_labeled
from raylm.objectives.cross_entropy import compute_token_log_probs, next_token_loss
from raylm.user_code.imports import load_function

if TYPE_CHECKING:
    from transformers import PreTrainedModel


class SftObjective:
    """The next-token loss (cross-entropy). Label smoothing, set in the `loss` section, applies only in training
    mode."""

    metrics: tuple[str, ...] = ()

    def __init__(self, config: LossConfig | None = None) -> None:
        self._config = config or LossConfig()

    def count(self, batch: PackedBatch) -> int:
        """Returns the number of labels."""
        return batch.loss_tokens

    def __call__(
        self, model: "PreTrainedModel", hidden: Tensor, batch: PackedBatch, dtype: torch.dtype | None = None
    ) -> Tensor:
        """Returns the loss summed over a batch's labels, (1,). The matmuls run in `dtype`."""
        smoothing = self._config.label_smoothing if model.training else 0.0
        self.losses = torch.empty(batch.loss_tokens, device=hidden.device)
        states, labels = select_labeled(hidden, batch)
        head = get_output_layer(model)
        loss = next_token_loss(states, head, labels, label_smoothing=smoothing, dtype=dtype, token_losses=self.losses)
        return torch.stack([loss])  # FSDP warns of views


class CustomLoss(SftObjective):
    """Trains with `objective.function`, and evaluates with the next-token loss."""

    def __init__(self, path: str) -> None:
        super().__init__()
        self._path = path
        self._function = load_function(path, "objective.function")

    def __call__(
        self, model: "PreTrainedModel", hidden: Tensor, batch: PackedBatch, dtype: torch.dtype | None = None
    ) -> Tensor:
        """Returns the loss summed over a batch's labels, (1,). Raises ConfigError if the result has the wrong shape."""
        if not model.training or not batch.loss_tokens:
            return super().__call__(model, hidden, batch, dtype)
        states, labels = select_labeled(hidden, batch)
        log_probs = compute_token_log_probs(states, get_output_layer(model), labels)
        try:
            losses = self._function(log_probs)
        except Exception as error:
            error.add_note(UserCodeNote("Raised by your objective.function."))
            raise
        if getattr(losses, "shape", None) != log_probs.shape:
            problem = f"{self._path} returned {getattr(losses, 'shape', losses)!r} for {len(labels)} log-probabilities."
            raise ConfigError("objective.function", problem, "Return a tensor with one loss per token.")
        self.losses = losses.detach().float()
        return torch.stack([losses.sum()])

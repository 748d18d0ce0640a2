"""Supervised fine-tuning (SFT) with the next-token loss, and custom losses of the user."""

from typing import Any

import torch
from torch import Tensor

from raylm.config.trainer import LossConfig
from raylm.data.batching.batch import PackedBatch
from raylm.errors import ConfigError
from raylm.models.structure import get_output_layer
from raylm.objectives.cross_entropy import compute_token_log_probs, find_labeled_positions, next_token_loss
from raylm.utils.imports import load_function


class SftObjective:
    """The next-token loss. Terms of section `loss` are added in training mode only."""

    metrics: tuple[str, ...] = ()

    def __init__(self, extras: LossConfig | None = None) -> None:
        self._extras = extras or LossConfig()

    def count(self, batch: PackedBatch) -> int:
        """See Objective."""
        return batch.loss_tokens

    def __call__(self, causal: Any, hidden: Tensor, batch: PackedBatch, dtype: torch.dtype | None = None) -> Tensor:
        """See Objective. dtype: see next_token_loss."""
        smoothing = self._extras.label_smoothing if causal.training else 0.0
        self.losses = torch.empty(batch.loss_tokens, device=hidden.device)
        options: Any = {"label_smoothing": smoothing, "dtype": dtype, "count": batch.loss_tokens, "each": self.losses}
        loss = next_token_loss(hidden, get_output_layer(causal), batch.labels, **options)
        return torch.stack([loss])  # FSDP warns of views


class CustomLoss(SftObjective):
    """The function in `objective.function` while training, and the next-token loss in evaluations."""

    def __init__(self, path: str) -> None:
        super().__init__()
        self._path = path
        self._function = load_function(path, "objective.function")

    def __call__(self, causal: Any, hidden: Tensor, batch: PackedBatch, dtype: torch.dtype | None = None) -> Tensor:
        """See Objective."""
        labeled = find_labeled_positions(batch.labels, batch.loss_tokens)
        if not causal.training or not len(labeled):
            return super().__call__(causal, hidden, batch, dtype)
        log_probs = compute_token_log_probs(
            hidden.index_select(0, labeled), get_output_layer(causal), batch.labels[labeled]
        )
        losses = self._function(log_probs)
        if getattr(losses, "shape", None) != log_probs.shape:
            problem = (
                f"{self._path} returned {getattr(losses, 'shape', losses)!r} for {len(labeled)} log-probabilities."
            )
            raise ConfigError("objective.function", problem, "Return a tensor with the loss of each.")
        self.losses = losses.detach().float()
        return torch.stack([losses.sum()])

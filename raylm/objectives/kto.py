"""The KTO loss, for unpaired completions labeled good or bad (arXiv:2402.01306, Eq. 7 and 8)."""

from collections.abc import Callable
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from raylm.config.objective import KtoSettings
from raylm.data.batching.batch import PackedBatch
from raylm.objectives.base import compute_sequence_log_probs, stack_sums

if TYPE_CHECKING:
    from transformers import PreTrainedModel


class KtoObjective:
    """Kahneman-Tversky optimization.

    The loss is weight x (1 - sigmoid(beta (r - z))) for a good completion, and weight x (1 - sigmoid(beta (z - r))) for
    a bad one. r is the log-probability ratio to the reference model, and z is the baseline, an estimate of the
    KL divergence (trainer/callbacks/kto.py).
    """

    metrics: tuple[str, ...] = KtoSettings.METRICS

    def __init__(self, settings: KtoSettings) -> None:
        self._settings = settings
        self.reference: Callable[[PackedBatch], Tensor] | None = None
        """Returns the reference log-probabilities, (sequences,) fp32 on the batch's device. Set by a callback."""
        self.baseline = 0.0
        """The current step's baseline, in nats. Evaluation reuses the last step's value."""

    def count(self, batch: PackedBatch) -> int:
        """Returns the number of labeled completions."""
        return batch.num_pairs

    def __call__(self, model: "PreTrainedModel", hidden: Tensor, batch: PackedBatch) -> Tensor:
        """Returns the loss and metrics summed over a batch's labeled completions."""
        settings = self._settings
        labels = batch.margins_or_labels
        log_ratios = self.compute_log_ratios(model, hidden, batch)[:, 0]
        margins = settings.beta * labels * (log_ratios - self.baseline)
        weights = torch.where(labels > 0, settings.desirable_weight, settings.undesirable_weight)
        losses = weights * torch.sigmoid(-margins)
        self.losses = losses.detach()
        return stack_sums(losses, (margins > 0, margins, torch.full_like(labels, self.baseline)))

    def compute_log_ratios(self, model: "PreTrainedModel", hidden: Tensor, batch: PackedBatch) -> Tensor:
        """Returns policy minus reference log-probabilities, (examples, sequences per example) fp32.

        An example's second sequence, if still present, holds another example's completion for the baseline.
        """
        assert self.reference is not None, "the reference log-probabilities are missing"
        sequences_per_row = len(batch.seq_lengths) // max(1, batch.num_pairs)
        log_probs, _ = compute_sequence_log_probs(model, hidden, batch)
        log_probs = log_probs[: sequences_per_row * batch.num_pairs].view(-1, sequences_per_row)
        return log_probs - self.reference(batch).view(-1, 2)[:, :sequences_per_row]

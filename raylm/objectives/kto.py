"""The loss of KTO, for single completions that are labeled good or bad (arXiv:2402.01306, Eq. 7 and 8)."""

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
    a bad one. r is the log-probability minus that under the reference model, and z is the baseline, an estimate of the
    KL divergence (training/callbacks/kto.py).
    """

    metrics: tuple[str, ...] = ("accuracy", "rewards/margins", "kl")

    def __init__(self, settings: KtoSettings) -> None:
        self._settings = settings
        self.reference: Callable[[PackedBatch], Tensor] | None = None
        """Function that returns the log-probabilities under the reference model, (sequences,) fp32 on the device of the
        batch. A callback sets it."""
        self.baseline = 0.0
        """Baseline of the current step, in nats. An evaluation uses the baseline of the last step."""

    def count(self, batch: PackedBatch) -> int:
        """Returns the number of labeled completions."""
        return batch.num_pairs

    def __call__(self, model: "PreTrainedModel", hidden: Tensor, batch: PackedBatch) -> Tensor:
        """Returns the sums of the loss and the metrics over the labeled completions of a batch."""
        settings = self._settings
        labels = batch.margins_or_labels
        log_ratios = self.compute_log_ratios(model, hidden, batch)[:, 0]
        margins = settings.beta * labels * (log_ratios - self.baseline)
        weights = torch.where(labels > 0, settings.desirable_weight, settings.undesirable_weight)
        losses = weights * torch.sigmoid(-margins)
        self.losses = losses.detach()
        return stack_sums(losses, (margins > 0, margins, torch.full_like(labels, self.baseline)))

    def compute_log_ratios(self, model: "PreTrainedModel", hidden: Tensor, batch: PackedBatch) -> Tensor:
        """Returns the log-probabilities minus those under the reference model, (rows, sequences per row) fp32.

        The second sequence of a row, if the batch still has it, has the completion of another row, for the baseline.
        """
        assert self.reference is not None, "the reference log-probabilities are missing"
        sequences_per_row = len(batch.seq_lengths) // max(1, batch.num_pairs)
        log_probs, _ = compute_sequence_log_probs(model, hidden, batch)
        log_probs = log_probs[: sequences_per_row * batch.num_pairs].view(-1, sequences_per_row)
        return log_probs - self.reference(batch).view(-1, 2)[:, :sequences_per_row]

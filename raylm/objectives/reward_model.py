"""The Bradley-Terry loss, which trains a reward model on preference pairs. reward_scoring.py uses the trained model."""

from typing import TYPE_CHECKING

import torch
from torch import Tensor
from torch.nn.functional import softplus

from raylm.config.objective import RewardModelSettings
from raylm.data.batching.batch import PackedBatch
from raylm.objectives.base import reshape_to_pairs, select_states, sum_pair_metrics

if TYPE_CHECKING:
    from transformers import PreTrainedModel


class RewardModelObjective:
    """The loss of a pair is -log sigmoid(x(chosen) - x(rejected) - margin) + c (x(chosen) + x(rejected))^2.

    x is the output of the score head, the margin comes from the pair (arXiv:2307.09288, Eq. 2), and c is
    `center_rewards_coefficient` (arXiv:2312.09244, Eq. 2).
    """

    metrics: tuple[str, ...] = RewardModelSettings.METRICS

    def __init__(self, settings: RewardModelSettings) -> None:
        self._settings = settings

    def count(self, batch: PackedBatch) -> int:
        """Returns the number of pairs."""
        return batch.num_pairs

    def __call__(self, model: "PreTrainedModel", hidden: Tensor, batch: PackedBatch) -> Tensor:
        """Returns the loss and metrics summed over a batch's pairs."""
        chosen, rejected = reshape_to_pairs(compute_sequence_scores(model, hidden, batch), batch).unbind(1)
        margins = batch.margins_or_labels
        losses = softplus(margins - (chosen - rejected))  # softplus(-x) is -log sigmoid(x)
        if coefficient := self._settings.center_rewards_coefficient:
            losses = losses + coefficient * (chosen + rejected).square()
        self.losses = losses.detach()
        return sum_pair_metrics(losses, chosen, rejected)


def compute_sequence_scores(model: "PreTrainedModel", hidden: Tensor, batch: PackedBatch) -> Tensor:
    """Returns the score head's output at each sequence's last token, (sequences,) fp32."""
    last_positions = batch.seq_lengths.cumsum(0).to(hidden.device) - 1
    with torch.autocast(hidden.device.type, enabled=False):  # bf16 would round scores to 8 bits
        scores: Tensor = model.score(select_states(hidden, batch, last_positions).float())
    return scores.squeeze(1)

"""Preference losses: DPO and its variants (IPO, SimPO, ORPO, CPO), KTO, and the Bradley-Terry loss of reward models."""

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.nn.functional import logsigmoid, softplus

from raylm.config.objective import ObjectiveConfig
from raylm.data.batching.batch import PackedBatch
from raylm.objectives.base import compute_sequence_log_probs


class PairObjective:
    """Losses that compare the chosen with the rejected answer of each pair.

    In the formulas, x is the reward of an answer, d = x(chosen) - x(rejected), s the log-probability of an answer, |y|
    its number of tokens, and s0 its log-probability before training:

    - dpo: -log sigmoid(d), x = beta (s - s0) (arXiv:2305.18290, Eq. 7). With label_smoothing, conservative or robust
      (arXiv:2403.00409); x / |y| if length_normalized (arXiv:2411.15124, section 5.1.2).
    - ipo: (d - 1 / (2 beta))^2, x = (s - s0) / |y| (arXiv:2310.12036, Eq. 17).
    - simpo: -log sigmoid(d - margin), x = beta s / |y| (arXiv:2405.14734, Eq. 6).
    - orpo: -beta log sigmoid(d) - s(chosen) / |y|, x = log(p / (1 - p)), p = exp(s / |y|) (arXiv:2403.07691, Eq. 6, 7).
    - reward: -log sigmoid(d - margin of the pair) + centering (x(chosen) + x(rejected))^2, x from the score head
      (arXiv:2307.09288, Eq. 2; arXiv:2312.09244, Eq. 2).
    """

    metrics: tuple[str, ...] = ("accuracy", "rewards/margins", "rewards/chosen", "rewards/rejected")

    def __init__(self, section: ObjectiveConfig) -> None:
        self._name = section.name
        self._settings = section.settings
        self.reference: Callable[[PackedBatch], Tensor] | None = None
        """Function that returns the log-probabilities before training, (sequences,) fp32 on the device of the batch."""

    def count(self, batch: PackedBatch) -> int:
        """See Objective."""
        return len(batch.margins_or_labels)

    def __call__(self, causal: Any, hidden: Tensor, batch: PackedBatch) -> Tensor:
        """See Objective."""
        rewards, mean_log_probs = self._rewards_and_log_probs(causal, hidden, batch)
        chosen, rejected = rewards.unbind(1)
        losses = self._losses(chosen - rejected, batch.margins_or_labels)
        if centering := self._settings.get("center_rewards_coefficient"):
            losses = losses + centering * (chosen + rejected).square()
        if weight := 1.0 if self._name == "orpo" else self._settings.get("nll_weight"):
            losses = losses - weight * mean_log_probs[:, 0]
        self.losses = losses.detach()
        metrics = (chosen > rejected, chosen - rejected, chosen, rejected)
        return torch.stack([losses.sum(), *(metric.detach().float().sum() for metric in metrics)])

    def _rewards_and_log_probs(self, causal: Any, hidden: Tensor, batch: PackedBatch) -> tuple[Tensor, Tensor]:
        """Returns the rewards and the log-probabilities per token, both (pairs, 2). For reward models, both are the
        scores."""
        if self._name == "reward":
            scores = _as_pairs(compute_sequence_scores(causal, hidden, batch), batch)
            return scores, scores
        log_probs, tokens = (_as_pairs(values, batch) for values in compute_sequence_log_probs(causal, hidden, batch))
        return self._rewards(log_probs, tokens, batch), log_probs / tokens

    def _rewards(self, log_probs: Tensor, tokens: Tensor, batch: PackedBatch) -> Tensor:
        beta = self._settings["beta"]
        if self._name == "orpo":
            mean = log_probs / tokens
            return mean - torch.log(-torch.expm1(mean.clamp(max=-1e-6)))
        if self._name == "simpo":
            return beta * log_probs / tokens
        assert self.reference is not None, "the reference log-probabilities are missing"
        log_ratios = log_probs - self.reference(batch).view(-1, 2)
        if self._name == "ipo":
            return log_ratios / tokens
        return beta * (log_ratios / tokens if self._settings["length_normalized"] else log_ratios)

    def _losses(self, difference: Tensor, margins: Tensor) -> Tensor:
        settings = self._settings
        if self._name == "ipo":
            return (difference - 1 / (2 * settings["beta"])).square()
        if self._name == "orpo":
            return -settings["beta"] * logsigmoid(difference)
        if self._name in ("dpo", "online_dpo"):
            share = settings["label_smoothing"]
            if settings["robust"]:
                return (-(1 - share) * logsigmoid(difference) + share * logsigmoid(-difference)) / (1 - 2 * share)
            return -(1 - share) * logsigmoid(difference) - share * logsigmoid(-difference)
        return softplus(settings.get("margin", margins) - difference)  # -log sigmoid(difference - margin)


class KtoObjective:
    """The loss for single answers that are labeled good or bad. Source: arXiv:2402.01306, Eq. 7 and 8.

    It is weight x (1 - sigmoid(beta (r - z))) for a good answer, and weight x (1 - sigmoid(beta (z - r))) for a bad
    answer. r is the log-probability minus the log-probability before training, and z is the baseline
    (training/callbacks/kto.py).
    """

    metrics: tuple[str, ...] = ("accuracy", "rewards/margins", "kl")

    def __init__(self, section: ObjectiveConfig) -> None:
        self._settings = section.settings
        self.reference: Callable[[PackedBatch], Tensor] | None = None
        """See PairObjective."""
        self.baseline = 0.0
        """Baseline of the current step, in nats. An evaluation uses the baseline of the last step."""

    def count(self, batch: PackedBatch) -> int:
        """See Objective."""
        return len(batch.margins_or_labels)

    def __call__(self, causal: Any, hidden: Tensor, batch: PackedBatch) -> Tensor:
        """See Objective."""
        settings = self._settings
        labels = batch.margins_or_labels
        margins = settings["beta"] * labels * (self.compute_log_ratios(causal, hidden, batch)[:, 0] - self.baseline)
        weights = torch.where(labels > 0, settings["desirable_weight"], settings["undesirable_weight"])
        metrics = (margins > 0, margins, torch.full_like(labels, self.baseline))
        losses = weights * torch.sigmoid(-margins)
        self.losses = losses.detach()
        return torch.stack([losses.sum(), *(metric.detach().float().sum() for metric in metrics)])

    def compute_log_ratios(self, causal: Any, hidden: Tensor, batch: PackedBatch) -> Tensor:
        """Returns the log-probabilities minus those before training, (rows, sequences per row) fp32."""
        assert self.reference is not None, "the reference log-probabilities are missing"
        per_row = len(batch.seq_lengths) // max(1, len(batch.margins_or_labels))
        log_probs = compute_sequence_log_probs(causal, hidden, batch)[0][: per_row * len(batch.margins_or_labels)].view(
            -1, per_row
        )
        return log_probs - self.reference(batch).view(-1, 2)[:, :per_row]


def compute_sequence_scores(causal: Any, hidden: Tensor, batch: PackedBatch) -> Tensor:
    """Returns the output of the score head at the last token of each sequence, (sequences,) fp32."""
    last = batch.seq_lengths.cumsum(0).to(hidden.device) - 1
    with torch.autocast(hidden.device.type, enabled=False):  # bf16 would round scores to 8 bits
        scores: Tensor = causal.score(hidden.index_select(0, last).float())
    return scores.squeeze(1)


def _as_pairs(values: Tensor, batch: PackedBatch) -> Tensor:
    """Returns the values of the chosen and the rejected sequences, (pairs, 2). Micro-batches without labels have no
    pairs, and DeepSpeed adds a sequence with a blank image."""
    return values[: 2 * len(batch.margins_or_labels)].view(-1, 2)

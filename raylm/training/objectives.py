"""The losses that `objective.name` selects, computed from the last hidden states of the decoder.

Losses for preference training are functions of the reward of each answer. The reward is a scaled log-probability, or
the output of a score head. All losses are sums. The training loop divides them by the number of labels or pairs in the
global batch, so the gradient does not depend on packing, micro-batches or ranks.
"""

from collections.abc import Callable
from typing import Any, Protocol

import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn.functional import logsigmoid, softplus

from raylm.config.objective import ObjectiveSection
from raylm.config.training import LossSection
from raylm.errors import ConfigError
from raylm.models.adapters import output_layer
from raylm.training.batch import Batch
from raylm.training.losses import labeled_positions, next_token_loss, token_log_probs
from raylm.training.user_code import load_function


class Objective(Protocol):
    """A loss and its metrics."""

    metrics: tuple[str, ...]
    """Names of the metrics."""
    losses: Tensor
    """The loss of each unit of the last batch, (units,) fp32 without gradient."""

    def count(self, batch: Batch) -> int:
        """Returns the number of units (labels or pairs) in a batch. Loss and metrics are averaged over units."""

    def __call__(self, causal: Any, hidden: Tensor, batch: Batch) -> Tensor:
        """Returns the sums of the loss and of each metric over the units of a batch, (1 + metrics,) fp32.

        causal: the transformers model. hidden: (tokens, hidden_size), the last hidden states of its decoder.
        """


class NextToken:
    """The next-token loss. Terms of section `loss` are added in training mode only."""

    metrics: tuple[str, ...] = ()

    def __init__(self, extras: LossSection | None = None) -> None:
        self._extras = extras or LossSection()

    def count(self, batch: Batch) -> int:
        """See Objective."""
        return batch.loss_tokens

    def __call__(self, causal: Any, hidden: Tensor, batch: Batch, dtype: torch.dtype | None = None) -> Tensor:
        """See Objective. dtype: see next_token_loss."""
        smoothing = self._extras.label_smoothing if causal.training else 0.0
        self.losses = torch.empty(batch.loss_tokens, device=hidden.device)
        options: Any = {"label_smoothing": smoothing, "dtype": dtype, "count": batch.loss_tokens, "each": self.losses}
        loss = next_token_loss(hidden, output_layer(causal), batch.labels, **options)
        return torch.stack([loss])  # FSDP warns of views


class OwnLoss(NextToken):
    """The function in `objective.function` while training, and the next-token loss in evaluations."""

    def __init__(self, path: str) -> None:
        super().__init__()
        self._path, self._function = path, load_function(path, "objective.function")

    def __call__(self, causal: Any, hidden: Tensor, batch: Batch, dtype: torch.dtype | None = None) -> Tensor:
        """See Objective."""
        labeled = labeled_positions(batch.labels, batch.loss_tokens)
        if not causal.training or not len(labeled):
            return super().__call__(causal, hidden, batch, dtype)
        log_probs = token_log_probs(hidden.index_select(0, labeled), output_layer(causal), batch.labels[labeled])
        losses = self._function(log_probs)
        if getattr(losses, "shape", None) != log_probs.shape:
            problem = (
                f"{self._path} returned {getattr(losses, 'shape', losses)!r} for {len(labeled)} log-probabilities."
            )
            raise ConfigError("objective.function", problem, "Return a tensor with the loss of each.")
        self.losses = losses.detach().float()
        return torch.stack([losses.sum()])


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

    metrics: tuple[str, ...] = ("accuracy", "margin", "chosen_reward", "rejected_reward")

    def __init__(self, section: ObjectiveSection) -> None:
        self._name, self._settings = section.name, section.settings
        self.reference: Callable[[Batch], Tensor] | None = None
        """Function that returns the log-probabilities before training, (sequences,) fp32 on the device of the batch."""

    def count(self, batch: Batch) -> int:
        """See Objective."""
        return len(batch.values)

    def __call__(self, causal: Any, hidden: Tensor, batch: Batch) -> Tensor:
        """See Objective."""
        rewards, mean_log_probs = self._rewards_and_log_probs(causal, hidden, batch)
        chosen, rejected = rewards.unbind(1)
        losses = self._losses(chosen - rejected, batch.values)
        if centering := self._settings.get("centering"):
            losses = losses + centering * (chosen + rejected).square()
        if weight := 1.0 if self._name == "orpo" else self._settings.get("nll_weight"):
            losses = losses - weight * mean_log_probs[:, 0]
        self.losses = losses.detach()
        metrics = (chosen > rejected, chosen - rejected, chosen, rejected)
        return torch.stack([losses.sum(), *(metric.detach().float().sum() for metric in metrics)])

    def _rewards_and_log_probs(self, causal: Any, hidden: Tensor, batch: Batch) -> tuple[Tensor, Tensor]:
        """Returns the rewards and the log-probabilities per token, both (pairs, 2). For reward models, both are the
        scores."""
        if self._name == "reward":
            scores = _as_pairs(sequence_scores(causal, hidden, batch), batch)
            return scores, scores
        log_probs, tokens = (_as_pairs(values, batch) for values in sequence_log_probs(causal, hidden, batch))
        return self._rewards(log_probs, tokens, batch), log_probs / tokens

    def _rewards(self, log_probs: Tensor, tokens: Tensor, batch: Batch) -> Tensor:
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
    (callbacks/kto.py).
    """

    metrics: tuple[str, ...] = ("accuracy", "margin", "kl")

    def __init__(self, section: ObjectiveSection) -> None:
        self._settings = section.settings
        self.reference: Callable[[Batch], Tensor] | None = None
        """See PairObjective."""
        self.baseline = 0.0
        """Baseline of the current step, in nats. An evaluation uses the baseline of the last step."""

    def count(self, batch: Batch) -> int:
        """See Objective."""
        return len(batch.values)

    def __call__(self, causal: Any, hidden: Tensor, batch: Batch) -> Tensor:
        """See Objective."""
        settings, labels = self._settings, batch.values
        margins = settings["beta"] * labels * (self.log_ratios(causal, hidden, batch)[:, 0] - self.baseline)
        weights = torch.where(labels > 0, settings["desirable_weight"], settings["undesirable_weight"])
        metrics = (margins > 0, margins, torch.full_like(labels, self.baseline))
        losses = weights * torch.sigmoid(-margins)
        self.losses = losses.detach()
        return torch.stack([losses.sum(), *(metric.detach().float().sum() for metric in metrics)])

    def log_ratios(self, causal: Any, hidden: Tensor, batch: Batch) -> Tensor:
        """Returns the log-probabilities minus those before training, (rows, sequences per row) fp32."""
        assert self.reference is not None, "the reference log-probabilities are missing"
        per_row = len(batch.seq_lengths) // max(1, len(batch.values))
        log_probs = sequence_log_probs(causal, hidden, batch)[0][: per_row * len(batch.values)].view(-1, per_row)
        return log_probs - self.reference(batch).view(-1, 2)[:, :per_row]


def sequence_log_probs(causal: Any, hidden: Tensor, batch: Batch) -> tuple[Tensor, Tensor]:
    """Returns the summed log-probability of the labels in nats, and the number of labels (at least 1), for each
    sequence. Both are (sequences,) fp32."""
    labeled = labeled_positions(batch.labels, batch.loss_tokens)
    log_probs = token_log_probs(hidden.index_select(0, labeled), output_layer(causal), batch.labels[labeled])
    sums, counts = sum_by_sequence(log_probs, batch).unbind(1)
    return sums, counts.clamp(min=1)


def sum_by_sequence(values: Tensor, batch: Batch) -> Tensor:
    """Returns the sum and the number of the values in each sequence, (sequences, 2) fp32. values: (labels,) fp32."""
    columns = torch.stack([values, torch.ones_like(values)], dim=1)
    return values.new_zeros(len(batch.seq_lengths), 2).index_add(0, sequence_of_labels(batch), columns)


def sequence_of_labels(batch: Batch) -> Tensor:
    """Returns the number of the sequence of each label, (labels,) int64."""
    tokens, group, device = len(batch.labels), batch.group, batch.labels.device
    parts, part = (1, 0) if group is None else (dist.get_world_size(group), dist.get_rank(group))
    lengths = batch.seq_lengths.to(device, non_blocking=True)
    numbers = torch.arange(len(lengths), device=device).repeat_interleave(lengths, output_size=tokens * parts)
    return numbers[part * tokens :][labeled_positions(batch.labels, batch.loss_tokens)]


def row_losses(objective: Objective, batch: Batch) -> Tensor:
    """Returns the loss of each row of the last batch, (rows,) fp32: the mean over its labels, or that of the pair."""
    if len(batch.values):
        return objective.losses[: len(batch.rows)]
    sums = sum_by_sequence(objective.losses, batch)
    if batch.group is not None:  # sequence parallelism: other ranks have the other labels
        dist.all_reduce(sums, group=batch.group)
    return (sums[:, 0] / sums[:, 1].clamp(min=1))[: len(batch.rows)]


def sequence_scores(causal: Any, hidden: Tensor, batch: Batch) -> Tensor:
    """Returns the output of the score head at the last token of each sequence, (sequences,) fp32."""
    last = batch.seq_lengths.cumsum(0).to(hidden.device) - 1
    with torch.autocast(hidden.device.type, enabled=False):  # bf16 would round scores to 8 bits
        scores: Tensor = causal.score(hidden.index_select(0, last).float())
    return scores.squeeze(1)


def _as_pairs(values: Tensor, batch: Batch) -> Tensor:
    """Returns the values of the chosen and the rejected sequences, (pairs, 2). Micro-batches without labels have no
    pairs, and DeepSpeed adds a sequence with a blank image."""
    return values[: 2 * len(batch.values)].view(-1, 2)

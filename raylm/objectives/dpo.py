"""DPO and its variants IPO, SimPO and ORPO, which compare a chosen completion with a rejected one.

Each loss is a function of d = x(chosen) - x(rejected), where x is the implicit reward of a completion. In the formulas,
s is the log-probability of a completion, s0 its log-probability under the reference model, and |y| its number of
tokens.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import TYPE_CHECKING

import torch
from torch import Tensor
from torch.nn.functional import logsigmoid, softplus

from raylm.config.objective import DpoSettings, IpoSettings, OrpoSettings, SimpoSettings
from raylm.data.batching.batch import PackedBatch
from raylm.objectives.base import compute_sequence_log_probs, reshape_to_pairs, sum_pair_metrics

if TYPE_CHECKING:
    from transformers import PreTrainedModel


class PairObjective(ABC):
    """A loss on preference pairs. Subclasses define the reward of a completion and the loss of a pair.

    Args:
        nll_weight: The weight of an extra loss term, the chosen completion's mean next-token loss.
    """

    metrics: tuple[str, ...] = DpoSettings.METRICS

    def __init__(self, nll_weight: float) -> None:
        self._nll_weight = nll_weight
        self.reference: Callable[[PackedBatch], Tensor] | None = None
        """Returns s0, (sequences,) fp32 on the batch's device. Set by a callback."""

    def count(self, batch: PackedBatch) -> int:
        """Returns the number of pairs."""
        return batch.num_pairs

    def __call__(self, model: "PreTrainedModel", hidden: Tensor, batch: PackedBatch) -> Tensor:
        """Returns the loss and metrics summed over a batch's pairs."""
        log_probs, num_tokens = compute_sequence_log_probs(model, hidden, batch)
        log_probs = reshape_to_pairs(log_probs, batch)
        num_tokens = reshape_to_pairs(num_tokens, batch)
        chosen_rewards, rejected_rewards = self.compute_rewards(log_probs, num_tokens, batch).unbind(1)
        losses = self.compute_losses(chosen_rewards - rejected_rewards)
        if self._nll_weight:
            mean_log_probs = log_probs / num_tokens
            losses = losses - self._nll_weight * mean_log_probs[:, 0]
        self.losses = losses.detach()
        return sum_pair_metrics(losses, chosen_rewards, rejected_rewards)

    @abstractmethod
    def compute_rewards(self, log_probs: Tensor, num_tokens: Tensor, batch: PackedBatch) -> Tensor:
        """Returns x from s and |y|. All are (pairs, 2), with the chosen completion first."""

    @abstractmethod
    def compute_losses(self, differences: Tensor) -> Tensor:
        """Returns the loss of each pair from d, (pairs,)."""

    def _subtract_reference(self, log_probs: Tensor, batch: PackedBatch) -> Tensor:
        """Returns s - s0, (pairs, 2)."""
        assert self.reference is not None, "the reference log-probabilities are missing"
        return log_probs - self.reference(batch).view(-1, 2)


class DpoObjective(PairObjective):
    """Direct preference optimization (arXiv:2305.18290, Eq. 7), offline and online."""

    def __init__(self, settings: DpoSettings) -> None:
        super().__init__(settings.nll_weight)
        self._settings = settings

    def compute_rewards(self, log_probs: Tensor, num_tokens: Tensor, batch: PackedBatch) -> Tensor:
        """Returns beta (s - s0), divided by |y| with `length_normalized` (arXiv:2411.15124, section 5.1.2)."""
        log_ratios = self._subtract_reference(log_probs, batch)
        if self._settings.length_normalized:
            log_ratios = log_ratios / num_tokens
        return self._settings.beta * log_ratios

    def compute_losses(self, differences: Tensor) -> Tensor:
        """Returns -log sigmoid(d). With `label_smoothing`, it is conservative or robust DPO (arXiv:2403.00409)."""
        smoothing = self._settings.label_smoothing
        if self._settings.robust:
            losses = -(1 - smoothing) * logsigmoid(differences) + smoothing * logsigmoid(-differences)
            return losses / (1 - 2 * smoothing)
        return -(1 - smoothing) * logsigmoid(differences) - smoothing * logsigmoid(-differences)


class IpoObjective(PairObjective):
    """Identity preference optimization (arXiv:2310.12036, Eq. 17)."""

    def __init__(self, settings: IpoSettings) -> None:
        super().__init__(settings.nll_weight)
        self._settings = settings

    def compute_rewards(self, log_probs: Tensor, num_tokens: Tensor, batch: PackedBatch) -> Tensor:
        """Returns (s - s0) / |y|."""
        return self._subtract_reference(log_probs, batch) / num_tokens

    def compute_losses(self, differences: Tensor) -> Tensor:
        """Returns (d - 1 / (2 beta))^2."""
        return (differences - 1 / (2 * self._settings.beta)).square()


class SimpoObjective(PairObjective):
    """Simple preference optimization, without a reference model (arXiv:2405.14734, Eq. 6)."""

    def __init__(self, settings: SimpoSettings) -> None:
        super().__init__(settings.nll_weight)
        self._settings = settings

    def compute_rewards(self, log_probs: Tensor, num_tokens: Tensor, batch: PackedBatch) -> Tensor:
        """Returns beta s / |y|."""
        return self._settings.beta * log_probs / num_tokens

    def compute_losses(self, differences: Tensor) -> Tensor:
        """Returns -log sigmoid(d - margin)."""
        return softplus(self._settings.margin - differences)


class OrpoObjective(PairObjective):
    """Odds ratio preference optimization, without a reference model (arXiv:2403.07691, Eq. 6 and 7).

    The next-token loss of the chosen completion, -s / |y|, is always added.
    """

    def __init__(self, settings: OrpoSettings) -> None:
        super().__init__(nll_weight=1.0)
        self._settings = settings

    def compute_rewards(self, log_probs: Tensor, num_tokens: Tensor, batch: PackedBatch) -> Tensor:
        """Returns the log odds log(p / (1 - p)), with p = exp(s / |y|)."""
        mean_log_probs = log_probs / num_tokens
        return mean_log_probs - torch.log(-torch.expm1(mean_log_probs.clamp(max=-1e-6)))

    def compute_losses(self, differences: Tensor) -> Tensor:
        """Returns -beta log sigmoid(d)."""
        return -self._settings.beta * logsigmoid(differences)

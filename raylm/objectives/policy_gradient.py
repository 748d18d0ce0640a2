"""The PPO-style clipped policy gradient behind GRPO and its variants Dr. GRPO, RLOO, DAPO, GSPO, CISPO and RAFT.

The variants differ only in their default settings (config/objective.py). rollouts/advantages.py computes the
advantages, and rollouts/batches.py the weight of each token.
"""

from typing import TYPE_CHECKING

import torch
from torch import Tensor

from raylm.config.objective import PolicyGradientSettings
from raylm.data.batching.batch import PackedBatch
from raylm.models.structure import get_output_layer
from raylm.objectives.base import map_labels_to_sequences, select_labeled, stack_sums, sum_by_sequence
from raylm.objectives.cross_entropy import apply_temperature, compute_token_log_probs

if TYPE_CHECKING:
    from transformers import PreTrainedModel

_MAX_MISMATCH_WEIGHT = 3.0


class PolicyGradientObjective:
    """The clipped policy gradient.

    For each token, the loss is -min(r A, clip(r, 1 - clip_low, 1 + clip_high) A). A is the advantage of its rollout. r
    is the importance ratio: the token's probability under the current policy over its probability under the policy
    that generated the rollout. `RolloutInputs.weights` averages over tokens and rollouts. Sources:

    - grpo: arXiv:2402.03300, Eq. 3, without the KL term by default.
    - dr_grpo: arXiv:2503.20783, section 3.2.
    - rloo: arXiv:2402.14740, Eq. 7.
    - dapo: arXiv:2503.14476, Eq. 8 to 13.
    - gspo (`importance_sampling_level=sequence`): arXiv:2507.18071, Eq. 5 to 7. r is the same for all tokens of a
      sequence: the geometric mean of their ratios.
    - cispo (`keep_clipped`): arXiv:2506.13585, Eq. 4 and 5. The loss is -clip(r) A log p, where clip(r) is a constant.
    - raft (`importance_sampling_level=none`): arXiv:2304.06767, Algorithm 1. The loss is -A log p.

    An engine rounds differently from the trainer, and clipping would mistake that for learning. So for tokens from the
    current weights, r compares the trainer with itself, and the loss is multiplied by trainer probability / engine
    probability, capped at 3 (truncated importance sampling, TRL's `token_truncate`). Older tokens are compared with the
    engine, because the trainer's old probabilities would take another forward pass.

    The KL term is r (q - log q - 1), with q = probability under the reference model / current probability. Its gradient
    equals the per-token KL gradient, even for off-policy rollouts (arXiv:2512.02556, section 3.1).

    Args:
        temperature: The temperature that the rollouts were sampled at. It applies to the log-probabilities.
    """

    metrics: tuple[str, ...] = PolicyGradientSettings.METRICS
    """clip_ratio: fraction of the tokens whose ratio is clipped.
    sampling_logp_difference: mean absolute difference between the log-probabilities of trainer and engine, in nats.
    kl: KL divergence from the reference model.
    """

    def __init__(self, settings: PolicyGradientSettings, temperature: float) -> None:
        self._settings = settings
        self._temperature = temperature

    def count(self, batch: PackedBatch) -> int:
        """Returns the number of labels."""
        return batch.loss_tokens

    def __call__(self, model: "PreTrainedModel", hidden: Tensor, batch: PackedBatch) -> Tensor:
        """Returns the loss and metrics summed over a batch's labels."""
        settings = self._settings
        inputs = batch.rollout_inputs
        log_probs = self.compute_log_probs(model, hidden, batch)
        self.losses = log_probs.detach()
        if inputs is None:  # a batch without labels
            return torch.cat([log_probs.sum()[None], log_probs.new_zeros(len(self.metrics))])

        old_log_probs = inputs.log_probs
        if settings.importance_sampling_level != "none":
            old_log_probs = torch.where(inputs.is_on_policy, log_probs.detach(), inputs.log_probs)
        mismatch_weights = (old_log_probs - inputs.log_probs).exp().clamp(max=_MAX_MISMATCH_WEIGHT)
        logp_difference = (log_probs.detach() - inputs.log_probs).abs()
        log_ratio = log_probs - old_log_probs
        if settings.importance_sampling_level == "sequence":
            log_ratio = _average_by_sequence(log_ratio, batch)
        ratio = log_ratio.exp()
        clipped_ratio = ratio.clamp(1 - settings.clip_low, 1 + settings.clip_high)

        advantages = inputs.advantages
        if settings.importance_sampling_level == "none":
            surrogate = advantages * log_probs
            is_clipped = torch.zeros_like(logp_difference)
        elif settings.keep_clipped:
            surrogate = clipped_ratio.detach() * advantages * log_probs
            is_clipped = ratio != clipped_ratio
        else:
            surrogate = torch.minimum(ratio * advantages, clipped_ratio * advantages)
            is_clipped = surrogate != ratio * advantages
        losses = -mismatch_weights * surrogate

        kl = torch.zeros_like(logp_difference)
        if inputs.reference is not None:
            kl = torch.expm1(inputs.reference - log_probs) - (inputs.reference - log_probs)
            losses = losses + settings.kl_weight * (log_probs - old_log_probs).exp() * kl
        losses = inputs.weights * losses
        self.losses = losses.detach()
        return stack_sums(losses, (is_clipped, logp_difference, kl))

    def compute_log_probs(self, model: "PreTrainedModel", hidden: Tensor, batch: PackedBatch) -> Tensor:
        """Returns the log-probability of each label at the sampling temperature, (loss_tokens,) fp32."""
        states, labels = select_labeled(hidden, batch)
        head = apply_temperature(get_output_layer(model), self._temperature)
        return compute_token_log_probs(states / self._temperature, head, labels)


def _average_by_sequence(values: Tensor, batch: PackedBatch) -> Tensor:
    """Replaces the value of each label by the mean over its sequence."""
    sums, counts = sum_by_sequence(values, batch).unbind(1)
    return (sums / counts.clamp(min=1))[map_labels_to_sequences(batch)]

"""Policy gradients: the loss of GRPO and its variants, from answers of the model itself and their advantages."""

from typing import Any

import torch
from torch import Tensor

from raylm.config.objective import ObjectiveConfig
from raylm.data.batching.batch import PackedBatch
from raylm.models.structure import OutputLayer, get_output_layer
from raylm.objectives.base import map_labels_to_sequences, sum_by_sequence
from raylm.objectives.cross_entropy import compute_token_log_probs, find_labeled_positions


class PolicyGradientObjective:
    """The clipped policy gradient.

    For each token, the loss is -min(r A, clip(r, 1 - clip_low, 1 + clip_high) A). A is the advantage of its answer. r
    is the probability of the token under the trained model, divided by that under the model that generated the answer.
    `Samples.weights` has the average over tokens and answers. Sources:

    - grpo: arXiv:2402.03300, Eq. 3, without the KL term by default.
    - dr_grpo: arXiv:2503.20783, section 3.2. rloo: arXiv:2402.14740, Eq. 7. dapo: arXiv:2503.14476, Eq. 8 to 13.
    - gspo (`importance_sampling_level=sequence`): arXiv:2507.18071, Eq. 5 to 7. r is the same for all tokens of an
      answer: the exponential of the mean of the logarithms.
    - cispo (`keep_clipped`): arXiv:2506.13585, Eq. 4 and 5. The loss is -clip(r) A log p, where clip(r) is a constant.
    - raft (`importance_sampling_level=none`): arXiv:2304.06767, Algorithm 1. The loss is -A log p.

    The KL term is r (q - log q - 1), with q = probability before training / probability now. Its gradient is that of
    the KL divergence at each token, also for answers of older weights (arXiv:2512.02556, section 3.1).
    """

    metrics: tuple[str, ...] = ("clip_ratio", "sampling_logp_difference", "kl")
    """clip_ratio: fraction of the tokens whose ratio is limited. sampling_logp_difference: mean absolute difference
    between the log-probabilities of trainer and engine, in nats. kl: KL divergence from the model before training."""

    def __init__(self, section: ObjectiveConfig, temperature: float) -> None:
        """temperature: the one of the answers. The log-probabilities are those at this temperature."""
        self._settings = section.settings
        self._temperature = temperature

    def count(self, batch: PackedBatch) -> int:
        """See Objective."""
        return batch.loss_tokens

    def __call__(self, causal: Any, hidden: Tensor, batch: PackedBatch) -> Tensor:
        """See Objective."""
        settings = self._settings
        samples = batch.rollout_inputs
        log_probs = self.compute_log_probs(causal, hidden, batch)
        self.losses = log_probs.detach()
        if samples is None:  # a batch without labels
            return torch.cat([log_probs.sum()[None], log_probs.new_zeros(len(self.metrics))])
        change = log_probs - samples.log_probs
        gap = change.detach().abs()
        if settings["importance_sampling_level"] == "sequence":
            change = _mean_of_answers(change, batch)
        ratio = change.exp()
        limited = ratio.clamp(1 - settings["clip_low"], 1 + settings["clip_high"])
        advantages = samples.advantages
        if settings["importance_sampling_level"] == "none":
            gains = advantages * log_probs
            clipped = torch.zeros_like(gap)
        elif settings["keep_clipped"]:
            gains = limited.detach() * advantages * log_probs
            clipped = ratio != limited
        else:
            gains = torch.minimum(ratio * advantages, limited * advantages)
            clipped = gains != ratio * advantages
        losses = -gains
        divergence = torch.zeros_like(gap)
        if samples.reference is not None:
            divergence = torch.expm1(samples.reference - log_probs) - (samples.reference - log_probs)
            losses = losses + settings["kl_weight"] * (log_probs - samples.log_probs).exp() * divergence
        metrics = (clipped, gap, divergence)
        losses = samples.weights * losses
        self.losses = losses.detach()
        return torch.stack([losses.sum(), *(one.detach().float().sum() for one in metrics)])

    def compute_log_probs(self, causal: Any, hidden: Tensor, batch: PackedBatch) -> Tensor:
        """Returns the log-probability of each label with loss, (loss_tokens,) fp32, at the temperature of the
        answers."""
        labeled = find_labeled_positions(batch.labels, batch.loss_tokens)
        head = get_output_layer(causal)
        temperature = self._temperature
        bias, cap = (None if value is None else value / temperature for value in (head.bias, head.cap))
        states = hidden.index_select(0, labeled) / temperature
        return compute_token_log_probs(states, OutputLayer(head.weight, bias, cap), batch.labels[labeled])


def _mean_of_answers(values: Tensor, batch: PackedBatch) -> Tensor:
    """Replaces the value of each label by the mean over its sequence."""
    sums, counts = sum_by_sequence(values, batch).unbind(1)
    return (sums / counts.clamp(min=1))[map_labels_to_sequences(batch)]

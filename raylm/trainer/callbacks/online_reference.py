"""Computes reference log-probabilities of rollouts, for KL terms and online DPO.

Each rank keeps its initial trainable weights in host memory and swaps them in for a forward pass. This avoids a second
model and works with every strategy and method. With LoRA, the copy is small.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace

import numpy as np
import torch
from torch import Tensor

from raylm.data.batching.batch import PackedBatch
from raylm.objectives.base import compute_sequence_log_probs
from raylm.objectives.dpo import PairObjective
from raylm.objectives.module import Compute
from raylm.objectives.policy_gradient import PolicyGradientObjective
from raylm.trainer.callbacks.base import Callback, Run
from raylm.trainer.callbacks.evaluation import forward_all
from raylm.trainer.callbacks.reference import ReferenceLogProbs
from raylm.trainer.strategies.base import Strategy


class OnlineReference(Callback):
    """Adds the reference log-probabilities to the micro-batches of each step."""

    def start(self, run: Run) -> None:
        """Copies the initial weights, before any checkpoint is loaded."""
        self._reference_weights = [weights.to("cpu", copy=True) for weights in run.strategy.get_local_weights()]

    def before_step(self, run: Run) -> None:
        """Runs the micro-batches of the step with the initial weights."""
        objective = run.strategy.module.objective
        if isinstance(objective, PairObjective):
            results = self._forward(run, lambda *states: compute_sequence_log_probs(*states)[0])
            digests = np.concatenate([batch.digests for batch, _ in results])
            pairs = [log_probs[: 2 * len(batch.digests)].view(-1, 2) for batch, log_probs in results]
            order = np.argsort(digests)
            objective.reference = ReferenceLogProbs(digests[order], torch.cat(pairs).cpu()[torch.from_numpy(order)])
        else:
            assert isinstance(objective, PolicyGradientObjective)
            results = self._forward(run, objective.compute_log_probs)
            run.micro_batches = [add_reference_log_probs(batch, log_probs) for batch, log_probs in results]

    def _forward(self, run: Run, compute: Compute) -> list[tuple[PackedBatch, Tensor]]:
        """Returns each micro-batch with the result of `compute` under the reference model."""
        with self._use_reference_weights(run.strategy), run.strategy.module.override_objective(compute):
            return list(forward_all(run, run.micro_batches, "is computing reference log-probabilities"))

    @contextmanager
    def _use_reference_weights(self, strategy: Strategy) -> Iterator[None]:
        current = [weights.to("cpu", copy=True) for weights in strategy.get_local_weights()]
        _overwrite_weights(strategy, self._reference_weights)
        try:
            yield
        finally:
            _overwrite_weights(strategy, current)


def add_reference_log_probs(batch: PackedBatch, log_probs: Tensor) -> PackedBatch:
    """Returns a micro-batch of rollouts with its reference log-probabilities, (loss_tokens,) fp32."""
    if batch.rollout_inputs is None:  # a micro-batch without labels
        return batch
    return replace(batch, rollout_inputs=replace(batch.rollout_inputs, reference=log_probs.cpu()))


def _overwrite_weights(strategy: Strategy, weights: Sequence[Tensor]) -> None:
    for target, values in zip(strategy.get_local_weights(), weights, strict=True):
        target.copy_(values)
    strategy.refresh_gathered_weights()

"""Log-probabilities of generated answers under the model before training, for KL terms and online DPO.

Each rank keeps a copy of its trainable weights from before the first step in host memory, and swaps them in for a
forward pass. So there is no second model, and each strategy and method works. With LoRA, the copy is small.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

import numpy as np
import torch
from torch import Tensor

from raylm.objectives.base import compute_sequence_log_probs
from raylm.objectives.preference import PairObjective
from raylm.training.callbacks.base import Callback, Run
from raylm.training.callbacks.evaluation import forward_all
from raylm.training.callbacks.reference import ReferenceLogProbs
from raylm.training.strategies.base import Strategy


class OnlineReference(Callback):
    """Adds the log-probabilities to the micro-batches of each step."""

    def start(self, run: Run) -> None:
        """Copies the weights. A checkpoint is read later."""
        self._first = [weights.to("cpu", copy=True) for weights in run.strategy.get_local_weights()]

    def before_step(self, run: Run) -> None:
        """See Callback."""
        if not run.micro_batches:  # a session has none yet
            return
        objective: Any = run.strategy.module.objective
        is_pairs = isinstance(objective, PairObjective)
        compute = (lambda *states: compute_sequence_log_probs(*states)[0]) if is_pairs else objective.compute_log_probs
        with self._initial_weights(run.strategy), run.strategy.module.override_objective(compute):
            found = list(forward_all(run, run.micro_batches, "computes the log-probabilities before training"))
        if is_pairs:
            digests = np.concatenate([batch.digests for batch, _ in found])
            pairs = [log_probs[: 2 * len(batch.digests)].view(-1, 2) for batch, log_probs in found]
            order = np.argsort(digests)
            objective.reference = ReferenceLogProbs(digests[order], torch.cat(pairs).cpu()[torch.from_numpy(order)])
        else:
            run.micro_batches = [
                replace(
                    batch,
                    rollout_inputs=batch.rollout_inputs and replace(batch.rollout_inputs, reference=log_probs.cpu()),
                )
                for batch, log_probs in found
            ]

    @contextmanager
    def _initial_weights(self, strategy: Strategy) -> Iterator[None]:
        current = [weights.to("cpu", copy=True) for weights in strategy.get_local_weights()]
        _write(strategy, self._first)
        try:
            yield
        finally:
            _write(strategy, current)


def _write(strategy: Strategy, weights: Sequence[Tensor]) -> None:
    for target, values in zip(strategy.get_local_weights(), weights, strict=True):
        target.copy_(values)
    strategy.refresh_gathered_weights()

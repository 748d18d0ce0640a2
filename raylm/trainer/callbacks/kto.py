"""Computes the KTO baseline, an estimate of the KL divergence between the model and the reference model.

It's the mean log-probability ratio over the global batch, with each prompt paired with another example's completion. It
needs no gradient, so it's computed before each step. Source: arXiv:2402.01306, section 4.1.
"""

import torch

from raylm.data.batching.batch import keep_first_sequences
from raylm.objectives.kto import KtoObjective
from raylm.trainer.callbacks.base import Callback, Run
from raylm.trainer.callbacks.evaluation import forward_all


class KtoBaseline(Callback):
    """Sets the objective's baseline, then removes the mismatched completions from the micro-batches."""

    def before_step(self, run: Run) -> None:
        """Computes the baseline on the global batch of the step."""
        objective = run.strategy.module.objective
        assert isinstance(objective, KtoObjective)
        totals = torch.zeros(2, device=run.strategy.device)
        with run.strategy.module.override_objective(objective.compute_log_ratios):
            for batch, log_ratios in forward_all(run, run.micro_batches, "is computing the baseline"):
                totals += torch.stack([log_ratios[:, -1].sum(), log_ratios.new_tensor(len(batch.margins_or_labels))])
        total, count = run.strategy.sum_over_ranks(totals).tolist()
        objective.baseline = max(0.0, total / count)
        run.micro_batches = [keep_first_sequences(batch) for batch in run.micro_batches]

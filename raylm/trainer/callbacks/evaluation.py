"""Computes the loss on the validation set (`data.eval`)."""

import math
from collections.abc import Callable, Iterable, Iterator

import torch
from torch import Tensor

from raylm.config.trainer import MAX_AUTO_EVALUATIONS
from raylm.data.batching.batch import PackedBatch
from raylm.runs.checkpoints.layout import read_meta
from raylm.runs.events import Phase
from raylm.trainer.callbacks.base import Callback, Run, StepResult
from raylm.trainer.callbacks.ema import use_averaged_weights
from raylm.trainer.callbacks.interval import Interval
from raylm.utils.device import autocast

_MAX_EXPONENT = 700
"""The largest loss that gets a finite perplexity. `math.exp` overflows a little above it."""


class Evaluation(Callback):
    """Logs `eval/loss` at intervals, after the last step, and before the first one with `eval_on_start`.

    Args:
        measures: Functions that return metrics for the current weights, such as `eval/loss`. All ranks call them.
    """

    def __init__(self, *measures: Callable[[Run], dict[str, float]]) -> None:
        self._measures = measures
        self._is_delayed = False

    def start(self, run: Run) -> None:
        """Evaluates the base model if `eval_on_start` is set. Also runs a finished run's missing last evaluation."""
        self._interval = _choose_interval(run)
        if _evaluates_on_start(run) and run.step == 0:
            self._evaluate(run)
        elif run.is_over and run.strategy.broadcast(run.strategy.rank == 0 and not _has_evaluated(run)):
            self._evaluate(run)
            if run.job.start_from and read_meta(run.job.start_from).score is None:
                run.save()  # with its score, so that it can be the best checkpoint

    def after_step(self, run: Run, result: StepResult) -> None:
        """Evaluates at the end of an interval and after the last step. An urgent checkpoint is written first."""
        is_due = self._interval.is_due(run, result) or run.step == run.num_steps
        if is_due or (run.job.deadline and run.strategy.broadcast(run.needs_evaluation)):
            urgent = torch.tensor(int(run.is_urgent), device=run.strategy.device)
            self._is_delayed = bool(run.strategy.sum_over_ranks(urgent))
            if not self._is_delayed:
                self._evaluate(run)

    def save(self, run: Run) -> None:
        """Evaluates after an urgent checkpoint, unless the run stops."""
        if self._is_delayed and not run.stopped:
            self._evaluate(run)
        self._is_delayed = False

    def _evaluate(self, run: Run) -> None:
        run.show(Phase.EVALUATING)
        with use_averaged_weights(run.strategy, run.config):
            results = [measure(run) for measure in self._measures]
        for metrics in results:  # after all measures, so that a failed evaluation has no metrics
            run.log(metrics)


def _choose_interval(run: Run) -> Interval:
    config = run.config.training
    steps = config.eval_interval_steps
    per_epoch = config.explicit_evals_per_epoch
    if run.config.has_auto_eval_interval:
        if config.early_stopping_patience or len(run.job.steps_per_epoch) > MAX_AUTO_EVALUATIONS:
            steps = math.ceil(run.job.num_steps / MAX_AUTO_EVALUATIONS)
        else:
            per_epoch = 1
    return Interval(run, steps=steps, per_epoch=per_epoch, minutes=config.eval_interval_minutes)


def _evaluates_on_start(run: Run) -> bool:
    setting = run.config.training.eval_on_start
    return run.config.data.has_evaluation if setting == "auto" else setting


def _has_evaluated(run: Run) -> bool:
    lines = [line for line in run.read_metrics() if line["step"] == run.step]
    return any(name.startswith("eval/") for line in lines for name in line)


def evaluate(run: Run, batches: Iterable[PackedBatch], names: tuple[str, ...] = ()) -> dict[str, float]:
    """Returns the loss and the objective's metrics, averaged over all ranks' batches.

    All ranks must call it, with the same number of batches.

    Args:
        names: The datasets' names, to also report a loss for each. `PackedBatch.eval_set` indexes them.
    """
    strategy = run.strategy
    objective = run.strategy.module.objective
    # Columns: sum of the loss, sums of the metrics, number of labels or pairs, number of labels.
    totals = torch.zeros(len(names) or 1, 3 + len(objective.metrics), dtype=torch.float64, device=strategy.device)
    for batch, sums in forward_all(run, batches, "is evaluating"):
        counts = torch.tensor([objective.count(batch), batch.loss_tokens], device=strategy.device)
        totals[batch.eval_set if names else 0] += torch.cat([sums, counts])
    totals = strategy.sum_over_ranks(totals)
    *sums, units, labels = totals.sum(0).tolist()
    loss, *metrics = (value / units for value in sums)
    by_name = zip(names, (totals[:, 0] / totals[:, -2]).tolist(), strict=False)
    results = {"eval/loss": loss}
    if not metrics:
        results["eval/perplexity"] = math.exp(loss) if loss < _MAX_EXPONENT else math.inf
    results |= {f"eval/{name}": value for name, value in zip(objective.metrics, metrics, strict=True)}
    results["eval/loss_tokens"] = int(labels)
    results |= {f"eval/{name}/loss": value for name, value in by_name}
    return results


@torch.no_grad()
def forward_all(run: Run, batches: Iterable[PackedBatch], activity: str) -> Iterator[tuple[PackedBatch, Tensor]]:
    """Yields each batch with the output of a forward pass in evaluation mode.

    All ranks must call it, with the same number of batches.

    Args:
        activity: Description for `Run.heartbeat`.
    """
    strategy = run.strategy
    strategy.module.eval()
    # With full weights, ranks need no collectives. DDP's wrapper has some, so the module is called without it.
    forward: Callable[[PackedBatch], Tensor] = strategy.module
    if not strategy.has_full_weights:
        forward = strategy.compute_loss
    for batch in batches:
        run.heartbeat(activity)
        with autocast(run.precision, strategy.device):
            output = forward(batch.to(strategy.device))
        yield batch, output
    strategy.module.train()

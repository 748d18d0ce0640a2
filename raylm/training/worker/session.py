"""Executes the calls of `raylm.Session` in a training worker.

A session is a normal run whose steps are taken by `SessionSteps` in place of `train_step`. So strategies, callbacks,
checkpoints and engines are those of a run.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice, repeat
from typing import Any

import numpy as np
import torch
from torch import Tensor

from raylm.data.batching.batch import PackedBatch, make_empty_batch
from raylm.data.batching.prefetch import BatchReader
from raylm.data.batching.reader import BatchIndices
from raylm.errors import ConfigError, TrainingError
from raylm.models.structure import get_output_layer
from raylm.objectives.base import map_labels_to_sequences
from raylm.objectives.cross_entropy import compute_token_log_probs, find_labeled_positions
from raylm.objectives.sft import SftObjective
from raylm.training.callbacks.base import Callback, Run, get_step_seed
from raylm.training.callbacks.checkpoints import Checkpoints
from raylm.training.callbacks.evaluation import forward_all
from raylm.training.callbacks.online_reference import OnlineReference
from raylm.training.callbacks.rollouts import RolloutEvaluation
from raylm.training.job import SessionCalls
from raylm.training.step import accumulate_gradients
from raylm.training.worker.loop import run_loop
from raylm.utils.imports import Pickled

Loss = Callable[[list[Tensor], Mapping[str, Any]], Tensor]
"""Function of the log-probabilities of the trained tokens of a row, (tokens,) fp32 or two of them for a pair, and of
the row. Returns its loss, 0-d."""


class SessionEnd(Exception):
    """Ends the workers of a session."""


@dataclass(frozen=True, slots=True)
class SessionBatch:
    """Sequences that are computed together. rows: their rows in order, for a Loss. num_stored: the number of stored
    sequences of each row; a pair is stored as one."""

    batch: BatchIndices
    rows: Sequence[Mapping[str, Any]] = ()
    num_stored: Sequence[int] = ()


@dataclass(frozen=True, slots=True)
class BatchResult:
    """sums: of the loss and the objective's metrics over the units (labels, pairs or rows). log_probs: (tokens,) fp32
    for each sequence."""

    sums: list[float]
    units: int
    tokens: int
    loss_tokens: int
    log_probs: list[np.ndarray] = field(default_factory=list)


class SessionSampler(RolloutEvaluation):
    """Starts the engines when a session first asks for answers. `start` of the base class needs all ranks."""

    _is_started = False

    def answer(self, run: Run, requests: Sequence[Any]) -> list[Any]:
        """Returns the answers to each request, from the current weights. Called by all ranks."""
        if not self._is_started:
            super().start(run)
            self._is_started = True
        weights = self._publish(run)

        def answer(engines: Any) -> list[tuple[int, Any]]:
            answers = sorted(engines.answer(weights, requests), key=lambda one: one[0])
            engines.rest()
            return answers

        return [answers for _, answers in self._wait(run, self._submit(answer), "generates answers")]

    def start(self, run: Run) -> None:
        """Does nothing: not every session needs engines."""

    def close(self, run: Run) -> None:
        """See Callback."""
        if self._is_started:
            super().close(run)


def run_session(run: Run, callbacks: Sequence[Callback], calls: SessionCalls) -> None:
    """Executes calls until the session ends."""
    sampler = SessionSampler(calls.start_engines)
    with suppress(SessionEnd):
        run_loop(run, repeat(()), [*callbacks, sampler], SessionSteps(run, callbacks, calls, sampler))


class SessionSteps:
    """Takes the steps of a session: executes calls until one of them asks for the optimizer step."""

    def __init__(self, run: Run, callbacks: Sequence[Callback], calls: SessionCalls, sampler: SessionSampler) -> None:
        """callbacks: all callbacks of the run. Raises ConfigError on a GPU that needs fp16."""
        if run.scaler:  # several calls add to the same gradients, which it would scale again
            problem = "is fp16 on this GPU, which cannot be used in a session."
            raise ConfigError("training.precision", problem, "Set training.precision=fp32.")
        self._run = run
        self._calls = calls
        self._sampler = sampler
        self._reader = BatchReader(run.config.model)
        (self._checkpoints,) = (one for one in callbacks if isinstance(one, Checkpoints))
        self._initial = next((one for one in callbacks if isinstance(one, OnlineReference)), None)

    def __call__(self, *_: Any, max_grad_norm: float, **__: Any) -> tuple[list[float], float, int, int]:
        """See `train_step`. An error that all ranks have, or that of a single rank, does not end the session."""
        run = self._run
        while True:
            name, arguments = self._calls.receive(run.beat)
            if name == "end":
                raise SessionEnd
            try:
                if name == "optimizer_step":
                    result = self._optimizer_step(max_grad_norm, **arguments)
                    self._calls.reply(result[1])
                    return result
                self._calls.reply(getattr(self, name)(**arguments))
            except Exception as error:
                if run.strategy.world_size > 1 and not isinstance(error, TrainingError):
                    raise
                self.discard()
                self._calls.reply(error)

    def discard(self) -> None:
        """Deletes the gradients since the last step."""
        self._run.strategy.optimizer.zero_grad(set_to_none=True)

    def save(self) -> int:
        """Writes a checkpoint. Returns its step."""
        self._checkpoints.save(self._run)
        return self._run.step

    def sample(self, requests: Sequence[Any]) -> list[Any]:
        """Returns the answers to each request on rank 0."""
        answers = self._sampler.answer(self._run, requests)
        return answers if self._run.strategy.rank == 0 else []

    def compute(self, packs: Sequence[SessionBatch], function: Pickled | None, *, trains: bool) -> list[BatchResult]:
        """Returns the results of this rank's packs: every `world_size`-th one. trains: whether to add the gradients of
        the summed loss to those since the last step. function: a Loss."""
        run = self._run
        strategy = self._run.strategy
        own = packs[strategy.rank :: strategy.world_size]
        loss: Loss | None = function.load() if function else None
        # All ranks make the same number of passes, which are collectives.
        missing = math.ceil(len(packs) / strategy.world_size) - len(own)
        batches = [*self._reader.read(pack.batch for pack in own), *(make_empty_batch() for _ in range(missing))]
        if loss is None and self._initial is not None:
            run.micro_batches = batches
            self._initial.before_step(run)
            run.micro_batches = ()
        remaining = iter(own)
        results: list[BatchResult] = []

        def compute(causal: Any, hidden: Tensor, batch: PackedBatch) -> Tensor:
            if loss is None:
                sums, units, log_probs = self._objective(causal, hidden, batch)
            else:
                sums, units, log_probs = _own_loss(loss, causal, hidden, batch, next(remaining, None))
            tensors = [one.detach().float().cpu().numpy() for one in log_probs]
            results.append(BatchResult(sums.tolist(), units, batch.num_tokens, batch.loss_tokens, tensors))
            return sums

        with strategy.module.override_objective(compute):
            if trains:
                torch.manual_seed(get_step_seed(run) + strategy.rank)
                accumulate_gradients(strategy, batches, units=1, precision=run.precision, beat=run.beat)
            else:
                for _ in forward_all(run, batches, "computes log-probabilities"):
                    pass
        return results[: len(own)]

    def _objective(self, causal: Any, hidden: Tensor, batch: PackedBatch) -> tuple[Tensor, int, Sequence[Tensor]]:
        """Returns the sums and the units of the objective of the configuration. The next-token loss has the
        log-probabilities too."""
        objective = self._run.strategy.module.objective
        sums = objective(causal, hidden, batch)
        is_plain = type(objective) is SftObjective and not self._run.config.loss.label_smoothing
        log_probs = (-objective.losses).split(_labels_of_sequences(batch)) if is_plain else ()
        return sums, objective.count(batch), log_probs

    def _optimizer_step(
        self, max_grad_norm: float, *, results: BatchResult, learning_rate: float | None
    ) -> tuple[list[float], float, int, int]:
        """Updates the weights with the mean of the gradients. results: sums over all calls since the last step."""
        strategy = self._run.strategy
        section = self._run.config.optimizer
        groups = strategy.optimizer.param_groups
        for parameter in (one for group in groups for one in group["params"] if one.grad is not None):
            parameter.grad.div_(max(1, results.units))
        norm = torch.as_tensor(strategy.grad_norm())
        if not math.isfinite(norm):
            problem = "the gradient is not finite; the weights were not updated."
            raise TrainingError(f"step {self._run.step + 1}", problem, "Lower the learning rate, or check the loss.")
        if norm > max_grad_norm:
            strategy.clip_gradients(max_grad_norm, norm)
        factor = 1.0 if learning_rate is None else learning_rate / section.learning_rate
        for group in groups:
            group["lr"] *= factor
        strategy.optimizer_step()
        means = [value / max(1, results.units) for value in results.sums]
        return means, float(norm), results.tokens, results.loss_tokens


def _labels_of_sequences(batch: PackedBatch) -> list[int]:
    return torch.bincount(map_labels_to_sequences(batch), minlength=len(batch.seq_lengths)).tolist()


def _own_loss(
    function: Loss, causal: Any, hidden: Tensor, batch: PackedBatch, pack: SessionBatch | None
) -> tuple[Tensor, int, Sequence[Tensor]]:
    """Returns the summed loss of a user's function, the number of rows, and the log-probabilities. pack: None for a
    batch without rows."""
    labeled = find_labeled_positions(batch.labels, batch.loss_tokens)
    log_probs = compute_token_log_probs(
        hidden.index_select(0, labeled), get_output_layer(causal), batch.labels[labeled]
    )
    sequences = log_probs.split(_labels_of_sequences(batch))
    rows = list(zip(pack.rows, pack.num_stored, strict=True)) if pack else []
    remaining = iter(sequences)
    losses = [log_probs.sum() * 0]  # a batch without rows takes part in the backward pass
    for row, num_stored in rows:
        is_pair = len(batch.margins_or_labels) > 0
        answers = list(islice(remaining, 2)) if is_pair else [torch.cat(list(islice(remaining, num_stored)))]
        loss = function(answers, row)
        if not isinstance(loss, Tensor) or loss.shape:
            problem = f"returned {getattr(loss, 'shape', loss)!r}."
            raise ConfigError("the loss function", problem, "Return the loss of the row: a tensor without dimensions.")
        losses.append(loss)
    return torch.stack([torch.stack(losses).sum()]), len(rows), sequences

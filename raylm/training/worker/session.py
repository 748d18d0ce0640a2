"""Executes the calls of `raylm.Session` in a training worker.

A session is a normal run whose steps are taken by `SessionSteps` in place of `train_step`. So strategies, callbacks,
checkpoints and engines are those of a run.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice, repeat
from operator import itemgetter
from typing import TYPE_CHECKING, Any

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
from raylm.rollouts.engine import EnginePool, Rollout, RolloutRequest
from raylm.training.callbacks.base import Callback, Run, get_step_seed
from raylm.training.callbacks.checkpoints import Checkpoints
from raylm.training.callbacks.evaluation import forward_all
from raylm.training.callbacks.online_reference import OnlineReference
from raylm.training.callbacks.rollouts import EngineCallback
from raylm.training.job import SessionCalls
from raylm.training.step import StepOutput, accumulate_gradients
from raylm.training.worker.loop import run_loop
from raylm.utils.imports import Pickled

if TYPE_CHECKING:
    from transformers import PreTrainedModel

Loss = Callable[[list[Tensor], Mapping[str, Any]], Tensor]
"""A custom loss. It gets the log-probabilities of the trained tokens of a row, and the row, and returns a 0-d tensor.
The list has one (tokens,) fp32 tensor, or two for a preference pair."""


class SessionEnd(Exception):
    """Ends the workers of a session."""


@dataclass(frozen=True, slots=True)
class SessionBatch:
    """A micro-batch of a session's call."""

    indices: BatchIndices
    rows: Sequence[Mapping[str, Any]] = ()
    """Its dataset rows in order. Only a custom loss needs them."""
    num_stored: Sequence[int] = ()
    """Number of stored sequences of each row. A preference pair is stored as one."""


@dataclass(frozen=True, slots=True)
class BatchResult:
    """The result of one micro-batch, or the sum of several."""

    sums: list[float]
    """Sums of the loss and of the objective's metrics over the units."""
    units: int
    """Number of labels, pairs or rows: what the loss is averaged over."""
    tokens: int
    loss_tokens: int
    log_probs: list[np.ndarray] = field(default_factory=list)
    """(tokens,) fp32 for each sequence."""


@dataclass(frozen=True, slots=True)
class _BatchLoss:
    """The fields of BatchResult that a loss computes, as tensors with gradients."""

    sums: Tensor
    units: int
    log_probs: Sequence[Tensor]


class SessionSampler(EngineCallback[EnginePool]):
    """Generates completions for `Session.sample`. The first call starts the engines."""

    _is_started = False

    def generate(self, run: Run, requests: Sequence[RolloutRequest]) -> list[list[Rollout]]:
        """Returns the completions of each request, from the current weights. All ranks must call it."""
        if not self._is_started:
            super().start(run)
            self._is_started = True
        weights = self._publish_weights(run)

        def generate_in_order(engines: EnginePool) -> list[list[Rollout]]:
            indexed = sorted(engines.generate(weights, requests), key=itemgetter(0))
            engines.sleep()
            return [completions for _, completions in indexed]

        return self._wait(run, self._submit(generate_in_order), "generates completions")

    def start(self, run: Run) -> None:
        """Does nothing: not every session needs engines."""

    def close(self, run: Run) -> None:
        """Stops the engines, if they were started."""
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
        """Raises ConfigError on a GPU that needs fp16. callbacks: all callbacks of the run."""
        if run.scaler:  # several calls add to the same gradients, which it would scale again
            problem = "is fp16 on this GPU, which cannot be used in a session."
            raise ConfigError("training.precision", problem, "Set training.precision=fp32.")
        self._run = run
        self._calls = calls
        self._sampler = sampler
        self._reader = BatchReader(run.config.model)
        (self._checkpoints,) = (callback for callback in callbacks if isinstance(callback, Checkpoints))
        self._reference = next((callback for callback in callbacks if isinstance(callback, OnlineReference)), None)

    def __call__(self, *_: object, max_grad_norm: float, **__: object) -> StepOutput:
        """Executes calls until the next optimizer step. The loop calls it with the arguments of `train_step`.

        An error goes to the caller and the session continues, if all ranks have this error or there is only one rank.
        """
        run = self._run
        while True:
            name, arguments = self._calls.receive(run.heartbeat)
            if name == "end":
                raise SessionEnd
            try:
                if name == "optimizer_step":
                    output = self._optimizer_step(max_grad_norm, **arguments)
                    self._calls.reply(output.grad_norm)
                    return output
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

    def sample(self, requests: Sequence[RolloutRequest]) -> list[list[Rollout]]:
        """Returns the completions of each request on rank 0, and nothing on other ranks."""
        completions = self._sampler.generate(self._run, requests)
        return completions if self._run.strategy.rank == 0 else []

    def compute(
        self, session_batches: Sequence[SessionBatch], function: Pickled | None, *, trains: bool
    ) -> list[BatchResult]:
        """Computes every `world_size`-th micro-batch, starting at this rank. Returns their results.

        function: a custom Loss, or None for the objective of the run.
        trains: whether to add the gradients of the summed loss to those since the last step.
        """
        run = self._run
        strategy = self._run.strategy
        assigned = session_batches[strategy.rank :: strategy.world_size]
        loss: Loss | None = function.load() if function else None
        # All ranks make the same number of passes, which are collectives.
        num_missing = math.ceil(len(session_batches) / strategy.world_size) - len(assigned)
        batches = [
            *self._reader.read(session_batch.indices for session_batch in assigned),
            *(make_empty_batch() for _ in range(num_missing)),
        ]
        if loss is None and self._reference is not None:
            run.micro_batches = batches
            self._reference.before_step(run)
            run.micro_batches = ()
        remaining = iter(assigned)
        results: list[BatchResult] = []

        def compute(model: "PreTrainedModel", hidden: Tensor, batch: PackedBatch) -> Tensor:
            if loss is None:
                computed = self._compute_objective(model, hidden, batch)
            else:
                computed = _compute_custom_loss(loss, model, hidden, batch, next(remaining, None))
            log_probs = [tensor.detach().float().cpu().numpy() for tensor in computed.log_probs]
            sums = computed.sums.tolist()
            results.append(BatchResult(sums, computed.units, batch.num_tokens, batch.loss_tokens, log_probs))
            return computed.sums

        with strategy.module.override_objective(compute):
            if trains:
                torch.manual_seed(get_step_seed(run) + strategy.rank)
                accumulate_gradients(strategy, batches, units=1, precision=run.precision, heartbeat=run.heartbeat)
            else:
                for _ in forward_all(run, batches, "computes log-probabilities"):
                    pass
        return results[: len(assigned)]

    def _compute_objective(self, model: "PreTrainedModel", hidden: Tensor, batch: PackedBatch) -> _BatchLoss:
        """Computes the objective of the run. Only SFT without label smoothing also gives log-probabilities."""
        objective = self._run.strategy.module.objective
        sums = objective(model, hidden, batch)
        is_plain = type(objective) is SftObjective and not self._run.config.loss.label_smoothing
        log_probs: Sequence[Tensor] = ()
        if is_plain:
            log_probs = (-objective.losses).split(_count_labels_per_sequence(batch))
        return _BatchLoss(sums, objective.count(batch), log_probs)

    def _optimizer_step(self, max_grad_norm: float, *, results: BatchResult, learning_rate: float | None) -> StepOutput:
        """Updates the weights with the mean of the gradients. results: sums over all calls since the last step."""
        strategy = self._run.strategy
        groups = strategy.optimizer.param_groups
        for group in groups:
            for parameter in group["params"]:
                if parameter.grad is not None:
                    parameter.grad.div_(max(1, results.units))
        norm = torch.as_tensor(strategy.compute_grad_norm())
        if not math.isfinite(norm):
            problem = "the gradient is not finite; the weights were not updated."
            raise TrainingError(f"step {self._run.step + 1}", problem, "Lower the learning rate, or check the loss.")
        if norm > max_grad_norm:
            strategy.clip_gradients(max_grad_norm, norm)
        if learning_rate is not None:  # a factor, because groups can have different learning rates
            factor = learning_rate / self._run.config.optimizer.learning_rate
            for group in groups:
                group["lr"] *= factor
        strategy.optimizer_step()
        loss, *metrics = (value / max(1, results.units) for value in results.sums)
        return StepOutput(loss, metrics, float(norm), results.tokens, results.loss_tokens)


def _count_labels_per_sequence(batch: PackedBatch) -> list[int]:
    return torch.bincount(map_labels_to_sequences(batch), minlength=len(batch.seq_lengths)).tolist()


def _compute_custom_loss(
    function: Loss, model: "PreTrainedModel", hidden: Tensor, batch: PackedBatch, session_batch: SessionBatch | None
) -> _BatchLoss:
    """Sums a custom loss over the rows of a micro-batch. session_batch: None for a micro-batch without rows."""
    labeled = find_labeled_positions(batch.labels, batch.loss_tokens)
    log_probs = compute_token_log_probs(hidden.index_select(0, labeled), get_output_layer(model), batch.labels[labeled])
    sequences = log_probs.split(_count_labels_per_sequence(batch))
    rows = list(zip(session_batch.rows, session_batch.num_stored, strict=True)) if session_batch else []
    remaining = iter(sequences)
    losses = [log_probs.sum() * 0]  # a batch without rows takes part in the backward pass
    for row, num_stored in rows:
        is_pair = len(batch.margins_or_labels) > 0
        parts = list(islice(remaining, 2 if is_pair else num_stored))
        loss = function(parts if is_pair else [torch.cat(parts)], row)
        if not isinstance(loss, Tensor) or loss.shape:
            problem = f"returned {getattr(loss, 'shape', loss)!r}."
            raise ConfigError("the loss function", problem, "Return the loss of the row: a tensor without dimensions.")
        losses.append(loss)
    return _BatchLoss(torch.stack([torch.stack(losses).sum()]), len(rows), sequences)

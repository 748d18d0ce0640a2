"""Loads the teacher of a distillation, and computes the reference log-probabilities of policy gradients with it."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from raylm.config.shared import ModelConfig
from raylm.data.batching.batch import PackedBatch
from raylm.models.structure import OutputLayer, get_output_layer, unwrap_model
from raylm.objectives.distillation import DistillObjective
from raylm.objectives.load import load_checked, locate_tokenizer
from raylm.objectives.roles import make_teacher_use
from raylm.training.callbacks.base import Callback, Run
from raylm.utils.device import autocast


class Teacher(Callback):
    """A second model on each rank, which is not trained. With FSDP, the ranks share it like the trained one."""

    def start(self, run: Run) -> None:
        """See Callback."""
        run.show("loading the teacher")
        strategy = run.strategy
        use = make_teacher_use(run.config)
        self._teacher = load_checked(
            use, strategy.device, run.precision, lambda model: strategy.place_frozen(model, run.precision)
        )
        objective: Any = strategy.module.objective
        if isinstance(objective, DistillObjective):
            self._num_rows = _num_shared_rows(run.config.model, use.config)
            objective.teacher = self

    def before_step(self, run: Run) -> None:
        """Adds the log-probabilities of the teacher to the answers of policy gradients, in place of those of the model
        before training (online_reference.py)."""
        objective: Any = run.strategy.module.objective
        if isinstance(objective, DistillObjective):
            return
        module = self._teacher.module
        device = run.strategy.device
        batches = []
        for batch in run.micro_batches:
            run.beat("computes the log-probabilities of the teacher")
            with (
                torch.no_grad(),
                autocast(run.precision, device),
                module.override_objective(objective.compute_log_probs),
            ):
                reference = module(batch.to(device)).cpu()
            batches.append(
                replace(
                    batch, rollout_inputs=batch.rollout_inputs and replace(batch.rollout_inputs, reference=reference)
                )
            )
        run.micro_batches = batches
        self._teacher.release()

    @contextmanager
    def states(self, batch: PackedBatch) -> Iterator[tuple[Tensor, OutputLayer]]:
        """Yields the last hidden states of the teacher, (tokens, hidden_size), and its output layer without the tokens
        that the model lacks."""
        module = self._teacher.module
        with torch.no_grad(), module.override_objective(lambda causal, hidden, batch: hidden):
            hidden = module(batch)
        try:
            head = get_output_layer(unwrap_model(module.model))
            bias = None if head.bias is None else head.bias[: self._num_rows]
            yield hidden, OutputLayer(head.weight[: self._num_rows], bias, head.cap)
        finally:
            self._teacher.release()


def _num_shared_rows(model: ModelConfig, teacher: ModelConfig) -> int | None:
    """Returns the number of the model's tokens if the teacher has more, else None. The model can have padding rows at
    the ids of the additional tokens, and must not learn to generate them."""
    num_tokens: int = max(locate_tokenizer(model).load().get_vocab().values()) + 1
    has_more = max(locate_tokenizer(teacher).load().get_vocab().values()) >= num_tokens
    return num_tokens if has_more else None

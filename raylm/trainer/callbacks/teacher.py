"""Loads the teacher for distillation. It also serves as the reference model for policy gradients."""

from collections.abc import Iterator
from contextlib import contextmanager

import torch
from torch import Tensor

from raylm.config.shared import ModelConfig
from raylm.data.batching.batch import PackedBatch
from raylm.data.tokenization.source import locate_tokenizer
from raylm.models.structure import OutputLayer, get_output_layer, unwrap_model
from raylm.objectives.distillation import DistillObjective
from raylm.objectives.load import load_checked
from raylm.objectives.policy_gradient import PolicyGradientObjective
from raylm.objectives.roles import make_teacher_use
from raylm.runs.events import Phase
from raylm.trainer.callbacks.base import Callback, Run
from raylm.trainer.callbacks.online_reference import add_reference_log_probs
from raylm.trainer.probe_key import make_probe_key
from raylm.utils.device import autocast


class Teacher(Callback):
    """A frozen second model on each rank. With FSDP, it's sharded like the student."""

    def start(self, run: Run) -> None:
        """Loads the teacher, and passes it to a distillation objective."""
        run.show(Phase.LOADING_TEACHER)
        strategy = run.strategy
        use = make_teacher_use(run.config)
        key = make_probe_key(run.job, use, strategy.device, run.precision)
        self._teacher = load_checked(
            use,
            strategy.device,
            run.precision,
            lambda model: strategy.place_frozen(model, run.precision),
            probe_key=key,
        )
        # Both models compute the same micro-batches.
        strategy.module.packs_sequences &= strategy.is_true_on_all_ranks(self._teacher.module.packs_sequences)
        strategy.module.shares_prefixes &= strategy.is_true_on_all_ranks(self._teacher.module.shares_prefixes)
        objective = strategy.module.objective
        if isinstance(objective, DistillObjective):
            self._num_shared_tokens = _count_shared_tokens(run.config.model, use.config)
            objective.teacher = self

    def before_step(self, run: Run) -> None:
        """For policy gradients, adds the teacher's log-probabilities to the rollouts as their reference."""
        objective = run.strategy.module.objective
        if isinstance(objective, DistillObjective):
            return
        assert isinstance(objective, PolicyGradientObjective)
        module = self._teacher.module
        device = run.strategy.device
        batches = []
        for batch in run.micro_batches:
            run.heartbeat("is computing the teacher's log-probabilities")
            with (
                torch.no_grad(),
                autocast(run.precision, device),
                module.override_objective(objective.compute_log_probs),
            ):
                log_probs = module(batch.to(device))
            batches.append(add_reference_log_probs(batch, log_probs))
        run.micro_batches = batches
        self._teacher.release()

    @contextmanager
    def compute_states(self, batch: PackedBatch) -> Iterator[tuple[Tensor, OutputLayer]]:
        """Yields the teacher's last hidden states (see Objective) and output layer, cut to the student's vocabulary."""
        module = self._teacher.module
        with torch.no_grad(), module.override_objective(lambda model, hidden, batch: hidden):
            hidden = module(batch)
        try:
            head = get_output_layer(unwrap_model(module.model))
            bias = None if head.bias is None else head.bias[: self._num_shared_tokens]
            yield hidden, OutputLayer(head.weight[: self._num_shared_tokens], bias, head.cap)
        finally:
            self._teacher.release()


def _count_shared_tokens(model: ModelConfig, teacher: ModelConfig) -> int | None:
    """Returns the student's vocabulary size if the teacher's is larger, or else None.

    The student's embedding may have padding rows at the teacher's extra token ids. It must not learn to generate them.
    """
    num_tokens: int = max(locate_tokenizer(model).load().get_vocab().values()) + 1
    has_more = max(locate_tokenizer(teacher).load().get_vocab().values()) >= num_tokens
    return num_tokens if has_more else None

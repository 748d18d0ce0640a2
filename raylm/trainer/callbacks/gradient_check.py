"""Checks the gradients on the run's own device before the first step.

The startup probe checks every model's forward pass, but a fast kernel can still have a broken backward pass, and
the loss usually falls anyway. So a short test batch goes through both the run's code path and a plain reference path
(objectives/gradients.py). A run that can share prefixes is tested with and without a tree.

Rounding noise depends on the model, so it's measured by rerunning the reference with different rounding errors.
Rounding can also route a token to different experts, which has a large effect, so all paths reuse the reference's
routing. Not every router allows that, and the noise is measured only once, so a difference counts only if it shows up
in the same parameter for several batches. If the first batch matches, no more are tested. If rounding explains
even a gross difference in every batch, it could be hiding a bug, and the check is inconclusive.
"""

import logging
import math
import time
from collections.abc import Callable
from dataclasses import dataclass, replace

import torch
from torch import Tensor

from raylm.errors import KernelError
from raylm.models.attention.support import choose_reference_attention
from raylm.models.experts.routers import ExpertChoices
from raylm.models.structure import unwrap_model
from raylm.objectives.gradients import (
    ComputePath,
    GradientSketches,
    compare_sketches,
    follow_path,
    make_probe_batches,
)
from raylm.runs.events import Phase
from raylm.trainer.callbacks.base import Callback, Run
from raylm.trainer.strategies.sequence_parallel import split_micro_batches
from raylm.utils.device import autocast
from raylm.utils.dtypes import DTYPES

logger = logging.getLogger(__name__)

GRADIENT_TOLERANCE = {"fp32": 0.01, "bf16": 0.1, "fp16": 0.05}
"""Relative difference above which the check warns. Measured on a CPU in bf16, before rounding noise is subtracted:
0.07 for SmolLM2-135M, up to 0.07 for tiny dense models, and up to 0.6 for tiny MoE models."""
GROSS_DIFFERENCE = 0.3
"""Relative difference above which gradients are wrong. Doubling or halving a gradient gives 0.5."""
NUM_PROBE_ROWS = 3
"""Number of test batches that must show a difference."""


@dataclass(frozen=True, slots=True)
class GradientDifference:
    """The largest relative difference between two sets of gradients, and the name of the parameter that has it."""

    size: float
    parameter: str
    may_be_rounding: bool = False
    """True for a gross difference that's indistinguishable from rounding. Only then does `size` include rounding."""


class GradientCheck(Callback):
    """Compares the run's gradients with the reference. Must start before any callback that runs the model or loads a
    checkpoint.

    Args:
        select_weights: Selects the weights to compare, since a method may lack the memory for all gradients.
    """

    def __init__(self, select_weights: Callable[[Run], None]) -> None:
        self._select_weights = select_weights

    def start(self, run: Run) -> None:
        """Warns about a small difference. After a gross one, raises KernelError on all ranks, or turns prefix sharing
        off if only that has it, even uncompiled."""
        if run.is_over:
            return
        model = unwrap_model(run.model)
        if run.config.objective.spec.scores and not any(p.requires_grad for p in model.base_model.parameters()):
            logger.info("the gradients were not checked: only the score head is trained, which needs no fast kernel")
            return
        run.show(Phase.CHECKING_GRADIENTS)
        started = time.perf_counter()
        self._select_weights(run)
        probe = _GradientProbe(run)
        module = run.strategy.module
        path = ComputePath(
            packs_sequences=module.packs_sequences or run.config.sequences_per_example > 1,
            is_plain=False,
        )
        doubts = [_judge(run, probe.compare(path))]
        if module.shares_prefixes:
            tree_path = replace(path, shares_prefixes=True)
            try:
                doubts.append(_judge(run, probe.compare(tree_path)))
            except KernelError as error:
                if run.config.training.compile is True and _passes_uncompiled(probe, tree_path):
                    raise
                module.shares_prefixes = False
                doubts.insert(0, f"prefix sharing is off, because with it, {error.problem}")
        if not any(doubts):
            seconds = time.perf_counter() - started
            logger.info("the gradients match the reference within rounding (%.1f s)", seconds)
        elif run.strategy.rank == 0:
            logger.warning("%s", next(filter(None, doubts)))


class _GradientProbe:
    """Compares test rows' gradients with the reference. All ranks make the same calls and get the same results."""

    def __init__(self, run: Run) -> None:
        self._run = run
        trainable = run.strategy.module.named_trainable_parameters()
        self._names = [name for name, parameter in trainable if parameter.requires_grad]
        self._plain_sketches: dict[tuple[int, bool], Tensor] = {}
        self._expert_choices = ExpertChoices()

    def compare(self, path: ComputePath) -> GradientDifference | None:
        """Returns how far a path's gradients are from the reference, or None if an overflow prevents comparing."""
        tolerance = GRADIENT_TOLERANCE[self._run.precision]
        may_overflow = self._run.precision == "fp16"  # a step would lower the loss scale
        sizes = torch.full((len(self._names),), math.inf, dtype=torch.float64)
        sizes_with_rounding = sizes
        for row in range(NUM_PROBE_ROWS):
            # The reference picks the experts: with sequence parallelism, no other path has all tokens on each rank.
            expected = self._get_plain_sketches(row, perturbs=False)
            actual = self._sketch(path, row)
            perturbed = expected
            row_sizes = compare_sketches(self._names, actual, expected, expected)
            if row_sizes.max() > tolerance:
                perturbed = self._get_plain_sketches(row, perturbs=True)
            if not (expected + perturbed).isfinite().all() or (may_overflow and not actual.isfinite().all()):
                return None
            if not actual.isfinite().all():  # never rounding, so one row is enough
                return self._find_largest(row_sizes)
            sizes = sizes.minimum(compare_sketches(self._names, actual, expected, perturbed))
            sizes_with_rounding = sizes_with_rounding.minimum(row_sizes)
            if sizes.max() <= tolerance and sizes_with_rounding.max() <= GROSS_DIFFERENCE:
                break
        if sizes.max() <= GROSS_DIFFERENCE < sizes_with_rounding.max():
            return replace(self._find_largest(sizes_with_rounding), may_be_rounding=True)
        return self._find_largest(sizes)

    def _find_largest(self, sizes: Tensor) -> GradientDifference:
        return GradientDifference(float(sizes.max()), self._names[int(sizes.argmax())])

    def _get_plain_sketches(self, row: int, *, perturbs: bool) -> Tensor:
        if (row, perturbs) not in self._plain_sketches:
            self._plain_sketches[row, perturbs] = self._sketch(ComputePath(perturbs=perturbs), row)
        return self._plain_sketches[row, perturbs]

    def _sketch(self, path: ComputePath, row: int) -> Tensor:
        """Returns a test row's gradient sketches on the CPU, summed over the ranks, which all compute the same row."""
        run = self._run
        strategy = run.strategy
        vocab_size = unwrap_model(strategy.module.model).config.get_text_config().vocab_size
        max_tokens = run.config.max_seq_len
        batches = make_probe_batches(vocab_size, max_tokens, path, seed=row)
        if not path.is_plain:  # the reference doesn't support sequence parallelism
            batches = split_micro_batches(batches, strategy.sequence_group)
        sketches = GradientSketches(self._names, strategy.device)
        epsilon = torch.finfo(DTYPES[run.precision]).eps
        with (
            follow_path(strategy.module, path, label_smoothing=run.config.loss.label_smoothing, epsilon=epsilon),
            strategy.module.reuse_experts(self._expert_choices),
        ):
            for batch in batches:
                forward_context = autocast(run.precision, strategy.device)
                strategy.inspect_gradients(batch.to(strategy.device), forward_context, sketches.add)
        return strategy.sum_over_ranks(sketches.values).cpu()


def _passes_uncompiled(probe: _GradientProbe, path: ComputePath) -> bool:
    with torch.compiler.set_stance("force_eager"):
        difference = probe.compare(path)
    return difference is not None and difference.size <= GROSS_DIFFERENCE


def _judge(run: Run, difference: GradientDifference | None) -> str:
    """Returns a warning, or an empty string if the gradients agree. Raises KernelError for a gross difference."""
    attention = choose_reference_attention(unwrap_model(run.model))
    advice = f"If the loss looks wrong, compare a few steps with attention={attention} fast_layers=false"
    if difference is None:
        return f"the gradients were not checked: the test batch's gradients are not finite in {run.precision}"
    if difference.may_be_rounding:
        reason = f"{_describe(difference)}, but rounding alone also has a large effect, so training continues"
        return f"the gradients could not be checked: {reason}. {advice}"
    if difference.size > GROSS_DIFFERENCE:
        remedy = "If you suspect a false alarm, check_gradients=false skips this check."
        raise KernelError(run.config.model.path, f"{_describe(difference)}.", remedy)
    if difference.size > GRADIENT_TOLERANCE[run.precision]:
        return f"{_describe(difference)}. This may be rounding, so training continues. {advice}"
    return ""


def _describe(difference: GradientDifference) -> str:
    if math.isinf(difference.size):
        return f"the gradient of {difference.parameter} is not finite, but is finite in the reference"
    return f"the gradient of {difference.parameter} differs by {difference.size:.0%} from the reference"

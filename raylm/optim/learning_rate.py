"""The rule behind `optimizer.learning_rate=auto`, and the range that sweeps search around it.

- Method: full fine-tuning sits between Tulu 3 (arXiv:2411.15124) and Zephyr (arXiv:2310.16944). LoRA follows the
  alignment-handbook and Unsloth, and LISA its paper (arXiv:2403.17919).
- Objective: Tulu 3 runs DPO at a tenth of its SFT rate, and its 8B reward model at 3e-6. TRL's GRPO default is 1e-6.
- Width: Adam's best rate for hidden matrices falls as 1 / width (arXiv:2203.03466). This is the least certain term.
  It's capped because LoRA mostly diverged at 3e-3 in tinker-cookbook's sweeps.
- Small batches: Adam moves a weight by about the rate, whatever its size (arXiv:1804.04235, section 8), and its best
  rate follows the batch's square root (arXiv:2205.10287). So with noisy steps, LoRA only gets the width factor as far
  as the model's weights are large enough for it. benchmarks/model_rates.py measures that.
- Family: these factors were found with Adam, and only partly carry over to optimizers that size their steps otherwise.
  benchmarks/default_rates.py tries every optimizer's default.
"""

import math
import statistics
from collections.abc import Callable
from dataclasses import dataclass

from raylm.config.objective import OBJECTIVES, SUPERVISED
from raylm.config.trainer import METHODS
from raylm.errors import ConfigError
from raylm.optim.registry import get_optimizer_spec, is_own_optimizer

_REFERENCE_WIDTH = 4096
_MAX_WIDTH_FACTOR = 5
_REFERENCE_WEIGHT_RMS = 0.02
"""Most models are initialized at this scale, and stay near it. SmolLM2's weights are ten times as large."""
_MIN_LARGE_BATCH = 16


@dataclass(frozen=True, slots=True)
class _RateScaling:
    """How much of Adam's width and method factors applies to a family of optimizers."""

    width_exponent: float
    max_method_factor: float = math.inf


_FAMILIES = {
    # Each weight moves by about the learning rate.
    "adam": _RateScaling(width_exponent=1),
    # Each matrix moves by a fraction of its own scale, which already falls as 1 / sqrt(width).
    "relative": _RateScaling(width_exponent=0.5),
    # The step is a multiple of the gradient, so the best rate doesn't depend on width (arXiv:2203.03466, Table 3).
    # Curvature limits the rate, however few weights are trained. The cap puts Adadelta at its paper's rate of 1.
    "sgd": _RateScaling(width_exponent=0, max_method_factor=10),
}


@dataclass(frozen=True, slots=True)
class StepNoise:
    """What decides whether a run's steps are too noisy for a narrow model's higher rate.

    Attributes:
        measure_weights: Returns the root mean square of the model's matrices, or None if it's unknown. It may need
            the network, so it's only called if it matters.
    """

    batch_size: int
    measure_weights: Callable[[], float | None]

    def limit(self, width_factor: float) -> float:
        """Returns as much of a width factor as these steps can take."""
        usual_limit = math.sqrt(self.batch_size)
        if self.batch_size >= _MIN_LARGE_BATCH or width_factor <= usual_limit:
            return width_factor
        weight_scale = (self.measure_weights() or 0) / _REFERENCE_WEIGHT_RMS
        return min(width_factor, usual_limit * max(1, weight_scale))


def choose_learning_rate(
    method: str, objective: str, optimizer: str, width: int | None, noise: StepNoise | None = None
) -> float:
    """Returns the middle of the suggested range on a log scale, rounded to two digits."""
    rate = statistics.geometric_mean(suggest_learning_rates(method, objective, optimizer, width, noise))
    return float(f"{rate:.2g}")


def suggest_learning_rates(
    method: str, objective: str, optimizer: str, width: int | None, noise: StepNoise | None = None
) -> tuple[float, float]:
    """Returns the optimizer's learning rate range, scaled for a run.

    Args:
        width: The model's hidden size. Without it, the range is for a 7B model.
        noise: Without it, the range is for a large batch.

    Raises:
        ConfigError: The optimizer is unknown, or the user's own.
    """
    if is_own_optimizer(optimizer):
        remedy = "Set learning_rate to a number. In a sweep, that's where the search starts."
        raise ConfigError("optimizer.learning_rate", f"has no default or suggested range for {optimizer}.", remedy)
    spec = get_optimizer_spec(optimizer)
    scaling = _FAMILIES[spec.family]
    factor = min(METHODS[method].rate_factor, scaling.max_method_factor) * OBJECTIVES[objective].rate_factor
    if width and METHODS[method].trains_blocks:
        width_factor = min(_MAX_WIDTH_FACTOR, _REFERENCE_WIDTH / width)
        is_supervised = OBJECTIVES[objective].row_kind == SUPERVISED  # the others have lower rates, or many rollouts
        if noise and is_supervised and METHODS[method].adapter and scaling.width_exponent:
            width_factor = noise.limit(width_factor)
        factor *= width_factor**scaling.width_exponent
    low, high = (float(f"{rate * factor:.6g}") for rate in spec.learning_rates)
    return low, high

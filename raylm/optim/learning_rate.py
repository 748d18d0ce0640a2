"""The rule behind `optimizer.learning_rate=auto`, and the range that sweeps search around it.

- Method: full fine-tuning sits between Tulu 3 (arXiv:2411.15124) and Zephyr (arXiv:2310.16944). LoRA follows the
  alignment-handbook and Unsloth, and LISA its paper (arXiv:2403.17919).
- Objective: Tulu 3 runs DPO at a tenth of its SFT rate, and its 8B reward model at 3e-6. TRL's GRPO default is 1e-6.
- Width: Adam's best rate for hidden matrices falls as 1 / width (arXiv:2203.03466). This is the least certain term.
  It's capped because LoRA mostly diverged at 3e-3 in tinker-cookbook's sweeps.
- Family: these factors were found with Adam, and only partly carry over to optimizers that size their steps otherwise.
  benchmarks/default_rates.py tries every optimizer's default.
"""

import math
import statistics
from dataclasses import dataclass

from raylm.config.objective import OBJECTIVES
from raylm.config.trainer import METHODS
from raylm.errors import ConfigError
from raylm.optim.registry import get_optimizer_spec, is_own_optimizer

_REFERENCE_WIDTH = 4096
_MAX_WIDTH_FACTOR = 5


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


def choose_learning_rate(method: str, objective: str, optimizer: str, width: int | None) -> float:
    """Returns the middle of the suggested range on a log scale, rounded to two digits."""
    rate = statistics.geometric_mean(suggest_learning_rates(method, objective, optimizer, width))
    return float(f"{rate:.2g}")


def suggest_learning_rates(method: str, objective: str, optimizer: str, width: int | None) -> tuple[float, float]:
    """Returns the optimizer's learning rate range, scaled for a run.

    Args:
        width: The model's hidden size. Without it, the range is for a 7B model.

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
        factor *= min(_MAX_WIDTH_FACTOR, _REFERENCE_WIDTH / width) ** scaling.width_exponent
    low, high = (float(f"{rate * factor:.6g}") for rate in spec.learning_rates)
    return low, high

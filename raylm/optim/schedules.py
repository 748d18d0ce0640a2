"""Learning rate schedules. They depend only on the step, so there is no state to save and restore."""

import math
from collections.abc import Callable

from raylm.config.trainer import AUTO_SCHEDULE, ScheduleConfig

Shape = Callable[[float, ScheduleConfig], float]

SHAPES: dict[str, Shape] = {
    "constant": lambda progress, config: 1.0,
    "linear": lambda progress, config: 1.0 - progress,
    "cosine": lambda progress, config: 0.5 * (1.0 + math.cos(math.pi * progress)),
    "polynomial": lambda progress, config: float((1.0 - progress) ** config.power),
    "wsd": lambda progress, config: min(1.0, (1.0 - progress) / config.decay_ratio),  # arXiv:2404.06395, section 4
}
"""Schedule shapes by name. Each maps progress after warmup (0 to 1) to a value from 0 (minimum rate) to 1 (peak)."""


def count_warmup_steps(config: ScheduleConfig, num_steps: int) -> int:
    """Returns the number of warmup steps in a run of `num_steps` steps."""
    return math.ceil(config.warmup_fraction * num_steps) or config.warmup_steps or 0


def compute_learning_rate_factor(config: ScheduleConfig, step: int, num_steps: int) -> float:
    """Returns the peak learning rate's multiplier at zero-based `step`, in a run of `num_steps` steps.

    The rate peaks on the last warmup step, so a linear warmup starts above 0. Steps beyond `num_steps`, which may
    be an estimate, keep the last step's rate.
    """
    step = min(step, max(0, num_steps - 1))
    warmup = count_warmup_steps(config, num_steps)
    if step + 1 < warmup and config.warmup_type == "log":
        return math.log(step + 1) / math.log(warmup)
    if step < warmup:
        return (step + 1) / warmup
    if config.name == "inverse_sqrt":  # arXiv:1706.03762, equation 3
        return max(config.min_ratio, math.sqrt(warmup / (step + 1)))
    span = max(1, num_steps - warmup)
    progress = (step - warmup) / span
    shape = SHAPES[AUTO_SCHEDULE if config.name == "auto" else config.name]
    return config.min_ratio + (1.0 - config.min_ratio) * shape(progress, config)

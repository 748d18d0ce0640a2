"""Learning rate schedules. They depend only on the step, so there is no state to save and restore."""

import math
from collections.abc import Callable

from raylm.config.trainer import ScheduleConfig

Shape = Callable[[float, ScheduleConfig], float]

SHAPES: dict[str, Shape] = {
    "constant": lambda progress, section: 1.0,
    "linear": lambda progress, section: 1.0 - progress,
    "cosine": lambda progress, section: 0.5 * (1.0 + math.cos(math.pi * progress)),
    "polynomial": lambda progress, section: float((1.0 - progress) ** section.power),
    "wsd": lambda progress, section: min(1.0, (1.0 - progress) / section.decay_ratio),  # arXiv:2404.06395, section 4
}
"""Name -> function of the progress after warm-up (0 to 1). Its value is 0 at the minimum and 1 at the peak learning
rate."""


def count_warmup_steps(section: ScheduleConfig, num_steps: int) -> int:
    """Returns the number of warm-up steps of a run with `num_steps` steps."""
    return math.ceil(section.warmup_ratio * num_steps) or section.warmup_steps


def compute_learning_rate_factor(section: ScheduleConfig, step: int, num_steps: int) -> float:
    """Returns the factor of the peak learning rate at `step`, counted from 0, of a run with `num_steps` steps.

    The last step of the warm-up has the peak, so the learning rate of the first step is not 0.
    """
    warmup = count_warmup_steps(section, num_steps)
    if step < warmup:
        return (step + 1) / warmup
    if section.name == "inverse_sqrt":  # arXiv:1706.03762, equation 3
        return max(section.min_ratio, math.sqrt(warmup / (step + 1)))
    span = max(1, num_steps - warmup)
    progress = min(1.0, (step - warmup) / span)
    return section.min_ratio + (1.0 - section.min_ratio) * SHAPES[section.name](progress, section)

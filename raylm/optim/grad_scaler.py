"""Dynamic fp16 loss scaling that follows torch.amp.GradScaler but supports sharded gradients.

Scaling the loss keeps small gradients from underflowing. Gradients are unscaled before clipping, and a non-finite norm
skips the step and lowers the scale. PyTorch checks only local gradients; we use the global norm, so all ranks agree
without an extra collective.
"""

import math
from collections.abc import Mapping

import torch
from torch import Tensor

from raylm.errors import DivergenceError

# The first four are the defaults of torch.amp.GradScaler.
INITIAL_SCALE = 65536.0
GROWTH_FACTOR = 2.0
BACKOFF_FACTOR = 0.5
GROWTH_INTERVAL = 2000
MIN_SCALE = 1.0
_KEYS = ("scale", "growth_tracker", "overflows")


class LossScaler:
    """Tracks a run's loss scale.

    Attributes:
        growth_tracker: Number of steps since the scale last changed.
        overflows: Number of skipped steps.
    """

    def __init__(self, *, initial: float = INITIAL_SCALE, growth_interval: int = GROWTH_INTERVAL) -> None:
        self.scale = initial
        self.growth_tracker = 0
        self.overflows = 0
        self._interval = growth_interval

    def unscale(self, optimizer: torch.optim.Optimizer) -> None:
        """Divides an optimizer's gradients by the scale."""
        for group in optimizer.param_groups:
            for parameter in group["params"]:
                if parameter.grad is not None:
                    parameter.grad.mul_(1.0 / self.scale)

    def accepts(self, grad_norm: float, optimizer: torch.optim.Optimizer, *, step: int) -> bool:
        """Returns whether to take the step, and updates the scale. Deletes the gradients of a skipped step.

        Raises:
            DivergenceError: The gradients are not finite even without scaling.
        """
        if math.isfinite(grad_norm):
            self.growth_tracker += 1
            if self.growth_tracker == self._interval:
                self.scale = self.scale * GROWTH_FACTOR
                self.growth_tracker = 0
            return True
        optimizer.zero_grad(set_to_none=True)
        self.scale = self.scale * BACKOFF_FACTOR
        self.growth_tracker = 0
        self.overflows += 1
        if self.scale < MIN_SCALE:
            raise DivergenceError(
                f"step {step}",
                "the gradients are not finite at any loss scale; the weights were not updated.",
                "Set precision=fp32, or lower learning_rate.",
            )
        return False

    def metrics(self) -> dict[str, float]:
        """Returns the loss scale and the number of skipped steps."""
        return {"train/loss_scale": self.scale, "train/overflow_steps": self.overflows}

    def state(self) -> dict[str, Tensor]:
        """Returns the state for a checkpoint."""
        return {f"scaler/{key}": torch.tensor(getattr(self, key), dtype=torch.float64) for key in _KEYS}

    def load_state(self, state: Mapping[str, Tensor]) -> None:
        """Restores the state, if the checkpoint was written by an fp16 run."""
        if "scaler/scale" in state:
            self.scale = float(state["scaler/scale"])
            self.growth_tracker = int(state["scaler/growth_tracker"])
            self.overflows = int(state["scaler/overflows"])

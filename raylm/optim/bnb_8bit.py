"""8-bit AdamW and Lion from bitsandbytes.

The state is quantized in blocks of 256 consecutive elements, each with its own scale (arXiv:2110.02861).
"""

from typing import Any

import torch
from bitsandbytes.optim import AdamW8bit, Lion8bit


class _Restorable:
    """Accepts state from a checkpoint: bitsandbytes counts steps in integers, and paged state must be in its pages."""

    param_groups: list[dict[str, Any]]
    state: dict[torch.Tensor, dict[str, Any]]
    is_paged: bool
    _cpu_paged_warned = True
    """Turns off the warning that CPUs do not support pages. Their state is in host memory anyway."""

    @torch.no_grad()
    def step(self, closure: None = None) -> None:
        """Converts restored state to the form that bitsandbytes needs, and performs one step."""
        for parameter, state in self.state.items():
            if not isinstance(state.get("step"), torch.Tensor):
                continue
            state["step"] = int(state["step"])
            if self.is_paged:
                for name in {"state1", "state2"} & state.keys():
                    pages = self.get_state_buffer(parameter, dtype=state[name].dtype)  # type: ignore[attr-defined]
                    state[name] = pages.copy_(state[name])
        super().step()  # type: ignore[misc]


class AdamW(_Restorable, AdamW8bit):
    """AdamW with 8-bit state (arXiv:1711.05101, Algorithm 2)."""


class Lion(_Restorable, Lion8bit):
    """Lion with 8-bit state (arXiv:2302.06675, Algorithm 2)."""

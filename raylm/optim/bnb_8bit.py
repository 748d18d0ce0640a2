"""8-bit AdamW and Lion from bitsandbytes.

The state is quantized in blocks of 256 consecutive elements, each with its own scale (arXiv:2110.02861).
"""

from typing import Any

import torch
from bitsandbytes.optim import AdamW8bit, Lion8bit


class _Restorable:
    """Accepts paged state from a checkpoint, which must move into bitsandbytes' pages."""

    param_groups: list[dict[str, Any]]
    state: dict[torch.Tensor, dict[str, Any]]
    is_paged: bool
    _has_stepped = False
    _cpu_paged_warned = True
    """Turns off the warning that CPUs do not support pages. Their state is in host memory anyway."""

    @torch.no_grad()
    def step(self, closure: None = None) -> None:
        """Performs one step. Any state that precedes the first one was restored."""
        if self.is_paged and not self._has_stepped:
            for parameter, state in self.state.items():
                for name in {"state1", "state2"} & state.keys():
                    pages = self.get_state_buffer(parameter, dtype=state[name].dtype)  # type: ignore[attr-defined]
                    state[name] = pages.copy_(state[name])
        self._has_stepped = True
        super().step()  # type: ignore[misc]


class AdamW(_Restorable, AdamW8bit):
    """AdamW with 8-bit state (arXiv:1711.05101, Algorithm 2)."""


class Lion(_Restorable, Lion8bit):
    """Lion with 8-bit state (arXiv:2302.06675, Algorithm 2)."""

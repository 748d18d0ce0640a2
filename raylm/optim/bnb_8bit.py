"""8-bit AdamW and Lion from bitsandbytes.

The state is quantized in blocks of 256 consecutive elements, each with its own scale (arXiv:2110.02861).
"""

from collections import defaultdict
from collections.abc import Callable
from functools import wraps
from typing import Any

from bitsandbytes.optim import AdamW8bit, Lion8bit
from torch import Tensor


class _PagedState(defaultdict[Tensor, dict[str, Any]]):
    """Moves each parameter's restored state into bitsandbytes' pages at once, so resuming needs no extra VRAM."""

    def __init__(self, allocate: Callable[..., Tensor]) -> None:
        super().__init__(dict)
        self._allocate = allocate

    def __setitem__(self, parameter: Tensor, slots: dict[str, Any]) -> None:
        for name in {"state1", "state2"} & slots.keys():
            slots[name] = self._allocate(parameter, dtype=slots[name].dtype).copy_(slots[name])
        super().__setitem__(parameter, slots)


class AdamW(AdamW8bit):
    """AdamW with 8-bit state (arXiv:1711.05101, Algorithm 2)."""

    @wraps(AdamW8bit.__init__)  # type: ignore[misc]  # the signature lists the valid options
    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        _prepare_pages(self)


class Lion(Lion8bit):
    """Lion with 8-bit state (arXiv:2302.06675, Algorithm 2)."""

    @wraps(Lion8bit.__init__)  # type: ignore[misc]
    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        _prepare_pages(self)


def _prepare_pages(optimizer: AdamW8bit | Lion8bit) -> None:
    if optimizer.is_paged:
        optimizer.state = _PagedState(optimizer.get_state_buffer)
        optimizer._cpu_paged_warned = True  # CPUs have no pages, but their state is in host memory anyway

"""Settings of tiny mixture-of-experts models, and a recorder of their matrix products."""

from collections.abc import Callable
from typing import Any

import torch
from torch.overrides import TorchFunctionMode

from tests.support.families import EXPERTS, FAMILIES

SETTINGS = {name: family.settings for name, family in FAMILIES.items()} | {
    "gemma4_text": FAMILIES["gemma4_text"].settings | EXPERTS | {"enable_moe_block": True, "top_k_experts": 2},
    "granitemoe": EXPERTS,
    "olmoe": EXPERTS,
    "qwen2_moe": EXPERTS,
}
"""Family -> settings of a tiny model, with experts if the family can have them."""


class GroupedProducts(TorchFunctionMode):
    """Records the data types of the factors of grouped products."""

    def __init__(self) -> None:
        super().__init__()
        self.dtypes: set[torch.dtype] = set()

    def __torch_function__(self, function: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if function is torch._grouped_mm:
            self.dtypes |= {factor.dtype for factor in args[:2]}
        return function(*args, **(kwargs or {}))

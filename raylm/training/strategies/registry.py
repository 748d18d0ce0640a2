"""The table of strategies."""

import importlib
from typing import Any

STRATEGIES = {
    "single": "raylm.training.strategies.single:SingleStrategy",
    "ddp": "raylm.training.strategies.ddp:DdpStrategy",
    "fsdp": "raylm.training.strategies.fsdp:FsdpStrategy",
    "deepspeed": "raylm.training.strategies.deepspeed:DeepspeedStrategy",
}


def get_strategy_class(name: str) -> Any:
    """Imports and returns the class of a strategy."""
    module, _, attribute = STRATEGIES[name].partition(":")
    return getattr(importlib.import_module(module), attribute)

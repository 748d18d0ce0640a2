"""SOAP with state that can be saved and sharded by name.

pytorch-optimizer keeps each parameter's row and column statistics and eigenbases in lists. We store them as separate
tensors (`gram_0`, `basis_0`, …) and build the lists only during a step. This can go once its state has only tensors,
unlike in 4.1.0.
"""

from typing import Any

import torch
from pytorch_optimizer import SOAP
from torch import Tensor

_LISTS = {"GG": "gram", "Q": "basis"}
_FROM_GROUP = ("precondition_frequency", "shampoo_beta")


class Soap(SOAP):
    """SOAP (arXiv:2409.11321, Algorithm 3). As in the authors' code, a parameter's first step only computes its bases.
    It needs `count_per_parameter`, because it counts steps per group."""

    @torch.no_grad()
    def step(self, closure: None = None) -> None:
        """Performs one step."""
        stepped = [(group, p) for group in self.param_groups for p in group["params"] if p.grad is not None]
        for group, parameter in stepped:
            if parameter in self.state:
                self._to_lists(group, parameter, self.state[parameter])
        super().step()
        for _, parameter in stepped:
            self._to_tensors(self.state[parameter])

    def _to_lists(self, group: dict[str, Any], parameter: Tensor, state: dict[str, Any]) -> None:
        if "exp_avg" not in state:
            return
        for name, slot in _LISTS.items():
            state[name] = [state.pop(f"{slot}_{dim}", []) for dim in range(parameter.ndim)]
        state["precondition_frequency"] = group["precondition_frequency"]
        state["shampoo_beta"] = group["betas"][1] if group["shampoo_beta"] is None else group["shampoo_beta"]

    def _to_tensors(self, state: dict[str, Any]) -> None:
        for name, slot in _LISTS.items():
            for dim, value in enumerate(state.pop(name, [])):
                if isinstance(value, Tensor):
                    state[f"{slot}_{dim}"] = value.contiguous()
        for name in _FROM_GROUP:
            state.pop(name, None)

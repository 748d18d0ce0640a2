"""Counts steps per parameter for optimizers that count them per group.

A group's count is wrong when its parameters have taken different numbers of steps (LISA), and is lost when state is
saved or sharded by parameter. We keep the counters in each parameter's state instead, as 0-d float64 tensors in host
memory. Each step splits the groups so that a group's parameters share the same values. This can go once
pytorch-optimizer counts per parameter; 4.1.0 doesn't.
"""

from functools import lru_cache
from typing import Any

import torch


@lru_cache
def count_per_parameter(cls: type[torch.optim.Optimizer], names: tuple[str, ...]) -> type[torch.optim.Optimizer]:
    """Returns an optimizer subclass that stores the given numeric group values, such as `step`, per parameter."""
    return type(cls.__name__, (_CountsPerParameter, cls), {"_counters": names})


class _CountsPerParameter:
    """Mixin that overrides methods of the library's class."""

    _counters: tuple[str, ...]
    param_groups: list[dict[str, Any]]
    state: dict[torch.Tensor, dict[str, Any]]
    defaults: dict[str, Any]

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        for group in self.param_groups:
            group["peak_lr"] = group["lr"]

    @torch.no_grad()
    def step(self, closure: None = None) -> None:
        """Performs one step. Parameters without a gradient keep their state."""
        groups = self.param_groups
        subgroups = [subgroup for group in groups for subgroup in self._split(group)]
        self.param_groups = subgroups
        if hasattr(self, "base_lrs"):  # AdaBound has one for each group
            self.base_lrs = [subgroup["peak_lr"] for subgroup in subgroups]
        try:
            super().step()  # type: ignore[misc]
        finally:
            self.param_groups = groups
        for subgroup in subgroups:
            for parameter in subgroup["params"]:
                state = self.state[parameter]
                for name in self._counters:
                    if name in state:
                        state[name].fill_(subgroup[name])
                    else:
                        state[name] = torch.tensor(float(subgroup[name]), dtype=torch.float64)

    def _split(self, group: dict[str, Any]) -> list[dict[str, Any]]:
        members: dict[tuple[float, ...], list[torch.Tensor]] = {}
        for parameter in group["params"]:
            if parameter.grad is not None:
                members.setdefault(self._get_counts(parameter), []).append(parameter)
        return [
            {**group, **dict(zip(self._counters, counts, strict=True)), "params": parameters}
            for counts, parameters in members.items()
        ]

    def _get_counts(self, parameter: torch.Tensor) -> tuple[float, ...]:
        state = self.state.get(parameter, {})
        counts = []
        for name in self._counters:
            if name not in state:
                counts.append(self.defaults.get(name, 0))
                continue
            state[name] = state[name].cpu()  # restored state may be on the device
            value = float(state[name])
            counts.append(int(value) if name == "step" else value)
        return tuple(counts)

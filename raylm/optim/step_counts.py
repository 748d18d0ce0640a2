"""Counts steps per parameter for optimizers that count them per group.

A group's count is wrong when its parameters have taken different numbers of steps (LISA), and is lost when state is
saved or sharded by parameter. We keep the counters in each parameter's state instead. Each step works on copies of the
groups, split so that a group's parameters share the same values. Groups without these counters are never split.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import lru_cache
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from raylm.errors import ConfigError

_PREFIX = "group_"
"""Starts a counter's key in a parameter's state, where the optimizer may have a `step` of its own."""


def count_per_parameter(optimizer: Optimizer, names: tuple[str, ...]) -> None:
    """Makes a new optimizer store the given numeric group values, such as `step`, per parameter. If it changes any
    other value in a group, except `lr`, its `step()` raises ConfigError, because that change would be lost."""
    base: type = type(optimizer)
    optimizer.__class__ = _make_subclass(base, names)
    for group in optimizer.param_groups:
        group["raylm_peak_lr"] = group["lr"]


@lru_cache
def _make_subclass(cls: type[Optimizer], names: tuple[str, ...]) -> type[Optimizer]:
    def step(self: Optimizer, closure: None = None) -> None:
        with _use_subgroups(self, names):
            cls.step(self)

    return type(cls.__name__, (cls,), {"step": step})


@contextmanager
def _use_subgroups(optimizer: Optimizer, names: tuple[str, ...]) -> Iterator[None]:
    groups = optimizer.param_groups
    originals = [subgroup for group in groups for subgroup in _split(optimizer, group, names)]
    subgroups = [dict(original) for original in originals]
    optimizer.param_groups = subgroups
    if hasattr(optimizer, "base_lrs"):  # AdaBound has one for each group
        optimizer.base_lrs = [subgroup["raylm_peak_lr"] for subgroup in subgroups]
    try:
        yield
    finally:
        optimizer.param_groups = groups
    for subgroup, original in zip(subgroups, originals, strict=True):
        for name in subgroup.keys() - {"lr", *names}:
            if subgroup[name] is not original.get(name) and subgroup[name] != original.get(name):
                problem = f"{type(optimizer).__name__} changed group[{name!r}], which a checkpoint can't save."
                raise ConfigError("optimizer.name", problem, "Keep it in self.state[p], or use another optimizer.")
        counts = {_PREFIX + name: subgroup[name] for name in names if name in subgroup}
        for parameter in subgroup["params"]:
            if counts and parameter.grad is not None:
                optimizer.state[parameter].update(counts)


def _split(optimizer: Optimizer, group: dict[str, Any], names: tuple[str, ...]) -> list[dict[str, Any]]:
    members: dict[tuple[tuple[str, float], ...], list[Tensor]] = {}
    for parameter in group["params"]:
        state = optimizer.state.get(parameter, {})
        counts = tuple((name, state[_PREFIX + name]) for name in names if _PREFIX + name in state)
        members.setdefault(counts, []).append(parameter)
    return [{**group, **dict(counts), "params": parameters} for counts, parameters in members.items()]

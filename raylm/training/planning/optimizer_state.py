"""Estimates an optimizer's memory: its state, and the temporary tensors of an update.

The state is sized with fake tensors, which have shapes but no memory. Updates are measured on a few small weights.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any

import torch
from torch import Tensor, nn
from torch._subclasses.fake_tensor import FakeTensorMode  # until it's public, which it isn't in PyTorch 2.13
from torch.overrides import TorchFunctionMode

from raylm.config.train import TrainConfig
from raylm.config.trainer import OptimizerConfig
from raylm.optim.build import build_optimizer, is_hidden, load_optimizer_class, replace_rates, set_default_foreach
from raylm.optim.registry import get_optimizer_spec, is_own_optimizer
from raylm.runs.checkpoints.state import assign_owners
from raylm.trainer.strategies.sharded_optimizer import BUCKET_ELEMENTS
from raylm.training.planning.trace import CPU, LiveMemoryMode

_BLOCK = 256
"""Number of elements that share a scale in 8-bit state."""
_SMALL_SIDES = (288, 272)
_SCALARS = {Tensor.item: 0.5, Tensor.__float__: 0.5, Tensor.__int__: 1, Tensor.__bool__: True}
"""Values returned when an optimizer reads a number from a fake tensor. 1.0 would divide by zero in bias corrections."""


def estimate_state_bytes(
    config: OptimizerConfig, shapes: Sequence[Sequence[int]], *, names: Sequence[str] | None = None
) -> int:
    """Returns the size of the optimizer state after the first step, for parameters of these shapes.

    Args:
        names: Names of the parameters, in the same order. Some optimizers treat matrices of decoder blocks differently.
    """
    request = _make_request(config)
    return sum(
        _estimate_parameter_state_bytes(request, tuple(shape), is_hidden(name, len(shape)))
        for name, shape in zip(names or [""] * len(shapes), shapes, strict=True)
    )


def estimate_update_bytes(
    config: OptimizerConfig,
    shapes: Mapping[str, Sequence[int]],
    *,
    may_use_foreach: bool,
    on_gpu: bool,
    in_buckets: bool = False,
) -> int:
    """Returns the temporary memory of an update, on top of the weights, gradients and state.

    Args:
        shapes: The updated parameters, by name.
        may_use_foreach: The run's `allows_foreach`.
        on_gpu: Whether the update runs on a GPU, where PyTorch defaults to `foreach`.
        in_buckets: Whether a ShardedOptimizer updates a few parameters at a time.
    """
    spec = get_optimizer_spec(config.name)
    if spec.eight_bit:  # the GPU kernels of bitsandbytes work in place
        return 0
    request = _make_request(config)
    batched = [0.0]
    single = [0.0]
    for name, shape in shapes.items():
        is_hidden_matrix = spec.group_hidden and is_hidden(name, len(shape))
        copies = _count_update_copies(request, is_hidden_matrix, may_use_foreach, on_gpu)
        size = math.prod(shape)
        batched.append(copies.of_all * size)
        single.append(copies.of_one * size)
    total = sum(batched)
    if in_buckets and total:
        sizes = [math.prod(shape) for shape in shapes.values()]
        total *= min(1, max(BUCKET_ELEMENTS, *sizes) / sum(sizes))
    return round((total + max(single)) * torch.float32.itemsize)


@dataclass(frozen=True, slots=True)
class _Request:
    """A cache key for optimizer settings. `code` is the user's class, so that editing its file changes the key."""

    settings: str
    code: object
    config: OptimizerConfig = field(compare=False)


def _make_request(config: OptimizerConfig) -> _Request:
    config = replace_rates(config)
    code = load_optimizer_class(config.name) if is_own_optimizer(config.name) else None
    return _Request(config.model_dump_json(), code, config)


@dataclass(frozen=True, slots=True)
class _Copies:
    """An update's temporary memory, as a number of copies of all weights and of the one being updated."""

    of_all: float
    of_one: float


@lru_cache(maxsize=256)
def _count_update_copies(request: _Request, is_hidden_matrix: bool, may_use_foreach: bool, on_gpu: bool) -> _Copies:
    """Measures an update's temporary memory on small weights.

    It compares three weights with two, because a loop may hold one weight's temporaries while it starts on the next.
    """

    def measure(num_weights: int) -> float:
        with LiveMemoryMode([], CPU) as live:
            weights = [nn.Parameter(torch.ones(_SMALL_SIDES)) for _ in range(num_weights)]
            name = "0.experts.weight" if is_hidden_matrix else "weight"
            optimizer = build_optimizer([(name, weight) for weight in weights], request.config)
            if on_gpu or not may_use_foreach:
                set_default_foreach(optimizer, foreach=may_use_foreach)
            for weight in weights:
                weight.grad = torch.ones_like(weight)
            optimizer.step()
            optimizer.step()  # the first may only create the state
        return (live.peak - live.now) / weights[0].nbytes

    two = measure(2)
    of_all = max(0.0, round(measure(3) - two, 1))
    return _Copies(of_all, max(0.0, round(two - 2 * of_all, 1)))


@lru_cache(maxsize=4096)
def _estimate_parameter_state_bytes(request: _Request, shape: tuple[int, ...], is_hidden_matrix: bool) -> int:
    config = request.config
    spec = get_optimizer_spec(config.name)
    if spec.eight_bit:  # the kernels of bitsandbytes do not support fake tensors
        elements = math.prod(shape)
        min_8bit_size = {**spec.options, **config.options}["min_8bit_size"]
        if elements < min_8bit_size:
            return spec.eight_bit * 4 * elements
        return spec.eight_bit * (elements + 4 * math.ceil(elements / _BLOCK))
    name = "0.experts.weight" if is_hidden_matrix else "weight"
    if is_own_optimizer(config.name):
        return _extrapolate_state_bytes(config, name, shape)
    with FakeTensorMode(allow_non_fake_inputs=True), _FakeScalarMode():
        return sum(value.nbytes for value in _list_state(config, name, shape))


def _extrapolate_state_bytes(config: OptimizerConfig, name: str, shape: Sequence[int]) -> int:
    """Estimates the state size of a user's optimizer by scaling up from a small weight.

    The weight is real, because the code may branch on values or cache tensors. Its sides differ in length, so that each
    dimension of the state can be matched to a side.
    """
    limits = [3] * (len(shape) - 2) + list(_SMALL_SIDES)
    small = [min(size, limit) for size, limit in zip(shape, limits, strict=False)]
    sizes = {math.prod(small): math.prod(shape), **dict(zip(small, shape, strict=True))}
    state = _list_state(config, name, small)
    return sum(value.itemsize * math.prod(sizes.get(side, side) for side in value.shape) for value in state)


def _list_state(config: OptimizerConfig, name: str, shape: Sequence[int]) -> list[Tensor]:
    parameter = nn.Parameter(torch.ones(shape))
    optimizer = build_optimizer([(name, parameter)], config)
    parameter.grad = torch.ones_like(parameter)
    optimizer.step()
    return [value for value in optimizer.state[parameter].values() if isinstance(value, Tensor)]


class _FakeScalarMode(TorchFunctionMode):
    """Lets optimizers read numbers from fake tensors."""

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: Sequence[type],
        args: tuple[Any, ...] = (),
        kwargs: dict[str, Any] | None = None,
    ) -> Any:
        if func in _SCALARS:
            return _SCALARS[func]
        return func(*args, **(kwargs or {}))


def estimate_sharded_optimizer_bytes(
    named_parameters: Sequence[tuple[str, nn.Parameter]], config: TrainConfig, ranks: int
) -> tuple[int, int]:
    """Returns the largest per-rank ShardedOptimizer state, and an update's communication memory: the sent and received
    ranges plus the full tensors, for both weights and gradients."""
    owners = assign_owners({name: parameter.numel() for name, parameter in named_parameters}, ranks)
    states = []
    exchanges = []
    for rank in range(ranks):
        shapes = {name: parameter.shape for name, parameter in named_parameters if owners[name] == rank}
        sizes = [shape.numel() for shape in shapes.values()]
        states.append(estimate_state_bytes(config.optimizer, list(shapes.values()), names=list(shapes)))
        exchanges.append(min(sum(sizes), max([BUCKET_ELEMENTS, *sizes])))
    return max(states), 6 * max(exchanges) * 4

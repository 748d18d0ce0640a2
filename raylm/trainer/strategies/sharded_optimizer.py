"""Optimizers for sharded weights. The shards of FSDP2 and ZeRO are both ranges of consecutive elements.

RangeOptimizer is for elementwise optimizers: each rank updates its ranges. ShardedOptimizer is for optimizers that need
full weights: one rank owns the optimizer state of a parameter. A step gathers the weight and the gradient on this rank,
updates the weight, and sends the new values back. If the owner kept a copy of the full weight, the traffic would be a
third less, but every restore and every average would have to update both copies.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from raylm.runs.checkpoints.state import (
    EMA,
    State,
    TensorRange,
    assign_owners,
    choose_slot_device,
    get_shape,
    list_optimizer_slots,
    pack_slots,
    read_range,
    unpack_slots,
)
from raylm.trainer.strategies.base import BuildOptimizer, select_trained

BUCKET_ELEMENTS = 16_000_000
"""Maximum number of elements that a rank gathers at a time. A larger parameter is gathered alone."""

STEP_OPTIONS = ("lr", "num_sampled_labels")
"""Optimizer options that change between steps: the learning rate, and Sophia's label count."""


@dataclass(frozen=True, slots=True)
class ParameterShard:
    """This rank's range of a parameter: views of the weight and of the gradient, (elements,)."""

    weights: Tensor
    gradients: Tensor


class RangeOptimizer:
    """An elementwise optimizer that updates this rank's range of each parameter.

    Except for `collect_ranges` and `load`, all ranks must call its methods with the same parameter names.
    """

    def __init__(
        self,
        shapes: Mapping[str, torch.Size],
        build_optimizer: BuildOptimizer,
        *,
        state_device: torch.device,
        device: torch.device,
    ) -> None:
        """Builds the optimizer, without allocating weights.

        Args:
            shapes: Shapes of the full parameters, in the order of the model.
            state_device: Device of the optimizer state and the updates.
            device: Device for collectives.
        """
        self._shapes = shapes
        self._state_device = state_device
        self._device = device
        # Placeholders that take no memory. They have the full weights' names and shapes, which determine their groups.
        self._empty = torch.zeros(1, device=state_device)
        self._parameters = {name: nn.Parameter(self._empty.expand(shape)) for name, shape in shapes.items()}
        self._optimizer = build_optimizer(list(self._parameters.items()))
        self._ranges: Mapping[str, tuple[int, int]] = {}

    def set_ranges(self, ranges: Mapping[str, tuple[int, int]]) -> None:
        """Sets the ranges of this rank.

        Args:
            ranges: The first element's index and the number of elements, which can be 0, by parameter name.
        """
        self._ranges = ranges

    def step(self, shards: Mapping[str, ParameterShard], groups: Sequence[Mapping[str, Any]]) -> None:
        """Updates the weights of these shards, except frozen ones.

        Args:
            groups: The strategy's parameter groups, with the options of this step.
        """
        for shard_group, group in zip(self._optimizer.param_groups, groups, strict=True):
            shard_group |= {option: group[option] for option in STEP_OPTIONS if option in group}
        self._update({name: shard for name, shard in shards.items() if self._parameters[name].requires_grad})

    def train_only(self, names: frozenset[str]) -> None:
        """Freezes all parameters except `names`, and deletes their optimizer state."""
        select_trained(self._optimizer, self._parameters.items(), names)

    def collect_ranges(self) -> dict[str, TensorRange]:
        """Returns the ranges of optimizer state on this rank (runs/checkpoints/state.py)."""
        ranges = {}
        for name, parameter in self._parameters.items():
            for key, value in pack_slots(self._optimizer.state.get(parameter, {})).items():
                tensor_range = self._make_range(name, value)
                if tensor_range:
                    ranges[f"optimizer/{name}/{key}"] = tensor_range
        return ranges

    def load(self, state: Mapping[str, Tensor]) -> None:
        """Restores this rank's share of the optimizer state from unsharded tensors, skipping EMA weights."""
        for name, slots in list_optimizer_slots(state).items():
            if self._has_state(name):
                parameter = self._parameters[name]
                packed = {}
                for slot, key in slots.items():
                    if slot != EMA:
                        device = choose_slot_device(self._optimizer, parameter, slot)
                        packed[slot] = self._read(state, name, key).to(device, copy=True)
                self._optimizer.state[parameter] = unpack_slots(packed)

    def _has_state(self, name: str) -> bool:
        return self._ranges[name][1] > 0

    def _read(self, state: State, name: str, key: str) -> Tensor:
        if not get_shape(state, key):  # a scalar, such as a step count
            return state[key]
        return read_range(state, key, *self._ranges[name])

    def _make_range(self, name: str, value: Tensor) -> TensorRange | None:
        start, _ = self._ranges[name]
        if value.ndim:
            return TensorRange(value, start, tuple(self._shapes[name]))
        if start == 0:  # a step count is the same on all ranks, so only one returns it
            return TensorRange(value, 0, ())
        return None

    def _update(self, shards: Mapping[str, ParameterShard]) -> None:
        nonempty = {name: shard for name, shard in shards.items() if shard.weights.numel()}
        for name, shard in nonempty.items():
            self._parameters[name].data = shard.weights
            self._parameters[name].grad = shard.gradients
        self._optimizer.step()
        self._release(nonempty)

    def _release(self, names: Iterable[str]) -> None:
        for name in names:
            parameter = self._parameters[name]
            parameter.grad = None
            parameter.data = self._empty.expand(self._shapes[name])


class ShardedOptimizer(RangeOptimizer):
    """An optimizer that needs full weights. It updates the parameters that this rank owns."""

    def __init__(
        self,
        shapes: Mapping[str, torch.Size],
        build_optimizer: BuildOptimizer,
        *,
        state_device: torch.device,
        device: torch.device,
    ) -> None:
        """Builds the optimizer, and assigns each parameter to a rank."""
        super().__init__(shapes, build_optimizer, state_device=state_device, device=device)
        self._rank, self._world_size = self._locate()
        self._owners = assign_owners({name: shape.numel() for name, shape in shapes.items()}, self._world_size)
        self._all_ranges: list[dict[str, tuple[int, int]]] = []

    def set_ranges(self, ranges: Mapping[str, tuple[int, int]]) -> None:
        """Exchanges the ranges of all ranks. All ranks must call it."""
        self._all_ranges = [{} for _ in range(self._world_size)]
        dist.all_gather_object(self._all_ranges, dict(ranges))
        for name in ranges:
            total = sum(rank_ranges[name][1] for rank_ranges in self._all_ranges)
            assert total == self._shapes[name].numel(), f"{name}: the ranks have {total} elements"

    def _locate(self) -> tuple[int, int]:
        return dist.get_rank(), dist.get_world_size()

    def _has_state(self, name: str) -> bool:
        return self._owners[name] == self._rank

    def _read(self, state: State, name: str, key: str) -> Tensor:
        return state[key]

    def _make_range(self, name: str, value: Tensor) -> TensorRange | None:
        return TensorRange(value, 0, tuple(value.shape))

    def _update(self, shards: Mapping[str, ParameterShard]) -> None:
        for bucket in self._split_into_buckets(shards):
            self._gather(bucket, shards)
            self._optimizer.step()
            self._scatter(bucket, shards)

    def _split_into_buckets(self, shards: Mapping[str, ParameterShard]) -> list[list[str]]:
        buckets: list[list[str]] = [[]]
        loads = [0] * self._world_size
        for name in (name for name in self._shapes if name in shards):
            owner = self._owners[name]
            size = self._shapes[name].numel()
            if loads[owner] and loads[owner] + size > BUCKET_ELEMENTS:
                buckets.append([])
                loads = [0] * self._world_size
            buckets[-1].append(name)
            loads[owner] += size
        return buckets if buckets[0] else []

    def _select_owned(self, rank: int, bucket: Sequence[str]) -> list[str]:
        return [name for name in bucket if self._owners[name] == rank]

    def _gather(self, bucket: Sequence[str], shards: Mapping[str, ParameterShard]) -> None:
        """Gathers the full weights and gradients of the parameters in a bucket that this rank owns."""
        owned = self._select_owned(self._rank, bucket)
        # Two tensors, so that both are aligned. Products of unaligned tensors are rounded differently.
        full = {
            name: [torch.empty(self._shapes[name].numel(), device=self._state_device) for _ in range(2)]
            for name in owned
        }
        sent = [
            [
                flat
                for name in self._select_owned(rank, bucket)
                for flat in (shards[name].weights, shards[name].gradients)
            ]
            for rank in range(self._world_size)
        ]
        received = [
            [flat.narrow(0, *ranges[name]) for name in owned for flat in full[name]] for ranges in self._all_ranges
        ]
        self._exchange(sent, received)
        for name, (weights, gradients) in full.items():
            self._parameters[name].data = weights.view(self._shapes[name])
            self._parameters[name].grad = gradients.view(self._shapes[name])

    def _scatter(self, bucket: Sequence[str], shards: Mapping[str, ParameterShard]) -> None:
        """Sends the new weights to the ranks that have the shards."""
        owned = self._select_owned(self._rank, bucket)
        updated = {name: self._parameters[name].detach().view(-1) for name in owned}
        sent = [[updated[name].narrow(0, *ranges[name]) for name in owned] for ranges in self._all_ranges]
        received = [
            [shards[name].weights for name in self._select_owned(rank, bucket)] for rank in range(self._world_size)
        ]
        self._exchange(sent, received)
        self._release(owned)

    def _exchange(self, sent: Sequence[Sequence[Tensor]], received: Sequence[Sequence[Tensor]]) -> None:
        """Sends `sent[rank]` to each rank, and fills `received[rank]` with that rank's tensors."""
        outgoing = [sum(flat.numel() for flat in flats) for flats in sent]
        incoming = [sum(flat.numel() for flat in flats) for flats in received]
        buffer = torch.empty(sum(incoming), device=self._device)
        joined = torch.cat([buffer[:0], *(flat.to(self._device) for flats in sent for flat in flats)])
        dist.all_to_all_single(buffer, joined, incoming, outgoing)
        targets = [flat for flats in received for flat in flats]
        sizes = [flat.numel() for flat in targets]
        for target, values in zip(targets, buffer.to(self._state_device).split(sizes), strict=True):
            target.copy_(values)


class OneRankOptimizer(ShardedOptimizer):
    """Rehearses a ShardedOptimizer on the CPU, without a process group. Each parameter gets a bucket of its own."""

    def __init__(self, shapes: Mapping[str, torch.Size], build_optimizer: BuildOptimizer) -> None:
        cpu = torch.device("cpu")
        super().__init__(shapes, build_optimizer, state_device=cpu, device=cpu)
        self._all_ranges = [{name: (0, shape.numel()) for name, shape in shapes.items()}]

    def _locate(self) -> tuple[int, int]:
        return 0, 1

    def _split_into_buckets(self, shards: Mapping[str, ParameterShard]) -> list[list[str]]:
        return [[name] for name in shards]

    def _exchange(self, sent: Sequence[Sequence[Tensor]], received: Sequence[Sequence[Tensor]]) -> None:
        for target, values in zip(received[0], sent[0], strict=True):
            target.copy_(values)

"""Weights and optimizer state as a flat mapping of named tensors, independent of the strategy.

`model/NAME` is a trainable weight, and `optimizer/NAME/KEY` is a tensor of its optimizer state. Scalars are 0-d
tensors. Frozen weights are not in the state, because the base model has them. Each rank holds ranges of the tensors.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from raylm.errors import CheckpointError
from raylm.runs.checkpoints.reader import SavedState

NamedParameters = Sequence[tuple[str, nn.Parameter]]

EMA = "raylm_ema"
"""Key of a parameter's moving average in its optimizer state. A user's optimizer may have an `ema` of its own."""
_NUMBER = ":number"
"""Ends the key of a Python number, which would round differently if it came back as a tensor."""
_HOST_SCALARS = ("step", "mu_product")
"""The state that torch.optim keeps on the CPU, so that reading it doesn't wait for the GPU. The second is NAdam's."""


@dataclass(frozen=True, slots=True)
class TensorRange:
    """Consecutive elements of a tensor in row-major order.

    Attributes:
        values: The elements, in any shape.
        start: Index of the first element.
        shape: Shape of the full tensor.
        is_constant: Whether `values` never change.
    """

    values: Tensor
    start: int
    shape: tuple[int, ...]
    is_constant: bool = False

    @property
    def needs_copy(self) -> bool:
        """Whether `values` must be copied to host memory to be written while training continues."""
        return not (self.is_constant and self.values.is_cpu)


def select_rank_ranges(state: Mapping[str, Tensor], *, rank: int, world_size: int) -> dict[str, TensorRange]:
    """Selects the tensors a rank writes when all ranks hold full tensors, balancing the bytes across ranks."""
    by_size = sorted(state, key=lambda name: (-state[name].nbytes, name))
    owners = assign_owners({name: state[name].nbytes for name in by_size}, world_size)
    return {name: TensorRange(state[name], 0, tuple(state[name].shape)) for name in state if owners[name] == rank}


def assign_owners(sizes: Mapping[str, int], world_size: int) -> dict[str, int]:
    """Returns each tensor's owner, greedily picking the least loaded rank.

    Args:
        sizes: By name. In the order of the model, the parameters of each block are distributed to all ranks, so the
            work is balanced even if LISA trains only a few blocks.
    """
    loads = [0] * world_size
    owners = {}
    for name, size in sizes.items():
        owners[name] = loads.index(min(loads))
        loads[owners[name]] += size
    return owners


def collect_state(trainable: NamedParameters, optimizer: Optimizer) -> dict[str, Tensor]:
    """Returns the state without copying tensors. The caller must copy or write them before the next step."""
    state: dict[str, Tensor] = {}
    for name, parameter in trainable:
        state[f"model/{name}"] = parameter.detach()
        for key, value in pack_slots(optimizer.state.get(parameter, {})).items():
            state[f"optimizer/{name}/{key}"] = value
    return state


def pack_slots(slots: Mapping[str, Tensor | float]) -> dict[str, Tensor]:
    """Returns a parameter's optimizer state with tensors in place of its numbers."""
    packed = {}
    for key, value in slots.items():
        if isinstance(value, Tensor):
            packed[key] = value
        else:
            packed[key + _NUMBER] = torch.tensor(value, dtype=torch.float64 if isinstance(value, float) else None)
    return packed


def unpack_slots(packed: Mapping[str, Tensor]) -> dict[str, Tensor | float]:
    """Reverses `pack_slots`."""
    return {
        key.removesuffix(_NUMBER): value.item() if key.endswith(_NUMBER) else value for key, value in packed.items()
    }


State = Mapping[str, Tensor]
"""Full tensors by name. A SavedState reads them from a checkpoint on access."""

ReadTensor = Callable[[State, str, nn.Parameter], Tensor]
"""A function that reads a state tensor with the same device and sharding as a parameter."""


def get_shape(state: State, name: str) -> tuple[int, ...]:
    """Returns the shape of a tensor without reading it."""
    return state.shape(name) if isinstance(state, SavedState) else tuple(state[name].shape)


def read_range(state: State, name: str, start: int, count: int) -> Tensor:
    """Returns `count` elements of a tensor from `start` on, (count,). Reads only these elements from a checkpoint."""
    if isinstance(state, SavedState):
        return state.read_range(name, start, count)
    return state[name].flatten().narrow(0, start, count)


def read_full(state: State, name: str, parameter: nn.Parameter) -> Tensor:
    """Reads a full tensor to a parameter's device."""
    return state[name].to(parameter.device)


@torch.no_grad()
def restore_state(
    trainable: NamedParameters,
    optimizer: Optimizer,
    state: State,
    *,
    read: ReadTensor = read_full,
    only: str | None = None,
) -> None:
    """Restores weights and optimizer state.

    Args:
        only: Restores only optimizer tensors with this key.

    Raises:
        CheckpointError: The state belongs to another model.
    """
    restore_weights(trainable, state, read=read)
    slots = list_optimizer_slots(state)

    def read_slot(slot: str, key: str, parameter: nn.Parameter) -> Tensor:
        if get_shape(state, key):
            return read(state, key, parameter).clone()
        return state[key].to(choose_slot_device(optimizer, parameter, slot), copy=True)

    for name, parameter in trainable:
        if name in slots:
            keys = {slot: key for slot, key in slots[name].items() if only in (None, slot)}
            packed = {slot: read_slot(slot, key, parameter) for slot, key in keys.items()}
            optimizer.state[parameter] = unpack_slots(packed)


def choose_slot_device(optimizer: Optimizer, parameter: nn.Parameter, slot: str) -> torch.device:
    """Returns the device for a restored tensor of optimizer state. As in PyTorch, that's the parameter's, except for
    step counts that no fused or captured kernel reads."""
    if slot not in _HOST_SCALARS:
        return parameter.device
    group = next(group for group in optimizer.param_groups if any(member is parameter for member in group["params"]))
    return parameter.device if group.get("fused") or group.get("capturable") else torch.device("cpu")


def list_optimizer_slots(state: Mapping[str, Tensor]) -> dict[str, dict[str, str]]:
    """Returns the names of optimizer tensors: name of the parameter -> key in the optimizer -> name in the state."""
    slots: dict[str, dict[str, str]] = {}
    for key in state:
        kind, _, path = key.partition("/")
        if kind == "optimizer":
            name, _, slot = path.rpartition("/")
            slots.setdefault(name, {})[slot] = key
    return slots


@torch.no_grad()
def restore_weights(trainable: NamedParameters, state: State, *, read: ReadTensor = read_full) -> None:
    """Restores the weights, but not the optimizer state.

    Raises:
        CheckpointError: The saved weights' names or shapes don't match the trainable parameters.
    """
    check_weight_shapes({name: parameter.shape for name, parameter in trainable}, state)
    for name, parameter in trainable:
        parameter.copy_(read(state, f"model/{name}", parameter))


def check_weight_shapes(shapes: Mapping[str, torch.Size], state: State) -> None:
    """Raises CheckpointError if the state's weight names or shapes don't match."""
    expected = {f"model/{name}" for name in shapes}
    actual = {name for name in state if name.startswith("model/")}
    if expected != actual:
        name = sorted(expected ^ actual)[0].removeprefix("model/")
        raise CheckpointError("the checkpoint", f"is from a different model: only one of the two has {name}.")
    for name, shape in shapes.items():
        actual_shape = get_shape(state, f"model/{name}")
        if actual_shape != tuple(shape):
            raise CheckpointError(
                "the checkpoint", f"has {name} with shape {actual_shape}, but the model needs {tuple(shape)}."
            )

"""Saves device memory in LISA by offloading the master weights (the exact values) of frozen decoder blocks.

Unlike with DeepSpeed's or FSDP's offloading, the matrices stay on the device, rounded to the compute dtype. A weight
then takes two bytes instead of four, and results are identical because autocast would round it the same way.
The master weights wait in host memory until the block is selected again. Discarding them would save that memory, but
would lose updates too small for the compute dtype to represent.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.tensor import DTensor

from raylm.models.precision import convert_weights, select_autocast_matrices
from raylm.models.structure import get_decoder_blocks
from raylm.objectives.module import LossModule
from raylm.runs.checkpoints.state import ReadTensor, State, TensorRange, assign_owners
from raylm.utils.dtypes import DTYPES


def list_block_matrices(module: LossModule) -> list[list[str]]:
    """Returns the names of each decoder block's trainable matrices that are rounded while the block is frozen."""
    names = {parameter: name for name, parameter in module.named_trainable_parameters()}
    names_by_block = []
    for block in get_decoder_blocks(module.model):
        matrices = select_autocast_matrices(block).intersection(names)
        names_by_block.append([names.pop(parameter) for parameter in block.parameters() if parameter in matrices])
    return names_by_block


class MasterWeights:
    """Converts the matrices of the decoder blocks when they are frozen or selected, and keeps their exact values.

    With FSDP, each rank keeps the values of its shards. With DDP, one rank owns each matrix, and broadcasts it.
    All ranks must call each method, except `restore_ranges`.

    Args:
        precision: The compute precision, bf16 or fp16.
    """

    def __init__(self, module: LossModule, precision: str, *, is_sharded: bool) -> None:
        self._model = module.model
        self._precision = precision
        self._is_sharded = is_sharded
        self._names = dict(zip(get_decoder_blocks(module.model), list_block_matrices(module), strict=True))
        self._rank = dist.get_rank() if dist.is_initialized() else 0
        self._world_size = dist.get_world_size() if dist.is_initialized() else 1
        sizes = {name: self._model.get_parameter(name).numel() for names in self._names.values() for name in names}
        self._owners = assign_owners(sizes, self._world_size)
        self.host_values: dict[str, Tensor | None] = {}
        """The exact values of each rounded matrix by name, or None if another rank has them. They're fp32, or in the
        model files' dtype if the matrix hasn't been trained. They're never changed in place."""

    def place_model(self, device: torch.device) -> None:
        """Moves an unsharded model to the device, with all blocks rounded. Converts the other weights for training."""
        for block in self._names:
            self.offload_block(block)
            block.to(device)
        convert_weights(self._model.to(device), self._precision)

    def offload_block(self, block: nn.Module) -> None:
        """Freezes the matrices of a decoder block that has just been loaded, and offloads their master weights."""
        self._offload(block, self._names[block])

    def train_only(self, names: frozenset[str]) -> None:
        """Gives the matrices in `names` their fp32 master weights, and offloads all other master weights."""
        for block, matrices in self._names.items():  # first, to make room
            self._offload(block, [name for name in matrices if name not in names and self._is_trained(name)])
        for block, matrices in self._names.items():
            self._reload(block, [name for name in matrices if name in names and not self._is_trained(name)])

    def restore_ranges(self, ranges: Mapping[str, TensorRange]) -> dict[str, TensorRange]:
        """Returns this rank's ranges of the state with the exact values in place of the rounded ones."""
        exact = dict(ranges)
        for name in self._list_frozen():
            key = f"model/{name}"
            tensor_range = exact.pop(key, None)
            if name in self.host_values:
                tensor_range = self._make_range(self.host_values[name], tensor_range)
            if tensor_range:
                exact[key] = replace(tensor_range, is_constant=True)
        keys = (f"model/{name}" for name, _ in self._model.named_parameters())
        return {key: exact[key] for key in keys if key in exact} | exact  # in the order in which they're loaded

    def keep_loaded_values(self, read: ReadTensor) -> ReadTensor:
        """Wraps the function that reads a checkpoint, to keep the exact values of the frozen matrices as they load."""
        self.host_values.clear()
        frozen = {f"model/{name}": name for name in self._list_frozen()}

        def read_and_keep(state: State, key: str, parameter: nn.Parameter) -> Tensor:
            values = read(state, key, parameter)
            if key in frozen:
                self._keep(frozen[key], values, copy=True)  # it may be mapped from a checkpoint, which is deleted later
            return values

        return read_and_keep

    def _is_trained(self, name: str) -> bool:
        return bool(self._model.get_parameter(name).requires_grad)

    def _list_frozen(self) -> list[str]:
        return [name for name in self._owners if not self._is_trained(name)]

    def _make_range(self, values: Tensor | None, rounded: TensorRange | None) -> TensorRange | None:
        if values is None:
            return None
        if not self._is_sharded:
            return TensorRange(values, 0, tuple(values.shape))
        return replace(rounded, values=values) if rounded else None

    def _keep(self, name: str, values: Tensor, *, copy: bool) -> None:
        if values.dtype == DTYPES[self._precision]:  # the device has the exact values
            return
        is_owner = self._is_sharded or self._owners[name] == self._rank
        self.host_values[name] = _get_local(values).to("cpu", copy=copy) if is_owner else None

    def _offload(self, block: nn.Module, names: Sequence[str]) -> None:
        for name in names:
            parameter = self._model.get_parameter(name)
            parameter.grad = None
            self._keep(name, parameter.requires_grad_(False), copy=self._is_sharded)  # shards are padded or pinned
        self._convert(block, names, DTYPES[self._precision])

    def _reload(self, block: nn.Module, names: Sequence[str]) -> None:
        self._convert(block, names, torch.float32)
        for name in names:
            parameter = self._model.get_parameter(name).requires_grad_()
            if name not in self.host_values:
                continue
            values = self.host_values.pop(name)
            if values is not None:
                _get_local(parameter).copy_(values)
            if not self._is_sharded and self._world_size > 1:
                dist.broadcast(parameter.detach(), self._owners[name])

    def _convert(self, block: nn.Module, names: Sequence[str], dtype: torch.dtype) -> None:
        """Casts parameters in place, so that the optimizer stays valid. FSDP picks up its new shards in `_apply`."""
        parameters = {self._model.get_parameter(name) for name in names}
        if parameters:
            # Private in PyTorch 2.13. Needed until `Module.to` can skip tensors.
            block._apply(lambda tensor: tensor.to(dtype) if tensor in parameters else tensor)


def _get_local(tensor: Tensor) -> Tensor:
    tensor = tensor.detach()
    return tensor.to_local() if isinstance(tensor, DTensor) else tensor

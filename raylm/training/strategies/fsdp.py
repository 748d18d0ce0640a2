"""Fully sharded data parallelism with PyTorch's FSDP2: each rank has a shard of the weights, gradients and optimizer
state.

The matrices of a decoder block are gathered for its forward pass, in the data type of autocast, and released after it.
So is the embedding, in the data type of its shards, and the output layer for the loss. Norms, biases, and an embedding
that is also the output layer, are gathered in fp32 and stay gathered until the backward pass. Models use these without
autocast, so the results are the same as with DDP.

Gradients are reduced in fp32 after every micro-batch. Reducing them only after the last one would need less traffic,
but memory for full gradients on each rank.
"""

import math
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import (
    CPUOffloadPolicy,
    FSDPModule,
    MixedPrecisionPolicy,
    OffloadPolicy,
    fully_shard,
    register_fsdp_forward_method,
)
from torch.distributed.tensor import DTensor, Replicate, Shard, distribute_tensor
from torch.distributed.tensor._utils import compute_local_shape_and_global_offset

from raylm.config.trainer import FsdpConfig
from raylm.data.batching.batch import PackedBatch
from raylm.errors import ConfigError
from raylm.models.nf4 import quantize_weights, store_scales_as_parameters
from raylm.models.precision import convert_weights
from raylm.models.structure import get_decoder_blocks, get_untied_embeddings
from raylm.objectives.load import FrozenModel
from raylm.objectives.module import LossModule
from raylm.runs.checkpoints.state import EMA, Piece, State, collect_state, get_shape, read_range, restore_state
from raylm.training.strategies.base import BuildOptimizer, Strategy
from raylm.training.strategies.sharded_optimizer import ParameterShard, ShardedOptimizer
from raylm.utils.dtypes import DTYPES


class FsdpStrategy(Strategy):
    """Needs an initialized process group (gloo on CPUs, nccl on GPUs)."""

    has_full_weights = False

    def __init__(
        self,
        module: LossModule,
        build_optimizer: BuildOptimizer,
        device: torch.device,
        section: FsdpConfig,
        precision: str = "fp32",
    ) -> None:
        """Shards the module in place. precision: precision of a step. Raises ConfigError for CPU offloading without a
        GPU."""
        if section.cpu_offload and device.type == "cpu":
            raise ConfigError("fsdp.cpu_offload", "the weights are already on the CPU.", "Remove the setting.")
        ranks = dist.get_world_size()
        self._shards = section.shard_size or ranks  # these many ranks share one copy of the model
        shape = (ranks,) if self._shards == ranks else (ranks // self._shards, self._shards)
        self._mesh = init_device_mesh(device.type, shape, mesh_dim_names=("copy", "shard")[-len(shape) :])
        self._offload = CPUOffloadPolicy() if section.cpu_offload else OffloadPolicy()
        self._section = section
        self._kept_gathered = self._shard(module, device, precision)
        super().__init__(module, build_optimizer, device)
        self._owned: ShardedOptimizer | None = None
        if self.optimizer.needs_full_weights:  # `optimizer` then has only learning rates and averages
            shapes = {name: parameter.shape for name, parameter in module.named_trainable_parameters()}
            state_device = torch.device("cpu") if section.cpu_offload else device
            self._owned = ShardedOptimizer(shapes, build_optimizer, state_device=state_device, device=device)
            self._owned.set_ranges(
                {name: (self._start(p), p.to_local().numel()) for name, p in module.named_trainable_parameters()}
            )

    def _shard(self, module: LossModule, device: torch.device, precision: str) -> list[Any]:
        """Shards a module in place. Returns the parts that stay gathered after a forward pass."""
        blocks = get_decoder_blocks(module.model)
        (embedding, head) = get_untied_embeddings(module.model)
        # No variable refers to the matrices: each block is released when it is sharded.
        fully_shard(
            module,
            mesh=self._mesh,
            offload_policy=self._offload,
            ignored_params=_parameters_of(blocks, vectors=False) | {part.weight for part in (embedding, head) if part},
        )
        if embedding:
            fully_shard(embedding, mesh=self._mesh, offload_policy=self._offload)
            embedding.set_unshard_in_backward(False)
        if head:
            policy = MixedPrecisionPolicy(DTYPES[precision], torch.float32, cast_forward_inputs=False)
            ignored = {head.bias} if head.bias is not None else None
            fully_shard(
                head,
                mesh=self._mesh,
                mp_policy=policy,
                offload_policy=self._offload,
                reshard_after_forward=False,
                ignored_params=ignored,
            )
            head.compute = lambda function, *arguments: function(*arguments)
            register_fsdp_forward_method(head, "compute")
            module.compute_output = head.compute
        for block in blocks:
            # Adapters are gathered in fp32, because PEFT uses them without autocast, for example for the norms of DoRA.
            trains = all(parameter.requires_grad for parameter in block.parameters() if parameter.ndim > 1)
            gathered = DTYPES[precision] if trains else None
            quantize_weights(block, device)
            store_scales_as_parameters(block)
            fully_shard(
                block,
                mesh=self._mesh,
                mp_policy=MixedPrecisionPolicy(gathered, torch.float32, cast_forward_inputs=False),
                offload_policy=self._offload,
                reshard_after_forward=self._section.reshard_after_forward,
                ignored_params=_parameters_of(block, vectors=True),
            )
        convert_weights(module.model, precision)  # each rank converts its own part
        register_fsdp_forward_method(module, "call")
        for part in module.modules():
            if isinstance(part, FSDPModule):  # sum gradients instead of averaging them; gloo cannot average
                part.set_force_sum_reduction_for_comms(True)
                part.set_gradient_divide_factor(1.0)
        return [part for part in (module, head) if part]

    def place_frozen(self, model: Any, precision: str) -> FrozenModel:
        """See Strategy. The model is sharded like the trained one."""
        module = LossModule(model.requires_grad_(False)).eval()
        kept = self._shard(module, self.device, precision)
        return FrozenModel(module, lambda: _reshard(kept))

    def loss(self, batch: PackedBatch) -> Tensor:
        """See Strategy."""
        loss: Tensor = self.module(batch)
        if not torch.is_grad_enabled():
            _reshard(self._kept_gathered)
        return loss

    def call(self, function: Callable[[], None]) -> None:
        """See Strategy. `LossModule.call` is registered with FSDP, which gathers weights for it."""
        self.module.call(function)
        _reshard(self._kept_gathered)

    def optimizer_step(self) -> None:
        """See Strategy."""
        if self._owned is None:
            super().optimizer_step()
            return
        parts = {
            name: ParameterShard(parameter.detach().to_local().view(-1), parameter.grad.to_local().reshape(-1))
            for name, parameter in self.module.named_trainable_parameters()
            if parameter.grad is not None
        }
        self._owned.step(parts, self.optimizer.param_groups)
        self.optimizer.zero_grad(set_to_none=True)

    def accumulate(self, *, last: bool) -> AbstractContextManager[None]:
        """See Strategy. With several copies of the model, gradients are summed over the copies once per step."""
        self.module.set_requires_all_reduce(last)
        return nullcontext()

    def train_only(self, names: frozenset[str]) -> None:
        """See Strategy. FSDP has a gathered and a sharded parameter of each name, and both are changed."""
        for part in self.module.modules():  # one at a time, because together they need the memory of the full model
            if isinstance(part, FSDPModule):
                part.unshard()
                for name, parameter in self.module.named_trainable_parameters():
                    parameter.requires_grad_(name in names)
                part.reshard()
        super().train_only(names)
        if self._owned:
            self._owned.train_only(names)

    def pieces(self) -> dict[str, Piece]:
        """See Strategy. Parameters are sharded by rows. Tensors that are not sharded are returned by rank 0."""
        found: dict[str, Piece] = self._owned.pieces() if self._owned else {}
        for name, tensor in collect_state(self.module.named_trainable_parameters(), self.optimizer).items():
            shape = tuple(tensor.shape)
            start = 0
            if isinstance(tensor, DTensor) and tensor.placements[-1] == Shard(0):
                if self.rank >= self._shards:
                    continue
                tensor, start = tensor.to_local(), self._start(tensor)
            else:
                tensor = tensor.full_tensor() if isinstance(tensor, DTensor) else tensor
                if self.rank:
                    continue
            if tensor.numel():
                found[name] = Piece(tensor, start, shape)
        return found

    def _start(self, tensor: Any) -> int:
        """Returns the index of the first element that this rank has of a tensor that is sharded by rows."""
        _, (first, *_) = compute_local_shape_and_global_offset(tensor.shape, self._mesh, tensor.placements)
        return min(first * math.prod(tensor.shape[1:]), tensor.numel())

    def load_state(self, state: Mapping[str, Tensor]) -> None:
        """See Strategy."""
        only = EMA if self._owned else None
        restore_state(self.module.named_trainable_parameters(), self.optimizer, state, read=self._read, only=only)
        if self._owned:
            self._owned.load(state)

    def _read(self, state: State, name: str, parameter: Any) -> Tensor:
        """Reads this rank's rows of a tensor, or the full tensor if its shape is not that of the parameter."""
        if get_shape(state, name) != tuple(parameter.shape) or parameter.placements[-1] != Shard(0):
            # distribute_tensor moves the tensor to the GPU. With offloading, the parameter is in host memory.
            replicated = [Replicate()] * self._mesh.ndim
            return distribute_tensor(state[name], self._mesh, replicated, src_data_rank=None).to(parameter.device)
        local = parameter.to_local()
        rows = read_range(state, name, self._start(parameter), local.numel()).view(local.shape).to(local.device)
        return DTensor.from_local(
            rows, self._mesh, parameter.placements, run_check=False, shape=parameter.shape, stride=parameter.stride()
        )


def _reshard(parts: list[Any]) -> None:
    """Without a backward pass, FSDP does not release the final norm and the output layer. The optimizer knows only
    their sharded parameters."""
    for part in parts:
        part.reshard()


def _parameters_of(blocks: nn.Module, *, vectors: bool) -> set[nn.Parameter]:
    return {parameter for parameter in blocks.parameters() if (parameter.ndim < 2) == vectors}

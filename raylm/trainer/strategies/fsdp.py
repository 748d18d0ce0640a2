"""Fully sharded data parallelism with PyTorch's FSDP2: shards weights, gradients and optimizer state across ranks.

A decoder block's matrices are gathered in the autocast dtype for its forward pass, then released. The same goes for the
embedding (in its shards' dtype) and for the output layer during the loss. Norms, biases and tied embeddings are
gathered in fp32 and stay gathered until the backward pass. Models use these without autocast, so results match DDP.

Gradients are reduced after every micro-batch, usually in bf16, and accumulated in fp32. Reducing once per step would
cut traffic, but each rank would need memory for full gradients.
"""

import math
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING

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
from torch.distributed.tensor._utils import compute_local_shape_and_global_offset  # until public (not in 2.13)

from raylm.config.trainer import FsdpConfig
from raylm.data.batching.batch import PackedBatch
from raylm.errors import ConfigError
from raylm.models.nf4 import quantize_weights, store_scales_as_parameters
from raylm.models.precision import convert_weights, select_autocast_matrices
from raylm.models.structure import find_tied_linears, get_decoder_blocks, get_untied_embeddings
from raylm.objectives.load import FrozenModel
from raylm.objectives.module import LossModule
from raylm.runs.checkpoints.state import EMA, State, TensorRange, collect_state, get_shape, read_range, restore_state
from raylm.trainer.strategies.base import BuildOptimizer, GradientVisitor, Strategy
from raylm.trainer.strategies.master_weights import MasterWeights
from raylm.trainer.strategies.sharded_optimizer import ParameterShard, ShardedOptimizer
from raylm.utils.activity import track
from raylm.utils.device import release_pinned_memory
from raylm.utils.dtypes import DTYPES

if TYPE_CHECKING:
    from transformers import PreTrainedModel


class FsdpStrategy(Strategy):
    """FSDP2. Needs an initialized process group (gloo on CPUs, nccl on GPUs)."""

    has_full_weights = False

    def __init__(
        self,
        module: LossModule,
        build_optimizer: BuildOptimizer,
        device: torch.device,
        config: FsdpConfig,
        precision: str = "fp32",
        master_weights: MasterWeights | None = None,
    ) -> None:
        """Shards the module in place. Raises ConfigError for CPU offloading without a GPU."""
        if config.cpu_offload and device.type == "cpu":
            raise ConfigError("fsdp.cpu_offload", "the weights are already on the CPU.", "Remove the setting.")
        world_size = dist.get_world_size()
        self._num_shards = config.shard_size or world_size  # this many ranks share one copy of the model
        if self._num_shards == world_size:
            self._mesh = init_device_mesh(device.type, (world_size,), mesh_dim_names=("shard",))
        else:  # hybrid sharding (HSDP)
            mesh_shape = (world_size // self._num_shards, self._num_shards)
            self._mesh = init_device_mesh(device.type, mesh_shape, mesh_dim_names=("copy", "shard"))
        self._offload = CPUOffloadPolicy() if config.cpu_offload else OffloadPolicy()
        self._config = config
        self._kept_gathered = self._shard(module, device, precision, master_weights)
        super().__init__(module, build_optimizer, device, master_weights)
        self._sharded_optimizer: ShardedOptimizer | None = None
        if self.optimizer.needs_full_weights:  # `optimizer` then has only learning rates and averages
            trainable = module.named_trainable_parameters()
            shapes = {name: weight.shape for name, weight in trainable}
            ranges = {name: (self._find_shard_start(weight), weight.to_local().numel()) for name, weight in trainable}
            state_device = torch.device("cpu") if config.cpu_offload else device
            self._sharded_optimizer = ShardedOptimizer(
                shapes, build_optimizer, state_device=state_device, device=device
            )
            self._sharded_optimizer.set_ranges(ranges)

    def _shard(
        self, module: LossModule, device: torch.device, precision: str, master_weights: MasterWeights | None = None
    ) -> list[FSDPModule]:
        """Shards a module in place. Returns the submodules that stay gathered after a forward pass."""
        blocks = get_decoder_blocks(module.model)
        if find_tied_linears(blocks):
            problem = "fsdp can't shard this model, because its decoder blocks share weights."
            raise ConfigError("training.strategy", problem, "Set strategy=ddp.")
        embedding, head = get_untied_embeddings(module.model)
        reduce_dtype = DTYPES[self._config.choose_reduce_precision(precision, dist.get_world_size())]
        unrounded = MixedPrecisionPolicy(reduce_dtype=reduce_dtype)

        def select_matrices(block: nn.Module) -> set[nn.Parameter]:
            if master_weights and not _is_fully_trained(block):  # the other matrices of such a block are not rounded
                return select_autocast_matrices(block)
            return _list_matrices(block)

        # Keep no reference to the matrices, so that each block's full weights are freed once it's sharded.
        fully_shard(
            module,
            mesh=self._mesh,
            mp_policy=unrounded,
            offload_policy=self._offload,
            ignored_params={layer.weight for layer in (embedding, head) if layer}.union(*map(select_matrices, blocks)),
        )
        if embedding:
            fully_shard(embedding, mesh=self._mesh, mp_policy=unrounded, offload_policy=self._offload)
            embedding.set_unshard_in_backward(False)
        if head:
            policy = MixedPrecisionPolicy(DTYPES[precision], reduce_dtype, cast_forward_inputs=False)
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
        for block in track(blocks, "sharding"):
            # Adapters are gathered in fp32, because PEFT uses them without autocast, for example for the norms of DoRA.
            # Offloading master weights changes the shards' data type, but gathered weights must keep theirs.
            gather_dtype = DTYPES[precision] if master_weights or _is_fully_trained(block) else None
            quantize_weights(block, device)
            store_scales_as_parameters(block)
            fully_shard(
                block,
                mesh=self._mesh,
                mp_policy=MixedPrecisionPolicy(gather_dtype, reduce_dtype, cast_forward_inputs=False),
                offload_policy=self._offload,
                reshard_after_forward=self._config.reshard_after_forward,
                ignored_params=set(block.parameters()) - select_matrices(block),
            )
            if master_weights:
                master_weights.offload_block(block)
        convert_weights(module.model, precision)  # each rank converts its own shard
        if self._config.cpu_offload:
            release_pinned_memory(device)  # offloaded shards were pinned in their stored dtype first
        register_fsdp_forward_method(module, "call")
        for submodule in module.modules():
            if isinstance(submodule, FSDPModule):  # sum gradients instead of averaging them; gloo cannot average
                submodule.set_force_sum_reduction_for_comms(True)
                submodule.set_gradient_divide_factor(1.0)
        kept_blocks = () if self._config.reshard_after_forward else blocks
        return [submodule for submodule in (module, head, *kept_blocks) if submodule]

    def place_frozen(self, model: "PreTrainedModel", precision: str) -> FrozenModel:
        """Shards a frozen second model like the trained one."""
        module = LossModule(model.requires_grad_(False)).eval()
        kept_gathered = self._shard(module, self.device, precision)
        return FrozenModel(module, lambda: _reshard(kept_gathered))

    def compute_loss(self, batch: PackedBatch) -> Tensor:
        """Returns the summed loss of a micro-batch. Reshards the weights if no backward pass follows."""
        loss: Tensor = self.module(batch)
        if not torch.is_grad_enabled():
            _reshard(self._kept_gathered)
        return loss

    def call(self, function: Callable[[], None]) -> None:
        """Calls a function through `LossModule.call`, for which FSDP gathers weights as for a forward pass."""
        self.module.call(function)
        _reshard(self._kept_gathered)

    def inspect_gradients(
        self, batch: PackedBatch, forward_context: AbstractContextManager[None], visit: GradientVisitor
    ) -> None:
        """Passes this rank's shard of the reduced gradients to `visit`, then discards them."""
        with forward_context:
            sums = self.module(batch)
        sums[0].backward()
        for name, parameter in self.module.named_trainable_parameters():
            if parameter.grad is not None and self.rank < self._num_shards:
                visit(name, parameter.grad.to_local(), self._find_shard_start(parameter))
            parameter.grad = None

    def optimizer_step(self) -> None:
        """Updates the weights and deletes the gradients."""
        if self._sharded_optimizer is None:
            super().optimizer_step()
            return
        shards = {
            name: ParameterShard(parameter.detach().to_local().view(-1), parameter.grad.to_local().reshape(-1))
            for name, parameter in self.module.named_trainable_parameters()
            if parameter.grad is not None
        }
        self._sharded_optimizer.step(shards, self.optimizer.param_groups)
        self.optimizer.zero_grad(set_to_none=True)

    def accumulate(self, *, last: bool) -> AbstractContextManager[None]:
        """With several model replicas, syncs gradients across replicas only after the last micro-batch."""
        self.module.set_requires_all_reduce(last)
        return nullcontext()

    def train_only(self, names: frozenset[str]) -> None:
        """Selects the parameters to train. Updates both FSDP's gathered and sharded copy of each parameter."""
        super().train_only(names)  # first, because `unshard` reads the data types of the shards again
        for submodule in self.module.modules():  # one at a time, to avoid gathering the full model
            if isinstance(submodule, FSDPModule):
                submodule.unshard()
                for name, parameter in self.module.named_trainable_parameters():
                    parameter.requires_grad_(name in names)
                submodule.reshard()
        if self._sharded_optimizer:
            self._sharded_optimizer.train_only(names)

    def collect_ranges(self) -> dict[str, TensorRange]:
        """Returns this rank's rows of the weights and the optimizer state. Rank 0 returns unsharded tensors."""
        ranges: dict[str, TensorRange] = {}
        if self._sharded_optimizer:
            ranges = self._sharded_optimizer.collect_ranges()
        for name, tensor in collect_state(self.module.named_trainable_parameters(), self.optimizer).items():
            shape = tuple(tensor.shape)
            start = 0
            if isinstance(tensor, DTensor) and tensor.placements[-1] == Shard(0):
                if self.rank >= self._num_shards:
                    continue
                start = self._find_shard_start(tensor)
                tensor = tensor.to_local()
            else:
                if isinstance(tensor, DTensor):
                    tensor = tensor.full_tensor()  # a collective, so all ranks call it
                if self.rank:
                    continue
            if tensor.numel():
                ranges[name] = TensorRange(tensor, start, shape)
        return self.master_weights.restore_ranges(ranges) if self.master_weights else ranges

    def _find_shard_start(self, tensor: DTensor) -> int:
        """Returns the index of this rank's first element in a row-sharded tensor."""
        _, (first_row, *_) = compute_local_shape_and_global_offset(tensor.shape, self._mesh, tensor.placements)
        return min(first_row * math.prod(tensor.shape[1:]), tensor.numel())

    def load_state(self, state: Mapping[str, Tensor]) -> None:
        """Restores this rank's shards of the weights and the optimizer state."""
        only = EMA if self._sharded_optimizer else None
        read = self.master_weights.keep_loaded_values(self._read_shard) if self.master_weights else self._read_shard
        restore_state(self.module.named_trainable_parameters(), self.optimizer, state, read=read, only=only)
        if self._sharded_optimizer:
            self._sharded_optimizer.load(state)

    def _read_shard(self, state: State, name: str, parameter: DTensor) -> Tensor:
        """Reads this rank's rows of a tensor, or the full tensor if its shape differs from the parameter's."""
        # A new DTensor is always on the mesh's GPU. With offloading, the parameter is in host memory.
        if get_shape(state, name) != tuple(parameter.shape) or parameter.placements[-1] != Shard(0):
            replicated = [Replicate()] * self._mesh.ndim
            return distribute_tensor(state[name], self._mesh, replicated, src_data_rank=None).to(parameter.device)
        local = parameter.to_local()
        rows = read_range(state, name, self._find_shard_start(parameter), local.numel()).view(local.shape)
        shard = DTensor.from_local(
            rows, self._mesh, parameter.placements, run_check=False, shape=parameter.shape, stride=parameter.stride()
        )
        return shard.to(parameter.device)


def _reshard(modules: list[FSDPModule]) -> None:
    """Releases the gathered weights of modules.

    Without a backward pass, FSDP keeps the final norm and the output layer gathered. They must be resharded,
    because the optimizer knows only the sharded parameters.
    """
    for module in modules:
        module.reshard()


def _list_matrices(module: nn.Module) -> set[nn.Parameter]:
    return {parameter for parameter in module.parameters() if parameter.ndim >= 2}


def _is_fully_trained(block: nn.Module) -> bool:
    return all(matrix.requires_grad for matrix in _list_matrices(block))

"""DeepSpeed ZeRO: shards the optimizer state (stage 1), gradients (stage 2) and weights (stage 3) across ranks.

DeepSpeed shards and gathers weights and reduces gradients, but raylm updates the weights (sharded_optimizer.py).
That's because DeepSpeed's optimizers share one step count among many parameters, while LISA and checkpoints need
separate state for each. This relies on private parts of DeepSpeed 0.19.8, which stays pinned until it has a public way
to update shards from outside.

In stage 3, the model is loaded in the data type of its files and sharded one weight at a time, before DeepSpeed's
engine starts. In other stages, the engine starts after the weights of a checkpoint are restored, or at the first step.
The engine's gradient buffers cover all trainable parameters, including those that LISA freezes. A new engine for each
interval would save this memory, but DeepSpeed leaves many parts of an old engine in the module.

Trainable weights are fp32, with autocast, as in other strategies. They are updated in place, without a second copy.
Gradients are sent in `communication_data_type`, and accumulated in fp32.

Stage 3 widens every gathered weight to its shard's data type, only for autocast to round it again, and its engine takes
just one type. So once the engine has started, the blocks' matrices are gathered from bf16 copies of their shards, which
are refreshed after each update. That costs 2 bytes per sharded weight, and saves all conversions of full matrices.
Norms, routers and adapters have no copies, and are gathered in fp32.
"""

import contextlib
import io
import logging
import os
import warnings
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager, ExitStack, nullcontext
from dataclasses import dataclass
from functools import cached_property
from types import ModuleType
from typing import TYPE_CHECKING, Any, TypeVar

import torch
import torch.distributed as dist
from torch import Tensor, nn

from raylm.data.batching.batch import PackedBatch, append_sequences
from raylm.models.experts.routers import find_routers
from raylm.models.precision import select_autocast_matrices, select_weights_kept_as_stored
from raylm.models.structure import get_decoder_blocks, get_untied_embeddings, unwrap_model
from raylm.models.vision import get_vision_modules
from raylm.objectives.module import LossModule
from raylm.runs.checkpoints.state import (
    TensorRange,
    check_weight_shapes,
    read_range,
    restore_weights,
    select_rank_ranges,
)
from raylm.trainer.strategies.base import BuildOptimizer, GradientVisitor, Strategy
from raylm.trainer.strategies.sharded_optimizer import ParameterShard, RangeOptimizer, ShardedOptimizer
from raylm.utils.device import avoid_pinned_rounding, release_pinned_memory, synchronize
from raylm.utils.dtypes import DTYPES

if TYPE_CHECKING:
    from deepspeed import DeepSpeedEngine


T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class _ShardLocation:
    """Where this rank's shard of a parameter is stored."""

    flat: Tensor
    """DeepSpeed's flat fp32 tensor that contains the shard."""
    span: slice
    """Position of the shard in `flat`."""
    start: int
    """Index of the shard's first element in the parameter."""
    length: int


class DeepspeedStrategy(Strategy):
    """DeepSpeed ZeRO. Needs an initialized process group (gloo on CPUs, nccl on GPUs)."""

    averages_gradients = True

    def __init__(
        self,
        module: LossModule,
        build_optimizer: BuildOptimizer,
        device: torch.device,
        config: Mapping[str, Any],
        precision: str = "fp32",
        blank_image: Callable[[], PackedBatch] | None = None,
    ) -> None:
        """In stage 3, shards the module in place and starts the engine.

        Args:
            config: DeepSpeed's JSON configuration (config/deepspeed.py).
            blank_image: Returns a sequence with an image, for a vision-language model.
        """
        # This optimizer never updates weights. The loop sets the learning rates of its groups.
        super().__init__(module, build_optimizer, device)
        self._config = config
        self._stage = config["zero_optimization"]["stage"]
        self.has_full_weights = self._stage < 3
        offloads_optimizer = "offload_optimizer" in config["zero_optimization"]
        if offloads_optimizer or "offload_param" in config["zero_optimization"]:
            avoid_pinned_rounding()
        state_device = torch.device("cpu") if offloads_optimizer else device
        optimizer_class = ShardedOptimizer if self.optimizer.needs_full_weights else RangeOptimizer
        shapes = {name: parameter.shape for name, parameter in module.named_trainable_parameters()}
        self._sharded_optimizer = optimizer_class(shapes, build_optimizer, state_device=state_device, device=device)
        self._engine: DeepSpeedEngine | None = None
        self._ranges: dict[str, tuple[int, int]] = {}
        self._spans_by_flat: dict[Tensor, list[tuple[str, slice]]] = {}
        vision_weights = [
            parameter for part in get_vision_modules(unwrap_model(module.model)) for parameter in part.parameters()
        ]
        self._all_ranks_need_images = bool(vision_weights) and (
            self._stage == 3 or any(weight.requires_grad for weight in vision_weights)
        )
        self._load_blank = blank_image
        self._master_shards: dict[nn.Parameter, Tensor] = {}
        if self._stage == 3:
            rounded = select_rounded_matrices(module, config, precision)
            self._shard(precision)
            self._start_engine()
            self._gather_from_copies(rounded, DTYPES[precision])

    def _shard(self, precision: str) -> None:
        """Replaces each weight with this rank's shard, one weight at a time. Only the shard is converted to fp32."""
        as_stored = select_weights_kept_as_stored(self.module.model, precision)
        for block in get_decoder_blocks(self.module.model):
            matrices = [parameter for parameter in block.parameters() if parameter.ndim > 1]
            if all(parameter.requires_grad for parameter in matrices):  # adapters are gathered in fp32, see fsdp.py
                for parameter in set(matrices) - _select_router_weights(block):
                    parameter.comm_dtype = DTYPES[precision]  # data type in which DeepSpeed gathers it
        _, head = get_untied_embeddings(self.module.model)
        if head and head.weight.requires_grad:  # the loss rounds it anyway
            head.weight.comm_dtype = DTYPES[precision]
        # `zero.Init` isn't used as a context manager, because it would then patch the modules' constructors.
        init = init_deepspeed(self.device).zero.Init(config_dict_or_path=self._config, dtype=torch.float32)
        for parameter in self.module.parameters():
            dtype = parameter.dtype if parameter in as_stored else torch.float32
            # DeepSpeed's helper for these two calls also broadcasts from rank 0, which would then need all experts.
            init._convert_to_deepspeed_param(parameter)
            parameter.partition()  # reads only this rank's part of a memory-mapped weight, and empties the parameter
            parameter.data = parameter.data.to(self.device, dtype)
            shard = parameter.ds_tensor
            if shard.dtype != dtype:
                shard.data = torch.empty_like(shard, dtype=dtype, pin_memory=shard.is_pinned()).copy_(shard)
        for buffer in self.module.buffers():
            buffer.data = buffer.data.to(self.device)

    def _gather_from_copies(self, matrices: Iterable[nn.Parameter], dtype: torch.dtype) -> None:
        """Has DeepSpeed gather these matrices from rounded copies of their shards. It still updates the originals."""
        for matrix in matrices:
            if matrix.ds_persist:  # DeepSpeed gathers these small ones within its step, before a copy is refreshed
                continue
            master = self._master_shards[matrix] = matrix.ds_tensor
            matrix.ds_tensor = torch.empty_like(master, dtype=dtype)
            vars(matrix.ds_tensor).update(vars(master))  # DeepSpeed's attributes, such as `ds_numel`
            matrix.data = matrix.data.to(dtype)
        self._refresh_copies()

    def _refresh_copies(self) -> None:
        for matrix, master in self._master_shards.items():
            matrix.ds_tensor.copy_(master.detach())
        if self._master_shards:  # DeepSpeed gathers on its own CUDA stream, which doesn't wait for these copies
            synchronize(self.device)

    def _get_shard(self, parameter: nn.Parameter) -> Tensor:
        """Returns this rank's fp32 shard of a trainable parameter in stage 3."""
        return self._master_shards.get(parameter, parameter.ds_tensor).detach()

    def compute_loss(self, batch: PackedBatch) -> Tensor:
        """Returns the summed loss of a micro-batch, computed through the engine."""
        if self._engine is None and not torch.is_grad_enabled():  # an evaluation before the first step
            return super().compute_loss(batch)
        needs_image = self._all_ranks_need_images and (self._stage == 3 or torch.is_grad_enabled())
        if needs_image and self._any_has_images(batch) and not batch.images:
            batch = append_sequences(batch, self._blank_image)
        loss: Tensor = self._run_in_engine(lambda: self.module(batch))
        return loss

    def _any_has_images(self, batch: PackedBatch) -> bool:
        """Returns whether a rank has an image in this micro-batch.

        If so, every rank needs an image. In stage 3, all ranks gather a layer's weights together. In every stage,
        DeepSpeed sums gradients in backward-pass order, without comparing names.
        """
        return bool(self.sum_over_ranks(torch.tensor(len(batch.images), device=self.device)))

    @cached_property
    def _blank_image(self) -> PackedBatch:
        assert self._load_blank
        return self._load_blank().to(self.device)

    def call(self, function: Callable[[], None]) -> None:
        """Calls a function that runs the model. In stage 3, DeepSpeed gathers the weights that it uses."""
        if self._stage < 3:
            function()
            return
        self._run_in_engine(function)
        # DeepSpeed prefetches weights in the order of its first pass, and fails if a later one needs other weights.
        coordinator = self._get_engine().optimizer.parameter_offload.get_param_coordinator()
        if not coordinator.is_invalid_trace():
            coordinator._invalidate_trace()

    def _run_in_engine(self, function: Callable[[], T]) -> T:
        """Calls a function as the forward pass of the engine."""
        device_type = self.device.type
        dtype = torch.get_autocast_dtype(device_type) if torch.is_autocast_enabled(device_type) else None
        with torch.autocast(device_type, enabled=False):  # DeepSpeed would disable it, and log a warning
            return self._get_engine()(function, dtype)

    def accumulate(self, *, last: bool) -> AbstractContextManager[None]:
        """Tells DeepSpeed whether this micro-batch is the last one of the step."""
        self._get_engine().set_gradient_accumulation_boundary(last)
        return nullcontext()

    def backward(self, loss: Tensor) -> None:
        """Accumulates a loss's gradients. The caller has already scaled the loss."""
        self._get_engine().backward(loss, scale_wrt_gas=False)

    def inspect_gradients(
        self, batch: PackedBatch, forward_context: AbstractContextManager[None], visit: GradientVisitor
    ) -> None:
        """In stage 3, passes each gradient to `visit` before DeepSpeed reduces it, then resets the accumulation."""
        if self._stage < 3:
            assert self._engine is None, "the engine would reduce the gradients"
            super().inspect_gradients(batch, forward_context, visit)
            return
        with ExitStack() as hooks, self.accumulate(last=False):  # the last micro-batch would offload its gradients
            for name, parameter in self.module.named_trainable_parameters():
                if parameter.requires_grad:
                    hooks.enter_context(parameter.register_hook(lambda gradient, name=name: visit(name, gradient, 0)))
            with forward_context:
                sums = self.compute_loss(batch)
            self.backward(sums[0])
        zero = self._get_engine().optimizer
        zero.zero_grad()  # the next micro-batch is the first of a step again
        zero.grad_partitions_flat_buffer.zero_()
        zero.empty_partition_cache()  # `load_state` does not update gathered weights

    def compute_grad_norm(self) -> Tensor:
        """Returns the global norm of the gradients, or infinity if it is not finite."""
        from deepspeed.runtime.utils import combine_grad_norm_groups

        zero = self._get_engine().optimizer
        zero.clip_grad = 0.0
        if self._stage == 3:
            return combine_grad_norm_groups(zero._get_norm_groups())
        return zero.scaled_global_norm()

    def clip_gradients(self, max_norm: float, norm: Tensor) -> None:
        """Sets the maximum norm. DeepSpeed clips the gradients later, in its step."""
        self._get_engine().optimizer.clip_grad = max_norm

    def optimizer_step(self) -> None:
        """Takes DeepSpeed's step, which calls `_update_flat` for its flat tensors."""
        self._get_engine().step()
        self._refresh_copies()
        if self._stage == 3:  # otherwise, parameters without a new gradient would use the old one
            self._get_engine().optimizer.grad_partitions_flat_buffer.zero_()

    def _update_flat(self, flats: list[Tensor]) -> None:
        """Updates the parameters in DeepSpeed's flat tensors, which hold shards of the same parameters on all ranks."""
        shards = {
            name: ParameterShard(flat.detach()[span], flat.grad[span])
            for flat in flats
            for name, span in self._spans_by_flat[flat]
        }
        self._sharded_optimizer.step(shards, self.optimizer.param_groups)

    def train_only(self, names: frozenset[str]) -> None:
        """Selects the parameters to train, in both the module and the sharded optimizer."""
        super().train_only(names)
        self._sharded_optimizer.train_only(names)

    def collect_ranges(self) -> dict[str, TensorRange]:
        """Returns this rank's ranges of the trainable weights and the optimizer state."""
        self._get_engine()  # determines the ranges of this rank
        trainable = self.module.named_trainable_parameters()
        if self._stage < 3:
            weights = {f"model/{name}": parameter.detach() for name, parameter in trainable}
            return self._sharded_optimizer.collect_ranges() | select_rank_ranges(
                weights, rank=self.rank, world_size=self.world_size
            )
        ranges = self._sharded_optimizer.collect_ranges()
        for name, parameter in trainable:
            start, length = self._ranges[name]
            if length:
                values = self._get_shard(parameter).flatten()[:length]
                ranges[f"model/{name}"] = TensorRange(values, start, tuple(parameter.ds_shape))
        return ranges

    def get_local_weights(self) -> list[Tensor]:
        """Returns this rank's shard of each trainable weight."""
        if self._stage < 3:
            return super().get_local_weights()
        trainable = self.module.named_trainable_parameters()
        return [self._get_shard(parameter) for _, parameter in trainable]

    def refresh_gathered_weights(self) -> None:
        """Updates the weights that stage 3 keeps gathered, because they're small or will be needed soon."""
        if self._stage < 3:
            return
        self._refresh_copies()
        zero = self._get_engine().optimizer
        zero.empty_partition_cache()
        if zero.persistent_parameters:
            zero.persistent_parameters[0].all_gather(zero.persistent_parameters)

    def load_state(self, state: Mapping[str, Tensor]) -> None:
        """Restores the weights and the optimizer state. Must be called before the first step."""
        trainable = self.module.named_trainable_parameters()
        if self._stage == 3:
            check_weight_shapes({name: parameter.ds_shape for name, parameter in trainable}, state)
            for name, parameter in trainable:
                shard = self._locate(parameter)
                values = read_range(state, f"model/{name}", shard.start, shard.length)
                shard.flat.detach()[shard.span].copy_(values)
                self._get_shard(parameter)[: shard.length].copy_(values)  # the same memory without offloading
            self._refresh_copies()
        else:
            assert self._engine is None, "the engine has already copied the weights"
            restore_weights(trainable, state)
        self._get_engine()  # determines the ranges of this rank
        self._sharded_optimizer.load(state)

    def _get_engine(self) -> "DeepSpeedEngine":
        """Returns DeepSpeed's engine. The first call starts it."""
        if self._engine is None:
            self._start_engine()
        return self._engine

    def _start_engine(self) -> None:
        deepspeed = init_deepspeed(self.device)
        trainable = self.module.named_trainable_parameters()
        frozen = [parameter.requires_grad_() for _, parameter in trainable if not parameter.requires_grad]
        zero_config = {**self._config["zero_optimization"]}
        for key in ("offload_optimizer", "offload_param"):
            if key in zero_config:  # copies from pageable memory are slow
                zero_config[key] = {"pin_memory": self.device.type == "cuda", **zero_config[key]}
        logging.getLogger("DeepSpeed").addFilter(_is_relevant)
        self._engine, *_ = deepspeed.initialize(
            model=_EngineModule(self.module),
            optimizer=_UpdateHook([parameter for _, parameter in trainable], self._update_flat),
            config={**self._config, "zero_optimization": zero_config},
        )
        release_pinned_memory(self.device)  # the shards have moved into flat buffers
        for parameter in frozen:
            parameter.requires_grad_(False)
        zero = self._get_engine().optimizer
        if self._stage == 3 and not zero.offload_optimizer:
            # DeepSpeed 0.19.8 makes a second fp32 copy, because it compares a device with the name of a device.
            # Remove this once that comparison is fixed.
            for copy, flat in zip(zero.fp32_partitioned_groups_flat, zero.fp16_partitioned_groups_flat, strict=True):
                copy.data = flat.data
        for name, parameter in trainable:
            shard = self._locate(parameter)
            self._ranges[name] = (shard.start, shard.length)
            self._spans_by_flat.setdefault(shard.flat, []).append((name, shard.span))
        self._sharded_optimizer.set_ranges(self._ranges)

    def _locate(self, parameter: nn.Parameter) -> _ShardLocation:
        """Finds this rank's shard of a parameter in DeepSpeed's flat tensors."""
        zero = self._get_engine().optimizer
        if self._stage == 3:  # equal shards, with zeros after the end
            group, offset, length = zero.grad_position[zero.get_param_id(parameter)]
            start = min(self.rank * length, parameter.ds_numel)
            length = min(length, parameter.ds_numel - start)
            flat = zero.fp32_partitioned_groups_flat[group]
            return _ShardLocation(flat, slice(offset, offset + length), start, length)
        (flat,) = zero.single_partition_of_fp32_groups
        mapping = parameter._hp_mapping
        if mapping is None:
            return _ShardLocation(flat, slice(0), 0, 0)
        offset = mapping.hp_fragment_address.start
        fragment = mapping.lp_fragment_address
        return _ShardLocation(flat, slice(offset, offset + fragment.numel), fragment.start, fragment.numel)


class _EngineModule(nn.Module):
    """The module that DeepSpeed wraps. Its forward pass calls a function, with the autocast settings of the caller."""

    def __init__(self, module: LossModule) -> None:
        super().__init__()
        self.loss = module

    def forward(self, function: Callable[[], T], dtype: torch.dtype | None) -> T:
        device = next(self.parameters()).device
        if dtype is None:
            return function()
        with torch.autocast(device.type, dtype, cache_enabled=False):
            return function()


class _UpdateHook(torch.optim.Optimizer):
    """An optimizer for DeepSpeed's engine. Instead of updating weights itself, it calls `update` with the flat
    tensors that have gradients."""

    def __init__(self, parameters: list[nn.Parameter], update: Callable[[list[Tensor]], None]) -> None:
        super().__init__(parameters, {"lr": 0.0})
        self._update = update

    @torch.no_grad()
    def step(self, closure: None = None) -> None:
        """Called by DeepSpeed once per step."""
        self._update([flat for group in self.param_groups for flat in group["params"] if flat.grad is not None])


def select_rounded_matrices(module: LossModule, config: Mapping[str, Any], precision: str) -> list[nn.Parameter]:
    """Returns the matrices that ZeRO-3 gathers from bf16 copies of their shards: those that only autocast's products
    read, except routers, in blocks without adapters or frozen matrices. The module must not be sharded yet.

    It's empty with offloading, which is for runs that can't spare the memory, and if gradients are to be sent in fp32,
    because DeepSpeed wouldn't widen them.

    Args:
        config: DeepSpeed's JSON configuration.
    """
    zero = config["zero_optimization"]
    offloads = "offload_optimizer" in zero or "offload_param" in zero
    if zero["stage"] < 3 or offloads or precision != "bf16" or config.get("communication_data_type") != precision:
        return []
    trainable = {parameter for _, parameter in module.named_trainable_parameters()}
    selected: set[nn.Parameter] = set()
    for block in get_decoder_blocks(module.model):
        if (matrices := select_autocast_matrices(block)) <= trainable:
            selected |= matrices - _select_router_weights(block)
    return [parameter for parameter in module.parameters() if parameter in selected]


def init_deepspeed(device: torch.device) -> ModuleType:
    """Imports deepspeed, and initializes it with the existing process group."""
    os.environ["LOCAL_RANK"] = str(device.index or 0)  # DeepSpeed sets this device as the current one
    if device.type == "cpu":
        os.environ["DS_ACCELERATOR"] = "cpu"  # read on import
    # DeepSpeed 0.19.8 calls functions that PyTorch 2.13 has deprecated. Remove this when a release no longer does.
    warnings.filterwarnings("ignore", message="`torch.distributed", category=FutureWarning, module="torch")
    import deepspeed

    if not deepspeed.comm.is_initialized():
        # Its shared-memory collectives are only for inference, and would be compiled here.
        deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False
        with contextlib.redirect_stdout(io.StringIO()):
            deepspeed.init_distributed(dist_backend=dist.get_backend(), auto_mpi_discovery=False)
    return deepspeed


def _select_router_weights(block: nn.Module) -> set[nn.Parameter]:
    """Returns the weights that choose a token's experts. Some routers turn autocast off, to break near ties in fp32."""
    return {weight for router in find_routers(block) for weight in router.parameters()}


def _is_relevant(record: logging.LogRecord) -> bool:
    """Filters out DeepSpeed 0.19.8's "untested optimizer" warning, which it logs because it sees only `_UpdateHook`."""
    return "untested optimizer" not in str(record.msg)

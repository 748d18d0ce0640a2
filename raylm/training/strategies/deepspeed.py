"""ZeRO with DeepSpeed: each rank has a shard of the optimizer state (stage 1), the gradients (2) and the weights (3).

DeepSpeed shards and gathers weights and reduces gradients, but raylm updates the weights (sharded_optimizer.py).
DeepSpeed's optimizers have one step count for many parameters. LISA and the checkpoints need separate optimizer state
for each parameter.

In stage 3, the model is loaded in the data type of its files and sharded one weight at a time, before DeepSpeed's
engine starts. In other stages, the engine starts after the weights of a checkpoint are restored, or at the first step.
Its gradient buffers have the size of all trainable parameters, including those that LISA freezes. A new engine for each
interval would save this memory, but DeepSpeed leaves many parts of an old engine in the module.

Trainable weights are fp32, with autocast, as in other strategies. They are updated in place, without a second copy.
"""

import contextlib
import io
import os
import warnings
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from functools import cached_property
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from raylm.data.batching.batch import PackedBatch, append_sequences
from raylm.models.precision import select_weights_kept_as_stored
from raylm.models.structure import get_decoder_blocks, unwrap_model
from raylm.models.vision import get_vision_modules
from raylm.objectives.module import LossModule
from raylm.runs.checkpoints.state import Piece, check_weight_shapes, read_range, restore_weights, select_rank_pieces
from raylm.training.strategies.base import BuildOptimizer, Strategy
from raylm.training.strategies.sharded_optimizer import ParameterShard, RangeOptimizer, ShardedOptimizer
from raylm.utils.dtypes import DTYPES


class DeepspeedStrategy(Strategy):
    """Needs an initialized process group (gloo on CPUs, nccl on GPUs)."""

    averages_gradients = True

    def __init__(
        self,
        module: LossModule,
        build_optimizer: BuildOptimizer,
        device: torch.device,
        section: Mapping[str, Any],
        precision: str = "fp32",
        blank_image: Callable[[], PackedBatch] | None = None,
    ) -> None:
        """section: DeepSpeed's configuration (config/deepspeed.py). precision: precision of a step. blank_image:
        returns a sequence with an image, for a vision-language model."""
        # This optimizer never updates weights. The loop sets the learning rates of its groups.
        super().__init__(module, build_optimizer, device)
        self._config = section
        self._stage = section["zero_optimization"]["stage"]
        self.has_full_weights = self._stage < 3
        state_device = torch.device("cpu") if "offload_optimizer" in section["zero_optimization"] else device
        kind = ShardedOptimizer if self.optimizer.needs_full_weights else RangeOptimizer
        shapes = {name: parameter.shape for name, parameter in module.named_trainable_parameters()}
        self._sharded = kind(shapes, build_optimizer, state_device=state_device, device=device)
        self._running: Any = None
        self._ranges: dict[str, tuple[int, int]] = {}
        self._parts: dict[Tensor, list[tuple[str, slice]]] = {}
        vision = [
            parameter for part in get_vision_modules(unwrap_model(module.model)) for parameter in part.parameters()
        ]
        self._joins_images = bool(vision) and (self._stage == 3 or any(one.requires_grad for one in vision))
        self._load_blank = blank_image
        if self._stage == 3:
            self._shard(precision)
            self._start_engine()

    def _shard(self, precision: str) -> None:
        """Replaces all weights by the parts of this rank, one after the other."""
        as_stored = select_weights_kept_as_stored(self.module.model, precision)
        for block in get_decoder_blocks(self.module.model):
            matrices = [parameter for parameter in block.parameters() if parameter.ndim > 1]
            if all(parameter.requires_grad for parameter in matrices):  # adapters are gathered in fp32, see fsdp.py
                for parameter in matrices:
                    parameter.comm_dtype = DTYPES[precision]  # data type in which DeepSpeed gathers it
        # It is not used as a context manager, because it would then patch the constructors of modules.
        init = init_deepspeed(self.device).zero.Init(config_dict_or_path=self._config, dtype=torch.float32)
        for parameter in self.module.parameters():
            dtype = parameter.dtype if parameter in as_stored else torch.float32
            parameter.data = parameter.data.to(self.device, dtype)
            # DeepSpeed's function for both calls also sends the weights of rank 0, which would need all experts there.
            init._convert_to_deepspeed_param(parameter)
            parameter.partition()
        for buffer in self.module.buffers():
            buffer.data = buffer.data.to(self.device)

    def loss(self, batch: PackedBatch) -> Tensor:
        """See Strategy."""
        if self._running is None and not torch.is_grad_enabled():  # an evaluation before the first step
            return super().loss(batch)
        joins = self._joins_images and (self._stage == 3 or torch.is_grad_enabled())
        if joins and self._any_has_images(batch) and not batch.images:
            batch = append_sequences(batch, self._blank_image)
        loss: Tensor = self._run(lambda: self.module(batch))
        return loss

    def _any_has_images(self, batch: PackedBatch) -> bool:
        """Returns whether a rank has an image in this micro-batch.

        Then the others need one too: in stage 3, all ranks gather the weights of a layer together, and in each stage,
        DeepSpeed sums gradients in the order of the backward pass, without comparing names.
        """
        return bool(self.sum_over_ranks(torch.tensor(len(batch.images), device=self.device)))

    @cached_property
    def _blank_image(self) -> PackedBatch:
        assert self._load_blank
        return self._load_blank().to(self.device)

    def call(self, function: Callable[[], None]) -> None:
        """See Strategy. In stage 3, DeepSpeed gathers the weights that the function uses."""
        if self._stage < 3:
            function()
        else:
            self._run(function)

    def _run(self, function: Callable[[], Any]) -> Any:
        kind = self.device.type
        dtype = torch.get_autocast_dtype(kind) if torch.is_autocast_enabled(kind) else None
        with torch.autocast(kind, enabled=False):  # DeepSpeed would disable it, and log a warning
            return self._engine()(function, dtype)

    def accumulate(self, *, last: bool) -> AbstractContextManager[None]:
        """See Strategy."""
        self._engine().set_gradient_accumulation_boundary(last)
        return nullcontext()

    def backward(self, loss: Tensor) -> None:
        """See Strategy."""
        self._running.backward(loss, scale_wrt_gas=False)

    def grad_norm(self) -> Tensor:
        """See Strategy. Returns infinity for a norm that is not finite."""
        from deepspeed.runtime.utils import combine_grad_norm_groups

        zero = self._running.optimizer
        zero.clip_grad = 0.0
        return combine_grad_norm_groups(zero._get_norm_groups()) if self._stage == 3 else zero.scaled_global_norm()

    def clip_gradients(self, max_norm: float, norm: Tensor) -> None:
        """See Strategy. DeepSpeed scales the gradients later, in its step."""
        self._running.optimizer.clip_grad = max_norm

    def optimizer_step(self) -> None:
        """See Strategy. DeepSpeed calls `_update_flat` for its flat tensors."""
        self._running.step()
        if self._stage == 3:  # otherwise, parameters without a new gradient would use the old one
            self._running.optimizer.grad_partitions_flat_buffer.zero_()

    def _update_flat(self, flats: list[Tensor]) -> None:
        """Updates the parameters in flat tensors. On all ranks, these contain parts of the same parameters."""
        found = [(flat, name, within) for flat in flats for name, within in self._parts[flat]]
        parts = {name: ParameterShard(flat.detach()[within], flat.grad[within]) for flat, name, within in found}
        self._sharded.step(parts, self.optimizer.param_groups)

    def train_only(self, names: frozenset[str]) -> None:
        """See Strategy."""
        super().train_only(names)
        self._sharded.train_only(names)

    def pieces(self) -> dict[str, Piece]:
        """See Strategy."""
        self._engine()
        trainable: list[tuple[str, Any]] = self.module.named_trainable_parameters()
        if self._stage < 3:
            weights = {f"model/{name}": parameter.detach() for name, parameter in trainable}
            return self._sharded.pieces() | select_rank_pieces(weights, rank=self.rank, world_size=self.world_size)
        return self._sharded.pieces() | {
            f"model/{name}": Piece(parameter.ds_tensor.detach().flatten()[:length], start, tuple(parameter.ds_shape))
            for name, parameter in trainable
            for start, length in [self._ranges[name]]
            if length
        }

    def get_local_weights(self) -> list[Tensor]:
        """See Strategy."""
        if self._stage < 3:
            return super().get_local_weights()
        trainable: list[tuple[str, Any]] = self.module.named_trainable_parameters()
        return [parameter.ds_tensor.detach() for _, parameter in trainable]

    def refresh_gathered_weights(self) -> None:
        """See Strategy. In stage 3, DeepSpeed keeps small weights gathered, and others if it needs them soon."""
        if self._stage < 3:
            return
        zero = self._running.optimizer
        zero.empty_partition_cache()
        if zero.persistent_parameters:
            zero.persistent_parameters[0].all_gather(zero.persistent_parameters)

    def load_state(self, state: Mapping[str, Tensor]) -> None:
        """See Strategy. Must be called before the first step."""
        trainable: list[tuple[str, Any]] = self.module.named_trainable_parameters()
        if self._stage == 3:
            check_weight_shapes({name: parameter.ds_shape for name, parameter in trainable}, state)
            for name, parameter in trainable:
                flat, within, (start, length) = self._locate(parameter)
                values = read_range(state, f"model/{name}", start, length)
                flat.detach()[within].copy_(values)
                parameter.ds_tensor.detach()[:length].copy_(values)  # the same memory without offloading
        else:
            assert self._running is None, "the engine has already copied the weights"
            restore_weights(trainable, state)
        self._engine()  # determines the ranges of this rank
        self._sharded.load(state)

    def _engine(self) -> Any:
        if self._running is None:
            self._start_engine()
        return self._running

    def _start_engine(self) -> None:
        deepspeed = init_deepspeed(self.device)
        trainable = self.module.named_trainable_parameters()
        frozen = [parameter.requires_grad_() for _, parameter in trainable if not parameter.requires_grad]
        zero_config = {**self._config["zero_optimization"]}
        for part in ("offload_optimizer", "offload_param"):
            if part in zero_config:  # copies from pageable memory are slow
                zero_config[part] = {"pin_memory": self.device.type == "cuda", **zero_config[part]}
        self._running, *_ = deepspeed.initialize(
            model=_Wrapped(self.module),
            optimizer=_UpdateHook([parameter for _, parameter in trainable], self._update_flat),
            config={**self._config, "zero_optimization": zero_config},
        )
        for parameter in frozen:
            parameter.requires_grad_(False)
        zero = self._running.optimizer
        if self._stage == 3 and not zero.offload_optimizer:
            # DeepSpeed 0.19.8 makes a second fp32 copy, because it compares a device with the name of a device.
            for copy, flat in zip(zero.fp32_partitioned_groups_flat, zero.fp16_partitioned_groups_flat, strict=True):
                copy.data = flat.data
        for name, parameter in trainable:
            flat, within, self._ranges[name] = self._locate(parameter)
            self._parts.setdefault(flat, []).append((name, within))
        self._sharded.set_ranges(self._ranges)

    def _locate(self, parameter: Any) -> tuple[Tensor, slice, tuple[int, int]]:
        """Returns this rank's part of a parameter: the flat tensor, the slice of it, and the index of the first element
        in the parameter with the number of elements."""
        zero = self._running.optimizer
        if self._stage == 3:  # equal parts, with zeros after the end
            group, offset, length = zero.grad_position[zero.get_param_id(parameter)]
            start = min(self.rank * length, parameter.ds_numel)
            length = min(length, parameter.ds_numel - start)
            return zero.fp32_partitioned_groups_flat[group], slice(offset, offset + length), (start, length)
        (flat,) = zero.single_partition_of_fp32_groups
        mapping = parameter._hp_mapping
        if mapping is None:
            return flat, slice(0), (0, 0)
        offset = mapping.hp_fragment_address.start
        part = mapping.lp_fragment_address
        return flat, slice(offset, offset + part.numel), (part.start, part.numel)


class _Wrapped(nn.Module):
    """The module that DeepSpeed wraps. Its forward pass calls a function, with the autocast settings of the caller."""

    def __init__(self, module: LossModule) -> None:
        super().__init__()
        self.loss = module

    def forward(self, function: Callable[[], Any], dtype: torch.dtype | None) -> Any:
        device = next(self.parameters()).device
        with torch.autocast(device.type, dtype, cache_enabled=False) if dtype else nullcontext():
            return function()


class _UpdateHook(torch.optim.Optimizer):
    """An optimizer for DeepSpeed's engine. It passes the flat tensors with gradients to `update` instead of changing
    them."""

    def __init__(self, parameters: list[nn.Parameter], update: Callable[[list[Tensor]], None]) -> None:
        super().__init__(parameters, {"lr": 0.0})
        self._update = update

    @torch.no_grad()
    def step(self, closure: None = None) -> None:
        """Called by DeepSpeed once per step."""
        self._update([flat for group in self.param_groups for flat in group["params"] if flat.grad is not None])


def init_deepspeed(device: torch.device) -> Any:
    """Imports deepspeed, and initializes it with the existing process group."""
    os.environ["LOCAL_RANK"] = str(device.index or 0)  # DeepSpeed sets this device as the current one
    if device.type == "cpu":
        os.environ["DS_ACCELERATOR"] = "cpu"  # read on import
    # DeepSpeed calls functions that PyTorch 2.13 has deprecated. Remove this when a release no longer does.
    warnings.filterwarnings("ignore", message="`torch.distributed", category=FutureWarning, module="torch")
    import deepspeed

    if not deepspeed.comm.is_initialized():
        # Its shared-memory collectives are only for inference, and would be compiled here.
        deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False
        with contextlib.redirect_stdout(io.StringIO()):
            deepspeed.init_distributed(dist_backend=dist.get_backend(), auto_mpi_discovery=False)
    return deepspeed

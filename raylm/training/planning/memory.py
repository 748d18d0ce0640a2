"""Estimates per-rank memory for each strategy.

Weights, gradients and optimizer state are sized from the parameter shapes; activations and the loss come from trace.py.
The peak is the largest total of live tensors during a step or model loading. It excludes Python, its libraries and
allocator fragmentation. benchmarks/plan_memory.py compares the estimates with real runs.
"""

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Any

from torch import nn

from raylm.config.conflicts import DEEPSPEED, find_conflict
from raylm.config.deepspeed import GATHER_LIMITS, MAX_GATHERED, build_deepspeed_config
from raylm.config.shared import ModelConfig
from raylm.config.train import TrainConfig
from raylm.config.trainer import DeepspeedConfig, FsdpConfig
from raylm.exporting.shards import choose_shard_bytes
from raylm.models.experts.quantized import Nf4Matrices
from raylm.models.gradient_checkpointing import list_storing_blocks
from raylm.models.load import build_meta_model
from raylm.models.nf4 import count_original_elements, find_quantizable_linears
from raylm.models.structure import get_decoder_blocks, get_untied_embeddings
from raylm.objectives.module import LossModule
from raylm.objectives.roles import make_teacher_use
from raylm.optim.build import allows_foreach
from raylm.optim.registry import get_optimizer_spec, supports_strategy
from raylm.trainer.strategies.deepspeed import select_rounded_matrices
from raylm.trainer.strategies.master_weights import list_block_matrices
from raylm.training.planning.optimizer_state import (
    estimate_sharded_optimizer_bytes,
    estimate_state_bytes,
    estimate_update_bytes,
)
from raylm.training.planning.trace import TracedMemory
from raylm.utils.dtypes import DTYPES

FP32 = 4
NF4 = 0.5 + 1 / 64 + 4 / (64 * 256)
"""Bytes per 4-bit element, including its share of the double-quantized scales (arXiv:2305.14314)."""
QUANTIZING_ON_CPU = 3.4
"""Memory that bitsandbytes needs to quantize a matrix on CPUs, as a multiple of its size in fp32. On GPUs it is 1."""
STRATEGY_VARIANTS: tuple[tuple[str, dict[str, Any]], ...] = (
    ("single", {}),
    ("ddp", {}),
    ("fsdp", {}),
    ("fsdp", {"reshard_after_forward": False}),
    ("fsdp", {"cpu_offload": True}),
    ("deepspeed", {"stage": 1}),
    ("deepspeed", {"stage": 2}),
    ("deepspeed", {"stage": 2, "offload_optimizer": True}),
    ("deepspeed", {"stage": 3}),
    ("deepspeed", {"stage": 3, "offload_optimizer": True, "offload_param": True}),
)
"""Strategies and their settings that every plan shows."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Memory:
    """Memory of one rank in bytes.

    Attributes:
        name: The strategy and its settings.
        chosen: Whether this is the configured strategy.
        weights: The rank's shards of the weights, including ZeRO-3's 16-bit copies.
        gradients: The rank's shards of the gradients.
        optimizer: The rank's shards of the optimizer state, including any second fp32 copy of the weights.
        activations: The activations of one micro-batch.
        loss: The memory for computing one micro-batch's loss.
        communication: Gathered weights and buffers.
        required: The weights, gradients and optimizer state that must be on the device.
        loading: Maximum while the model loads.
        peak: Maximum on the device at any time.
        host: Offloaded tensors, including the rounding of pinned memory, LISA's master weights, and online training's
            reference weights.
        exporting: Host memory of the export, which runs after the workers have ended.
    """

    name: str
    workers: int
    chosen: bool = True
    weights: int
    gradients: int
    optimizer: int
    activations: int
    loss: int
    communication: int
    required: int
    loading: int
    peak: int
    host: int
    exporting: int
    fits: bool = True


@dataclass(frozen=True, slots=True)
class _Buffers:
    """Sizes of a strategy's communication buffers in bytes.

    Attributes:
        gathered: Weights that are gathered at the same time.
        buckets: Buckets for reducing gradients.
        last_reduction: FSDP's weights and gradients outside of the decoder blocks, and a copy of these gradients.
        update: ZeRO-3's copy of a part of the gradients, for their norm or for the update.
    """

    gathered: int = 0
    buckets: int = 0
    last_reduction: int = 0
    update: int = 0


def format_strategy(config: TrainConfig) -> str:
    """Formats the strategy and its non-default settings as on the command line."""
    settings: dict[str, Any] = {}
    if config.strategy == "fsdp":
        settings = config.fsdp.model_dump(exclude_defaults=True)
    elif config.strategy == "deepspeed":
        zero = config.deepspeed
        settings = {"stage": zero.stage, **zero.model_dump(exclude_defaults=True, exclude={"config"})}
    return " ".join((config.strategy, *(f"{key}={str(value).lower()}" for key, value in settings.items())))


def list_strategy_variants(config: TrainConfig, *, on_gpu: bool) -> list[TrainConfig]:
    """Returns `config` itself, and a copy for each other entry of STRATEGY_VARIANTS that the run supports."""
    variants = [
        _replace_strategy(config, strategy, settings)
        for strategy, settings in STRATEGY_VARIANTS
        if (on_gpu or not settings.get("cpu_offload"))
        and not (strategy == "deepspeed" and find_conflict(config, adding=DEEPSPEED))
        and supports_strategy(config.optimizer.name, strategy)
    ]
    by_name = {format_strategy(variant): variant for variant in (*variants, config)}
    return list(by_name.values())


def estimate_file_bytes(config: TrainConfig, module: LossModule) -> tuple[int, int]:
    """Returns the size of a checkpoint and of the export."""
    trained = {name: parameter.shape for name, parameter in module.named_parameters() if parameter.requires_grad}
    state = estimate_state_bytes(config.optimizer, list(trained.values()), names=list(trained))
    weights = _count_bytes((parameter for _, parameter in module.named_trainable_parameters()), FP32)
    checkpoint = state + weights * (2 if config.training.ema_decay else 1)
    export = sum(count_original_elements(module).values()) * (FP32 if config.export.dtype == "fp32" else 2)
    return checkpoint, export


def _replace_strategy(config: TrainConfig, strategy: str, settings: dict[str, Any]) -> TrainConfig:
    return config.replace(
        {
            "cluster.num_workers": 1 if strategy == "single" else config.cluster.num_workers,
            "training.strategy": strategy,
            "fsdp": FsdpConfig(**settings) if strategy == "fsdp" else FsdpConfig(),
            "deepspeed": DeepspeedConfig(**settings) if strategy == "deepspeed" else DeepspeedConfig(),
        }
    )


def estimate_memory(
    config: TrainConfig, module: LossModule, traced: TracedMemory, *, precision: str, on_gpu: bool, accumulated: bool
) -> Memory:
    """Returns one rank's memory with the configured strategy.

    Args:
        module: The module on the meta device, with the same `requires_grad` as in a step.
        traced: The memory of the largest micro-batch with this strategy.
        accumulated: Whether a step can take several micro-batches, which then accumulate gradients.
    """
    blocks = get_decoder_blocks(module.model)
    is_fsdp = config.strategy == "fsdp"
    stage = _get_zero_stage(config)
    ranks = 1 if config.strategy == "single" else config.cluster.max_workers
    shards = config.fsdp.shard_size or ranks
    shards_weights = config.shards_weights
    shards_state = is_fsdp or stage > 0
    named_parameters = [(name, parameter) for name, parameter in module.named_parameters() if parameter.requires_grad]
    names = [name for name, _ in named_parameters]
    trained = [parameter for _, parameter in named_parameters]

    full_bytes = _count_bytes(module.parameters())
    parts = _compute_shard_shapes(module.parameters(), shards if shards_weights else 1, by_rows=is_fsdp)
    weights = sum(math.prod(part) * p.itemsize for part, p in zip(parts, module.parameters(), strict=True))
    rounded = (
        select_rounded_matrices(module, _build_engine_config(config, module, precision), precision) if stage else []
    )
    weights += _count_bytes(rounded, FP32 // 2) // shards
    if config.objective.teacher:
        teacher_json = make_teacher_use(config).config.model_dump_json()
        weights += _count_teacher_bytes(teacher_json, precision) // (shards if is_fsdp else 1)
    if config.method.quantized:
        saved = _count_nf4_savings(blocks)
        full_bytes -= saved
        weights -= saved // shards if shards_weights else saved
    shapes = _compute_shard_shapes(trained, shards if shards_state else 1, by_rows=not stage)
    gradients = _count_elements(shapes) * FP32
    exchanged = 0
    if stage:  # DeepSpeed's buffers include the blocks that LISA freezes
        trainable = [parameter for _, parameter in module.named_trainable_parameters()]
        gradients = _count_elements(_compute_shard_shapes(trainable, ranks, by_rows=False)) * FP32
    gathers_weights = shards_state and bool(get_optimizer_spec(config.optimizer.name).from_full_weight)
    if gathers_weights:
        optimizer, exchanged = estimate_sharded_optimizer_bytes(named_parameters, config, ranks)
    else:
        optimizer = estimate_state_bytes(config.optimizer, shapes, names=names)
    has_master_copy = stage in (1, 2) or (stage == 3 and config.deepspeed.offload_optimizer)
    optimizer += gradients * (has_master_copy + (config.training.ema_decay is not None))
    zero_gradients = 0
    if stage == 3 and has_master_copy:  # the copy has gradients of its own
        gradients *= 2
    elif stage == 3:  # from the end of a backward pass until the update, each frozen weight has a gradient of zeros
        zero_gradients = gradients - _count_elements(shapes) * FP32
        gradients += zero_gradients

    offloads_weights, offloads_state = get_offloading(config)
    device_weights = 0 if offloads_weights else weights
    device_gradients = 0 if offloads_state else gradients
    device_state = 0 if offloads_state else optimizer
    host = (weights - device_weights) + (gradients - device_gradients) + (optimizer - device_state)
    if config.fsdp.cpu_offload:
        host += _estimate_pinned_rounding(weights, parts) + _estimate_pinned_rounding(gradients, shapes)
    elif stage in (1, 2) and offloads_state:  # pinned buffers for sending the weights, and for accumulating gradients
        host += gradients * (1 + accumulated)
    if config.offloads_master_weights(precision):  # the active blocks' too, before the next blocks are selected
        matrices = [module.model.get_parameter(name) for names in list_block_matrices(module) for name in names]
        host += FP32 * sum(matrix.numel() for matrix in matrices) // shards
    if config.objective.compares_online:  # the reference weights, plus a backup of the current weights
        swapped = _count_bytes(parameter for _, parameter in module.named_trainable_parameters())
        host += 2 * swapped // (shards if shards_weights else 1)
    is_paged = on_gpu and get_optimizer_spec(config.optimizer.name).paged
    converted = is_fsdp and precision != "fp32" and not config.method.merges  # as in strategies/fsdp.py
    buffers = _estimate_buffers(config, module, blocks, precision, FP32 // 2 if converted or rounded else None)
    batch_peak = device_weights + device_state + buffers.gathered + traced.peak
    if stage == 3 or (shards_state and accumulated):
        batch_peak += device_gradients - (0 if accumulated else zero_gradients)
    if stage == 3:  # other strategies allocate their buckets after they have released the activations
        batch_peak += buffers.buckets
    loading = _estimate_loading_bytes(
        config, module, blocks, full_bytes=full_bytes, rank_bytes=weights, shards=shards, on_gpu=on_gpu
    )
    temporary = estimate_update_bytes(
        config.optimizer,
        dict(zip(names, [p.shape for p in trained] if gathers_weights else shapes, strict=True)),
        may_use_foreach=allows_foreach(parameter for _, parameter in module.named_trainable_parameters()),
        on_gpu=on_gpu and not offloads_state,
        in_buckets=gathers_weights,
    )
    host += temporary if offloads_state else 0
    device_temporary = 0 if offloads_state else temporary
    update_buffers = buffers.buckets + buffers.update + max(exchanged + device_temporary, buffers.last_reduction)
    update_peak = device_weights + device_gradients + device_state + update_buffers
    return Memory(
        name=format_strategy(config),
        workers=ranks,
        weights=weights,
        gradients=gradients,
        optimizer=optimizer,
        activations=traced.activations,
        loss=traced.loss,
        communication=buffers.gathered + buffers.buckets,
        required=device_weights + device_gradients + (0 if is_paged else device_state),
        loading=loading,
        peak=max(batch_peak, update_peak, loading),
        host=host + traced.offloaded,
        exporting=_estimate_export_bytes(config, module),
    )


def _estimate_loading_bytes(
    config: TrainConfig,
    module: LossModule,
    blocks: nn.ModuleList,
    *,
    full_bytes: int,
    rank_bytes: int,
    shards: int,
    on_gpu: bool,
) -> int:
    """Returns the peak memory while the model loads.

    Args:
        full_bytes: Size of all weights.
        rank_bytes: Size of the weights that one rank keeps.
    """
    if _get_zero_stage(config) == 3:  # converts one parameter's shard at a time
        return rank_bytes + max(_count_bytes([parameter]) for parameter in module.parameters()) // shards
    quantizing = 0
    if config.method.quantized:
        quantizing = max(_estimate_quantizing_bytes(config, block, on_gpu=on_gpu) for block in blocks)
    if config.strategy != "fsdp":
        return full_bytes + quantizing
    # FSDP loads the parts outside of the blocks, then one block at a time, mostly in bf16.
    inside = {id(p) for p in blocks.parameters()}
    outside_bytes = _count_bytes((p for p in module.parameters() if id(p) not in inside), FP32 // 2)
    block_bytes = max(_count_bytes(block.parameters(), FP32 // 2) for block in blocks)
    return max(outside_bytes + outside_bytes // shards, rank_bytes + (quantizing or block_bytes))


def _estimate_quantizing_bytes(config: TrainConfig, block: nn.Module, *, on_gpu: bool) -> int:
    """Returns the memory for quantizing a block, one linear module or expert at a time. FSDP shards it afterwards."""
    stacks = [part for part in block.modules() if isinstance(part, Nf4Matrices)]
    sizes = [linear.weight.numel() for linear in find_quantizable_linears(block).values()]
    largest = max([0, *sizes, *(stack.shape[1:].numel() for stack in stacks)]) * FP32
    unsharded = sum(_count_bytes(stack.parameters()) for stack in stacks) if config.shards_weights else 0
    return unsharded + (largest if on_gpu else round(largest * QUANTIZING_ON_CPU))


@cache
def _count_teacher_bytes(config_json: str, precision: str) -> int:
    """Returns the size of the weights of a teacher, without reading them."""
    model = build_meta_model(ModelConfig.model_validate_json(config_json))
    return _count_bytes(model.parameters(), FP32 if precision == "fp32" else FP32 // 2)


def _estimate_buffers(
    config: TrainConfig, module: LossModule, blocks: nn.ModuleList, precision: str, gathered_bytes: int | None
) -> _Buffers:
    """Returns the sizes of the strategy's communication buffers.

    Args:
        gathered_bytes: Bytes per element of gathered blocks. Default: as in the parameters.
    """
    stage = _get_zero_stage(config)
    if config.strategy in ("single", "ddp"):
        return _Buffers()
    inside = {id(p) for p in blocks.parameters()}
    outside = [p for p in module.parameters() if id(p) not in inside]
    sizes = [_count_bytes(block.parameters(), gathered_bytes) for block in blocks]
    in_use = _count_bytes(outside) + 2 * max(sizes)  # the current block and the next one
    if config.strategy == "fsdp":
        kept = 0 if config.fsdp.reshard_after_forward else sum(sizes)
        embedding, head = get_untied_embeddings(module.model)
        if embedding and head:  # only the output layer stays gathered, in the data type of the blocks
            outside = [p for p in outside if p is not embedding.weight and p is not head.weight]
            in_use = _count_bytes(outside) + 2 * max(sizes) + _count_bytes([head.weight], gathered_bytes)
        reduced = [*outside, embedding.weight] if embedding else outside
        sent_bytes = DTYPES[config.fsdp.choose_reduce_precision(precision, config.cluster.max_workers)].itemsize
        last_reduction = _count_bytes(outside) + _count_bytes(
            (p for p in reduced if p.requires_grad), FP32 + sent_bytes
        )
        return _Buffers(gathered=in_use + kept, last_reduction=last_reduction)
    engine_config = _build_engine_config(config, module, precision)
    zero_settings = engine_config["zero_optimization"]
    sent_bytes = DTYPES[engine_config["communication_data_type"]].itemsize
    bucket_size = int(zero_settings["reduce_bucket_size"])
    if stage < 3:  # these stages fill their buckets in fp32, and send a converted copy
        num_trained = sum(p.numel() for p in module.parameters() if p.requires_grad)
        copy_bytes = 0 if sent_bytes == FP32 else sent_bytes
        num_buckets = 2 if zero_settings.get("overlap_comm") else 1
        return _Buffers(buckets=min(bucket_size, num_trained) * (num_buckets * FP32 + copy_bytes))
    num_gathered = max(int(zero_settings.get(name, MAX_GATHERED)) for name in GATHER_LIMITS)
    live = max(in_use, num_gathered * FP32) + _count_saved_weight_bytes(config, blocks, precision)
    live = min(live, _count_bytes(outside) + sum(sizes))
    update = _estimate_zero_update_bytes(config, module, int(zero_settings["sub_group_size"]))
    return _Buffers(gathered=max(in_use, live), buckets=bucket_size * sent_bytes, update=update)


def _build_engine_config(config: TrainConfig, module: LossModule, precision: str) -> dict[str, Any]:
    hidden_size = module.model.config.get_text_config().hidden_size
    return build_deepspeed_config(config, hidden_size=hidden_size, precision=precision)


def _count_saved_weight_bytes(config: TrainConfig, blocks: nn.ModuleList, precision: str) -> int:
    """Returns the size of the gathered matrices that ZeRO-3 can't free, because blocks without checkpointing save them
    for the backward pass. The 16-bit forms of trained matrices are saved too, but count as activations."""
    saving = list_storing_blocks(blocks, config.training)
    return _count_bytes(
        p for block in saving for p in block.parameters() if p.ndim > 1 and p.dtype == DTYPES[precision]
    )


def _estimate_zero_update_bytes(config: TrainConfig, module: LossModule, sub_group_size: int) -> int:
    """Returns the largest copy of gradients that ZeRO-3 makes on the device: one shard in fp64 for the norm, or one
    sub-group for the update. A sub-group takes whole shards until it reaches `sub_group_size` elements."""
    if config.deepspeed.offload_optimizer:
        return 0
    trainable = [parameter for _, parameter in module.named_trainable_parameters()]
    sizes = [size for (size,) in _compute_shard_shapes(trainable, config.cluster.max_workers, by_rows=False)]
    sub_groups = [0]
    for size in sizes:
        if sub_groups[-1] >= sub_group_size:
            sub_groups.append(0)
        sub_groups[-1] += size
    return max(2 * max(sizes), *sub_groups) * FP32


def _estimate_export_bytes(config: TrainConfig, module: LossModule) -> int:
    """Returns the host memory that an export needs: one output file twice, plus fp32 copies of the largest weight.

    A frozen weight takes one copy, a trained weight two, and a weight with an adapter to merge four.
    """
    from peft.tuners.tuners_utils import BaseTunerLayer

    adapters = (part for part in module.modules() if isinstance(part, BaseTunerLayer))
    adapted = {weight for part in adapters for weight in part.get_base_layer().parameters()}
    sizes = count_original_elements(module)
    total = sum(sizes.values()) * (FP32 if config.export.dtype == "fp32" else 2)
    largest = max(size * (4 if weight in adapted else 1 + weight.requires_grad) for weight, size in sizes.items())
    return 2 * choose_shard_bytes(total) + FP32 * largest


def _get_zero_stage(config: TrainConfig) -> int:
    return config.deepspeed.stage if config.strategy == "deepspeed" else 0


def get_offloading(config: TrainConfig) -> tuple[bool, bool]:
    """Returns whether weights are in host memory, and whether gradients and optimizer state are."""
    if config.strategy == "deepspeed":
        return config.deepspeed.offload_param, config.deepspeed.offload_optimizer
    return (config.fsdp.cpu_offload,) * 2


def _estimate_pinned_rounding(num_bytes: int, shapes: Sequence[Sequence[int]]) -> int:
    """Returns what PyTorch adds to `num_bytes` of FSDP's offloaded shards by rounding each up to a power of two.

    Unlike DeepSpeed, FSDP pins new gradients in every step, so `avoid_pinned_rounding` would slow it down.
    """
    sizes = [math.prod(shape) for shape in shapes]
    added = sum(2 ** (size - 1).bit_length() - size for size in sizes)
    return num_bytes * added // sum(sizes)


def _count_nf4_savings(blocks: nn.ModuleList) -> int:
    linear = {part.weight for block in blocks for part in find_quantizable_linears(block).values()}
    return round(sum(weight.numel() * (weight.itemsize - NF4) for weight in linear if not weight.requires_grad))


def _compute_shard_shapes(parameters: Iterable[nn.Parameter], ranks: int, *, by_rows: bool) -> list[tuple[int, ...]]:
    """Returns the shape of the largest shard of each parameter. FSDP shards by rows, DeepSpeed by elements."""
    if by_rows:
        return [(math.ceil(p.shape[0] / ranks), *p.shape[1:]) for p in parameters]
    return [(math.ceil(p.numel() / ranks),) for p in parameters]


def _count_elements(shapes: Iterable[Sequence[int]]) -> int:
    return sum(map(math.prod, shapes))


def _count_bytes(parameters: Iterable[nn.Parameter], size: int | None = None) -> int:
    """Returns the parameters' total bytes, at `size` bytes per element if given, or else in their own dtypes."""
    return sum(p.numel() * (size or p.itemsize) for p in parameters)

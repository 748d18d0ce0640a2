"""Estimates the memory of one rank, for each strategy.

The sizes of weights, gradients and optimizer state are computed from the shapes of the parameters, those of activations
and the loss by trace.py. The peak is the maximum size of all live tensors during a step or while the model loads. It
does not include the program itself and fragmentation of the allocator. benchmarks/plan_memory.py compares the estimates
with real runs.
"""

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache
from typing import Any

from torch import nn

from raylm.config.deepspeed import deepspeed_config
from raylm.config.shared import ModelConfig
from raylm.config.train import TrainConfig
from raylm.config.trainer import DeepspeedConfig, FsdpConfig
from raylm.models.export.shards import choose_shard_bytes
from raylm.models.load import build_meta_model
from raylm.models.structure import get_decoder_blocks, get_untied_embeddings
from raylm.objectives.module import LossModule
from raylm.objectives.roles import make_teacher_use
from raylm.optim.registry import get_optimizer_spec, supports_strategy
from raylm.planning.optimizer_state import estimate_sharded_optimizer_bytes, estimate_state_bytes
from raylm.planning.trace import TracedMemory, trace_micro_batch

FP32 = 4
NF4 = 0.5 + 1 / 64 + 4 / (64 * 256)
"""Bytes of a 4-bit element with its share of the scales, which are quantized too (arXiv:2305.14314)."""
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

    weights, gradients, optimizer: the rank's shards. A second fp32 copy of the weights counts as optimizer state.
    activations, loss: for one micro-batch. communication: gathered weights and buffers. loading: maximum while the
    model loads. peak: maximum on the device at any time. host: offloaded tensors, and the copy for writing a
    checkpoint. exporting: additional host memory of rank 0 while it exports the model.
    """

    name: str
    workers: int
    chosen: bool
    weights: int
    gradients: int
    optimizer: int
    activations: int
    loss: int
    communication: int
    loading: int
    peak: int
    host: int
    exporting: int
    fits: bool


def format_strategy(config: TrainConfig) -> str:
    """Returns the strategy and its settings in the form of the command line, without defaults."""
    settings: dict[str, Any] = {}
    if config.strategy == "fsdp":
        settings = config.fsdp_or_default.model_dump(exclude_defaults=True)
    elif config.strategy == "deepspeed":
        zero = config.deepspeed_or_default
        settings = {"stage": zero.stage, **zero.model_dump(exclude_defaults=True, exclude={"config"})}
    return " ".join((config.strategy, *(f"{key}={str(value).lower()}" for key, value in settings.items())))


def estimate_memory_by_strategy(
    module: LossModule,
    config: TrainConfig,
    *,
    tokens: int,
    loss_tokens: int,
    sequences: int,
    precision: str,
    on_gpu: bool,
    limit_bytes: int,
) -> tuple[Memory, ...]:
    """Returns the memory of one rank for the configuration, and for each of LAYOUTS that it supports.

    module: on the meta device, with the same `requires_grad` as in a step. tokens, loss_tokens, sequences: size of a
    micro-batch. on_gpu: whether the device has separate memory. limit_bytes: memory of a rank on the device.
    """
    blocks = list(get_decoder_blocks(module.model))
    with_zero = config if config.strategy == "deepspeed" else _with_strategy(config, "deepspeed", {})
    hidden_size = module.model.config.get_text_config().hidden_size
    zero_settings = deepspeed_config(with_zero, hidden_size=hidden_size)["zero_optimization"]

    @cache
    def trace(scattered: bool, accumulated: bool, converted: bool) -> TracedMemory:
        return trace_micro_batch(
            module,
            tokens=tokens,
            loss_tokens=loss_tokens,
            sequences=sequences,
            precision=precision,
            accumulated=accumulated,
            scattered=[p for block in blocks for p in block.parameters()] if scattered else (),
            converted=converted,
        )

    configs = [
        _with_strategy(config, strategy, settings)
        for strategy, settings in STRATEGY_VARIANTS
        if (on_gpu or not settings.get("cpu_offload"))
        and not (config.method.quantized and strategy == "deepspeed")
        and supports_strategy(config.optimizer.name, strategy)
    ]
    layouts = {format_strategy(one): one for one in configs} | {format_strategy(config): config}
    rows = (
        _estimate_memory(
            one, module, blocks, trace, zero_settings, precision=precision, on_gpu=on_gpu, chosen=one is config
        )
        for one in layouts.values()
    )
    return tuple(replace(row, fits=row.peak + (0 if on_gpu else row.host) <= limit_bytes) for row in rows)


def _with_strategy(config: TrainConfig, strategy: str, settings: dict[str, Any]) -> TrainConfig:
    return config.model_copy(
        update={
            "training": config.training.model_copy(update={"strategy": strategy}),
            "fsdp": FsdpConfig(**settings) if strategy == "fsdp" else None,
            "deepspeed": DeepspeedConfig(**settings) if strategy == "deepspeed" else None,
        }
    )


def _estimate_memory(
    config: TrainConfig,
    module: LossModule,
    blocks: Sequence[nn.Module],
    trace: Callable[[bool, bool, bool], TracedMemory],
    zero_settings: Mapping[str, Any],
    *,
    precision: str,
    on_gpu: bool,
    chosen: bool,
) -> Memory:
    is_fsdp = config.strategy == "fsdp"
    stage = _zero_stage(config)
    ranks = 1 if config.strategy == "single" else config.cluster.max_workers
    shards = config.fsdp_or_default.shard_size or ranks
    shards_weights = config.shards_weights
    shards_state = is_fsdp or stage > 0
    named = [(name, parameter) for name, parameter in module.named_parameters() if parameter.requires_grad]
    names = [name for name, _ in named]
    trained = [parameter for _, parameter in named]

    full = _bytes(module.parameters())
    parts = _shapes(module.parameters(), shards if shards_weights else 1, by_rows=is_fsdp)
    weights = sum(math.prod(part) * p.itemsize for part, p in zip(parts, module.parameters(), strict=True))
    if config.objective.teacher:
        weights += _teacher_bytes(make_teacher_use(config).config, precision) // (shards if is_fsdp else 1)
    if config.method.quantized:
        saved = _saved_by_nf4(blocks)
        full -= saved
        weights -= saved // shards if shards_weights else saved
    shapes = _shapes(trained, shards if shards_state else 1, by_rows=not stage)
    gradients = _elements(shapes) * FP32
    exchanged = 0
    if stage:  # DeepSpeed's buffers include the blocks that LISA freezes
        gradients = _elements(_shapes([p for _, p in module.named_trainable_parameters()], ranks, by_rows=False)) * FP32
    if shards_state and get_optimizer_spec(config.optimizer.name).from_full_weight:
        optimizer, exchanged = estimate_sharded_optimizer_bytes(named, config, ranks)
    else:
        optimizer = estimate_state_bytes(config.optimizer, shapes, names=names)
    has_master_copy = stage in (1, 2) or (stage == 3 and config.deepspeed_or_default.offload_optimizer)
    optimizer += gradients * (has_master_copy + (config.training.ema_decay is not None))

    offloads_weights, offloads_state = _offloads(config)
    held = ((weights, offloads_weights), (gradients, offloads_state), (optimizer, offloads_state))
    host = sum(size for size, is_offloaded in held if is_offloaded)
    if config.checkpoint.asynchronous:
        host += (
            _bytes(trained) + estimate_state_bytes(config.optimizer, [p.shape for p in trained], names=names)
        ) // shards
    held_weights, held_gradients, held_state = (0 if is_offloaded else size for size, is_offloaded in held)
    converted = is_fsdp and precision != "fp32" and not config.method.merges  # as in strategies/fsdp.py
    gathered, buckets, sent = _buffers(config, module, blocks, zero_settings, FP32 // 2 if converted else None)
    accumulated = config.gradient_accumulation_steps(ranks) > 1
    traced = trace(is_fsdp or stage > 1, accumulated, converted)
    in_pass = held_weights + held_state + gathered + traced.peak
    keeps_copies = config.strategy in ("single", "ddp") and accumulated and precision != "fp32"
    if keeps_copies and config.training.gradient_checkpointing:  # otherwise, `traced` contains the converted weights
        in_pass += _bytes((p for block in blocks for p in block.parameters() if p.requires_grad), FP32 // 2)
    if stage == 3 or (shards_state and accumulated):
        in_pass += held_gradients
    if stage == 3:  # other strategies allocate their buckets after they have released the activations
        in_pass += buckets
    largest = max(parameter.numel() for block in blocks for parameter in block.parameters()) * FP32
    quantizing = round(largest * (1 if on_gpu else QUANTIZING_ON_CPU)) if config.method.quantized else 0
    loading = full + quantizing
    if stage == 3:  # loads one parameter at a time, in fp32
        loading = weights + max(_bytes([parameter]) for parameter in module.parameters())
    elif is_fsdp:  # loads the parts outside of the blocks, then one block at a time, mostly in bf16
        inside = {id(p) for block in blocks for p in block.parameters()}
        rest = _bytes((p for p in module.parameters() if id(p) not in inside), FP32 // 2)
        block = max(_bytes(block.parameters(), FP32 // 2) for block in blocks)
        loading = max(rest + rest // shards, weights + (quantizing or block))
    in_update = held_weights + held_gradients + held_state + buckets + max(exchanged, sent)
    return Memory(
        name=format_strategy(config),
        workers=ranks,
        chosen=chosen,
        weights=weights,
        gradients=gradients,
        optimizer=optimizer,
        activations=traced.activations,
        loss=traced.loss,
        communication=gathered + buckets,
        loading=loading,
        peak=max(in_pass, in_update, loading),
        host=host,
        exporting=_exporting(config, module),
        fits=True,
    )


@cache
def _teacher_bytes(section: ModelConfig, precision: str) -> int:
    """Returns the size of the weights of a teacher, without reading them."""
    model = build_meta_model(section)
    return _bytes(model.parameters(), FP32 if precision == "fp32" else FP32 // 2)


def _buffers(
    config: TrainConfig,
    module: LossModule,
    blocks: Sequence[nn.Module],
    zero_settings: Mapping[str, Any],
    gathered_bytes: int | None,
) -> tuple[int, int, int]:
    """Returns the sizes of gathered weights, of buckets for reducing gradients, and of tensors for the last reduction
    of FSDP: weights and gradients outside of the blocks, and a copy of these gradients.

    gathered_bytes: bytes per element of gathered blocks. Default: as in the parameters.
    """
    stage = _zero_stage(config)
    trained = _bytes(p for p in module.parameters() if p.requires_grad)
    if config.strategy in ("single", "ddp"):
        return 0, 0, 0
    inside = {id(p) for block in blocks for p in block.parameters()}
    outside = [p for p in module.parameters() if id(p) not in inside]
    sizes = [_bytes(block.parameters(), gathered_bytes) for block in blocks]
    in_use = _bytes(outside) + 2 * max(sizes)  # the current block and the next one
    if config.strategy == "fsdp":
        kept = 0 if config.fsdp_or_default.reshard_after_forward else sum(sizes)
        embedding, head = get_untied_embeddings(module.model)
        if embedding:  # only the output layer stays gathered, in the data type of the blocks
            outside = [p for p in outside if p is not embedding.weight and p is not head.weight]
            in_use = _bytes(outside) + 2 * max(sizes) + _bytes([head.weight], gathered_bytes)
        reduced = [*outside, embedding.weight] if embedding else outside
        return in_use + kept, 0, _bytes(outside) + 2 * _bytes(p for p in reduced if p.requires_grad)
    bucket = int(zero_settings["reduce_bucket_size"]) * FP32
    if stage < 3:
        return 0, min(bucket, trained) * (2 if zero_settings.get("overlap_comm") else 1), 0
    # ZeRO-3 releases gathered weights only beyond a number of parameters.
    limits = (zero_settings.get(f"stage3_max_{name}", 10**9) for name in ("live_parameters", "reuse_distance"))
    return max(in_use, min(_bytes(outside) + sum(sizes), int(min(limits)) * FP32)), bucket, 0


def _exporting(config: TrainConfig, module: LossModule) -> int:
    """Bytes that an export takes: a file and its copy, and copies of the largest weight in fp32. There is one copy of
    frozen weights, two of trained ones, and four of those that an adapter is merged into."""
    from peft.tuners.tuners_utils import BaseTunerLayer

    adapters = (part for part in module.modules() if isinstance(part, BaseTunerLayer))
    adapted = {weight for part in adapters for weight in part.get_base_layer().parameters()}
    total = sum(parameter.numel() for parameter in module.parameters()) * (FP32 if config.export.dtype == "fp32" else 2)
    largest = max(w.numel() * (4 if w in adapted else 1 + w.requires_grad) for w in module.parameters())
    return 2 * choose_shard_bytes(total) + FP32 * largest


def _zero_stage(config: TrainConfig) -> int:
    return config.deepspeed_or_default.stage if config.strategy == "deepspeed" else 0


def _offloads(config: TrainConfig) -> tuple[bool, bool]:
    """Returns whether weights are in host memory, and whether gradients and optimizer state are."""
    if config.strategy == "deepspeed":
        return config.deepspeed_or_default.offload_param, config.deepspeed_or_default.offload_optimizer
    return (config.fsdp_or_default.cpu_offload,) * 2


def _saved_by_nf4(blocks: Iterable[nn.Module]) -> int:
    linear = [part.weight for block in blocks for part in block.modules() if isinstance(part, nn.Linear)]
    return round(sum(weight.numel() * (weight.itemsize - NF4) for weight in linear if not weight.requires_grad))


def _shapes(parameters: Iterable[nn.Parameter], ranks: int, *, by_rows: bool) -> list[tuple[int, ...]]:
    """Returns the shape of the largest shard of each parameter. FSDP shards by rows, DeepSpeed by elements."""
    if by_rows:
        return [(-(-p.shape[0] // ranks), *p.shape[1:]) for p in parameters]
    return [(-(-p.numel() // ranks),) for p in parameters]


def _elements(shapes: Iterable[Sequence[int]]) -> int:
    return sum(map(math.prod, shapes))


def _bytes(parameters: Iterable[nn.Parameter], size: int | None = None) -> int:
    """Returns the size of parameters. size: bytes per element. Default: in the parameters' own data type."""
    return sum(p.numel() * (size or p.itemsize) for p in parameters)

"""`raylm plan`: estimates a run's steps, time and memory before it starts.

It doesn't start Ray or read the weights, and checks the settings, model and files just as a real run would.
"""

import math
from functools import partial

import torch

from raylm.config.train import TrainConfig
from raylm.data.estimate import DatasetEstimate, estimate_dataset
from raylm.errors import ConfigError
from raylm.models.attention.packed import resolve_attention
from raylm.models.attention.sparse import has_sparse_attention
from raylm.models.experts.quantized import replace_with_nf4_experts
from raylm.models.gradient_checkpointing import resolve_checkpointing
from raylm.models.load import build_meta_model, read_stored_dtype
from raylm.models.nf4 import count_original_elements, quantize_weights
from raylm.models.precision import convert_weights
from raylm.models.prepare import prepare_model
from raylm.models.structure import get_decoder_blocks, unwrap_model
from raylm.objectives.module import LossModule
from raylm.training.checks.cluster import check_device
from raylm.training.data.auto_steps import choose_steps, describe_choice
from raylm.training.data.datasets import check_validation_sets
from raylm.training.data.run_length import plan_order, warn_about_run_length
from raylm.training.passes import (
    estimate_passes,
    find_obstacle,
    make_pass_options,
    warn_about_idle_workers,
    warn_about_small_passes,
    warn_about_split_turns,
)
from raylm.training.planning.duration import Duration, count_extra_flops, estimate_duration
from raylm.training.planning.gradient_checkpointing import Setting, advise_checkpointing
from raylm.training.planning.hardware import PROCESS_BYTES, find_hardware
from raylm.training.planning.lisa import convert_parked_matrices, freeze_inactive_blocks
from raylm.training.planning.memory import Memory, estimate_memory_by_strategy, format_strategy
from raylm.training.planning.plan import Plan
from raylm.training.resolve import ResolvedRun
from raylm.utils.device import resolve_precision


def plan_training(
    resolved: ResolvedRun,
    *,
    tokens_per_second: float | None = None,
    memory_gib: float | None = None,
) -> Plan:
    """Returns the plan of a run on the cluster that it would use, or on this machine.

    Args:
        tokens_per_second: Measured throughput of all ranks. Without it, the duration is a range.
        memory_gib: Memory per rank. Default: the GPU's VRAM, or an equal share of a node's memory.

    Raises:
        RaylmError: For every problem that would stop the run before it starts.
    """
    _check_options(tokens_per_second, memory_gib)
    config = resolved.config
    source = resolved.tokenizer
    if config.objective.is_online:
        raise ConfigError(
            "objective.name",
            f"{config.objective.name} cannot be planned, because completion lengths aren't known in advance.",
            "Measure a few steps instead: raylm train FILE training.max_steps=3.",
        )
    hardware = find_hardware(config.cluster, memory_gib)
    device = hardware.device
    limit = hardware.limit_bytes
    on_gpu = device.type == "cuda"
    is_gpu_assumed = on_gpu and not torch.cuda.is_available()
    check_device(config, on_gpu=on_gpu)
    if is_gpu_assumed and config.training.precision == "auto":
        precision = "bf16"
    else:
        precision = resolve_precision(config.training.precision, device)
    data = estimate_dataset(config.data.train, config.data, source, where="data.train")
    data.report.check_kind("data.train", config.objective)
    requested = config
    config = choose_steps(requested, data.table, scale=data.scale)
    if config.data.eval:
        evaluated = estimate_dataset(config.data.eval, config.data, source, where="data.eval")
        if evaluated.exact:
            check_validation_sets(config, evaluated.table)
    workers = config.cluster.max_workers
    config = resolve_checkpointing(config, device)
    module, trainable = build_meta_module(config, precision)
    obstacle = find_obstacle(config, unwrap_model(module.model))
    warn_about_split_turns(config, data.tokenized, obstacle)
    order = plan_order(config, data.table, scale=data.scale)
    options = make_pass_options(config, module.model.config, shares_prefixes=not obstacle)
    passes = estimate_passes(data.tokenized, order, options)
    warn_about_small_passes(data.tokenized, order, options)
    steps = order.num_steps
    if data.source != "beginning":  # else the number of steps is unknown
        warn_about_run_length(config, steps)
        warn_about_idle_workers(config, data.tokenized, order)
    tokens_per_step = data.scale * data.table.sum_weighted(data.table.lengths) / max(1, order.steps_per_epoch[0])
    tokens = round(tokens_per_step * steps)
    flops = module.count_flops(tokens=passes.computed_ratio, loss_tokens=data.loss_token_ratio)
    if tokens_per_second is None:
        extra_flops = count_extra_flops(module, config, data.table.lengths, computed_ratio=passes.computed_ratio)
        paid_flops = (flops + extra_flops) * tokens / (1 - passes.idle_ratio)
        duration = estimate_duration(paid_flops, device, precision=precision, workers=workers)
    else:
        duration = Duration.from_throughput(tokens, tokens_per_second)
    longest = _estimate_longest(config, data)
    pass_tokens = max(options.max_tokens, longest)
    micro_batch_tokens = math.ceil(pass_tokens / config.training.sequence_parallel_size)
    examples_per_rank = math.ceil(order.global_batch_size / options.world_size)
    fits_one_round = examples_per_rank == 1 or examples_per_rank * longest <= options.max_tokens
    mean_length = round(data.table.lengths.sum() / max(1, len(data.table.lengths)))
    estimate_memory = partial(
        estimate_memory_by_strategy,
        tokens=micro_batch_tokens,
        loss_tokens=max(1, round(micro_batch_tokens * data.loss_token_ratio), passes.max_tree_labels),
        sequences=max(1, micro_batch_tokens // max(1, mean_length)),
        accumulated=data.num_examples < data.num_sequences or not fits_one_round,
        precision=precision,
        limit_bytes=limit,
        on_gpu=on_gpu,
    )

    def estimate_with_checkpointing(setting: Setting) -> Memory:
        variant = config.replace_checkpointing(setting)
        variant_module, _ = build_meta_module(variant, precision)
        return estimate_memory(variant_module, variant, alternatives=())[0]

    memory = estimate_memory(module, config)
    chosen = next(estimate for estimate in memory if estimate.chosen)
    advice = advise_checkpointing(
        config, unwrap_model(module.model), chosen, estimate_with_checkpointing, on_gpu=on_gpu, limit_bytes=limit
    )
    rank_bytes = PROCESS_BYTES + chosen.host
    if not on_gpu:
        rank_bytes += chosen.peak
    return Plan(
        model=config.model.path,
        method=config.training.method,
        strategy=format_strategy(config),
        workers=workers,
        device=device.type,
        precision=precision,
        parameters=sum(count_original_elements(module).values()),
        trainable_parameters=trainable,
        data_source=data.source,
        rejected=dict(data.report.rejected_by_reason),
        sequences=data.num_sequences,
        examples=data.num_examples,
        steps_per_epoch=order.steps_per_epoch,
        steps=steps,
        tokens=tokens,
        computed_tokens=round(tokens * passes.computed_ratio),
        sharing_obstacle=obstacle,
        global_batch_size=order.global_batch_size,
        pass_tokens=pass_tokens,
        idle_ratio=passes.idle_ratio,
        auto_settings=describe_choice(requested, config, has_auto_rate=resolved.has_auto_rate),
        tokens_per_step=round(tokens_per_step),
        loss_token_ratio=data.loss_token_ratio,
        flops_per_token=flops,
        flops=flops * tokens,
        duration=duration,
        gradient_checkpointing=config.training.gradient_checkpointing,
        checkpointing_advice=advice,
        limit_bytes=limit,
        limit_source=hardware.limit_source,
        memory=memory,
        node_workers=hardware.node_workers,
        node_bytes=max(hardware.node_workers * rank_bytes, chosen.exporting),
        node_limit_bytes=hardware.node_limit_bytes,
    )


def build_meta_module(config: TrainConfig, precision: str) -> tuple[LossModule, int]:
    """Returns the module of a training step on the meta device, and the number of parameters that the run
    trains. With QLoRA, the experts are quantized, but not the linear modules: memory.py computes their size."""
    model = build_meta_model(config.model, scores=config.objective.spec.scores)
    model.to(read_stored_dtype(config.model, download=False))
    attention = "sdpa" if has_sparse_attention(model.config) else "segments"
    model.set_attn_implementation(resolve_attention(attention, torch.device("cpu")))
    model.config.use_cache = False
    # After a trace of a compiled block, PyTorch would never compile its code again in this process.
    training = config.training.model_copy(update={"compile": False})
    with torch.device("meta"):
        model = prepare_model(model, config.model_copy(update={"training": training}))
        if config.method.quantized:
            replace_with_nf4_experts(get_decoder_blocks(model))
        module = LossModule(model)
    quantize_weights(model, torch.device("meta"))
    convert_weights(module.model, precision)
    trainable = sum(parameter.numel() for _, parameter in module.named_trainable_parameters())
    if config.training.method == "lisa":
        freeze_inactive_blocks(module, config.lisa.num_active_layers)
        convert_parked_matrices(module, config, precision)
    return module, trainable


def _estimate_longest(config: TrainConfig, data: DatasetEstimate) -> int:
    """Returns the tokens in the longest example. Rows that weren't read are assumed to be up to 4 times as long."""
    longest = int(data.table.lengths.max(initial=1))
    if data.exact or longest == config.data.chunk_len:
        return longest
    return min(4 * longest, config.sequences_per_example * config.max_seq_len)


def _check_options(tokens_per_second: float | None, memory_gib: float | None) -> None:
    for name, value in (("tokens_per_second", tokens_per_second), ("memory_gib", memory_gib)):
        if value is not None and not 1e-6 <= value <= 1e15:
            raise ConfigError(name, f"{value} is not between 1e-6 and 1e15.")

"""`raylm plan`: estimates a run's steps, time and memory before it starts.

It doesn't start Ray or read the weights, and checks the settings, model and files just as a real run would.
"""

import math
from collections.abc import Iterator
from dataclasses import replace

import torch

from raylm.config.train import TrainConfig
from raylm.data.batching.micro_batches import PackingOptions
from raylm.data.batching.sampler import BatchOrder
from raylm.data.inspection.estimate import estimate_dataset
from raylm.data.tokenization.table import TokenTable
from raylm.errors import ConfigError
from raylm.models.nf4 import count_original_elements
from raylm.models.structure import get_decoder_blocks, unwrap_model
from raylm.trainer.micro_batches import (
    PackingEstimate,
    estimate_packing,
    find_obstacle,
    make_packing_options,
    warn_about_small_micro_batches,
    warn_about_split_turns,
)
from raylm.training.checks.cluster import check_device
from raylm.training.data.datasets import check_validation_sets, make_prompt_options
from raylm.training.data.idle_workers import warn_about_idle_workers
from raylm.training.data.overlap import select_validation_rows
from raylm.training.data.steps import choose_steps, describe_choice, plan_order, warn_about_run_length
from raylm.training.data.workload import MicroBatchShape, Workload, choose_micro_batch_tokens
from raylm.training.planning.advice import advise_settings, list_overrides
from raylm.training.planning.decide import decide
from raylm.training.planning.duration import Duration, count_extra_flops, estimate_duration
from raylm.training.planning.hardware import PROCESS_BYTES, Machines, find_planned_machines
from raylm.training.planning.layout import is_refused
from raylm.training.planning.memory import Memory, format_strategy, list_strategy_variants
from raylm.training.planning.network import warn_about_network
from raylm.training.planning.plan import Plan
from raylm.training.planning.search import LayoutEstimate, search_layouts
from raylm.training.resolve import ResolvedRun

_BATCH_GROWTH = 4
_MIN_ADVISED_SAVING = 0.3
"""A larger batch means fewer steps, so it's only worth mentioning for a long prefix."""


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
    prompts = make_prompt_options(resolved) if config.objective.is_online else None
    machines = find_planned_machines(config, memory_gib)
    on_gpu = machines.use_gpu
    device = torch.device("cuda", 0) if on_gpu else torch.device("cpu")
    check_device(config, on_gpu=on_gpu)
    data = estimate_dataset(resolved.open_train(prompts))
    data.report.check_kind("data.train", config.objective)
    resolved.check_long_rows(data.report, "data.train", is_partial=not data.exact)
    if config.data.eval:
        evaluated = estimate_dataset(resolved.open_eval(prompts), is_validation=True)
        resolved.check_long_rows(evaluated.report, "data.eval", is_partial=not evaluated.exact)
        if evaluated.exact:
            check_validation_sets(config, evaluated.table)
        if data.exact and (left_out := select_validation_rows(config, evaluated.table, data.table)):
            data = replace(data, table=data.table.take(~left_out.find(data.table)))
    chosen_steps = choose_steps(config, data.table, scale=data.scale)
    order = plan_order(chosen_steps, data.table, scale=data.scale)
    workload = Workload(data.table, order, is_complete=data.exact, has_grown_length=resolved.has_grown_length)
    decision = decide(resolved, chosen_steps, workload, machines)
    requested = decision.asked
    best = decision.estimate or search_layouts(requested, workload, machines)  # which then raises the reason
    refused = is_refused(best, workload)
    chosen_config = decision.choices.apply(requested)
    config = chosen_config.replace({"training.compile": False})  # it's also tried with other strategies
    workers = config.cluster.max_workers
    precision = best.estimator.precision
    module = best.estimator.module
    obstacle = find_obstacle(config, unwrap_model(module.model))
    sharing_advice = ""
    if prompts:  # the rollouts aren't known yet
        packing = PackingEstimate(computed_ratio=1.0, idle_ratio=0.0)
        tokens_per_step = workload.count_step_tokens(config)
    else:
        warn_about_split_turns(config, data.table, obstacle)
        options = make_packing_options(config, module.model.config, shares_prefixes=not obstacle, on_gpu=on_gpu)
        packing = estimate_packing(data.table, order, options)
        if not obstacle and packing.computed_ratio == 1:
            sharing_advice = _advise_larger_batch(data.table, order, options)
        warn_about_small_micro_batches(data.table, order, options)
        tokens_per_step = data.scale * data.table.sum_weighted(data.table.lengths) / max(1, order.steps_per_epoch[0])
    steps = order.num_steps
    warn_about_run_length(config, steps)
    warn_about_idle_workers(config, data.table, order)
    warn_about_network(best, workload)
    tokens = round(tokens_per_step * steps)
    flops = module.count_flops(tokens=packing.computed_ratio, loss_tokens=1 if prompts else data.loss_token_ratio)
    if tokens_per_second is None:
        extra_flops = count_extra_flops(module, config, data.table.lengths, computed_ratio=packing.computed_ratio)
        paid_flops = (flops + extra_flops) * tokens / (1 - packing.idle_ratio)
        rank_tokens = tokens_per_step * packing.computed_ratio / workers
        micro_batches = steps * math.ceil(rank_tokens / workload.describe_micro_batch(config).tokens)
        passes = micro_batches * len(get_decoder_blocks(module.model))
        duration = estimate_duration(paid_flops, device, precision=precision, workers=workers, block_passes=passes)
    else:
        duration = Duration.from_throughput(tokens, tokens_per_second)
    traced = workload.describe_micro_batch(
        requested.replace_auto(micro_batch_tokens=choose_micro_batch_tokens(requested, workload.table, on_gpu=on_gpu))
    )
    memory = tuple(_compare_strategies(config, best, workload, traced))
    chosen = next(row for row in memory if row.chosen)
    best = replace(best, memory=chosen)
    fitting_settings = {} if best.has_room() else advise_settings(requested, workload, machines)
    return Plan(
        model=config.model.path,
        method=config.training.method,
        strategy=format_strategy(config),
        workers=workers,
        device=device.type,
        precision=precision,
        parameters=sum(count_original_elements(module).values()),
        trainable_parameters=best.estimator.num_trainable,
        data_source=data.source,
        rejected=dict(data.report.rejected_by_reason),
        sequences=data.num_sequences,
        examples=data.num_examples,
        steps_per_epoch=order.steps_per_epoch,
        steps=steps,
        tokens=tokens,
        computed_tokens=round(tokens * packing.computed_ratio),
        sharing_obstacle=obstacle,
        sharing_advice=sharing_advice,
        global_batch_size=order.global_batch_size,
        micro_batch_tokens=workload.count_micro_batch_tokens(config),
        idle_ratio=packing.idle_ratio,
        auto_settings=describe_choice(resolved.requested, chosen_config, on_gpu=on_gpu),
        tokens_per_step=round(tokens_per_step),
        loss_token_ratio=data.loss_token_ratio,
        flops_per_token=flops,
        flops=flops * tokens,
        duration=duration,
        gradient_checkpointing=config.training.gradient_checkpointing,
        limit_bytes=best.limit_bytes,
        limit_source=_describe_limit(machines, chosen.workers, is_given=memory_gib is not None),
        memory=memory,
        engine=best.engine,
        is_online=config.objective.is_online,
        node_workers=machines.count_node_workers(chosen.workers),
        node_bytes=max(best.node_bytes, chosen.exporting),
        node_limit_bytes=0 if memory_gib else machines.host_bytes,
        fitting_settings=" ".join(list_overrides(fitting_settings)),
        caveat=best.caveat,
        is_refused=refused,
        may_widen_precision=resolved.config.training.precision == "auto" and precision != "fp32",
    )


def _advise_larger_batch(table: TokenTable, order: BatchOrder, options: PackingOptions) -> str:
    """Returns what prefix sharing would save with a larger batch, or "" if that's little."""
    larger = _BATCH_GROWTH * max(order.global_batch_size, options.world_size)
    batch_size = min(larger, len(order.list_examples(table, epoch=0)))
    if batch_size <= order.global_batch_size:
        return ""
    saving = 1 - estimate_packing(table, replace(order, global_batch_size=batch_size), options).computed_ratio
    if saving < _MIN_ADVISED_SAVING:
        return ""
    return f"global_batch_size={batch_size} would save {saving:.0%} of the tokens, but take fewer steps"


def _compare_strategies(
    config: TrainConfig, best: LayoutEstimate, workload: Workload, traced: MicroBatchShape
) -> Iterator[Memory]:
    """Yields each strategy's memory estimate. Unlike `search_layouts`, it always includes activations."""
    on_gpu = best.machines.use_gpu
    if best.has_room(share=1):  # an elastic run is planned at its minimum size, but refused only at its maximum
        config = replace(best.layout, num_workers=best.memory.workers).apply(config)
    tokens = workload.describe_micro_batch(config).tokens
    evaluated = workload.describe_evaluation(config)
    for variant in list_strategy_variants(config, on_gpu=on_gpu):
        accumulated = workload.accumulates(variant)
        memory = best.estimator.estimate(
            variant, traced, tokens=tokens, accumulated=accumulated, on_gpu=on_gpu, evaluated=evaluated
        )
        fits = replace(best, memory=memory).peak_bytes <= best.limit_bytes
        yield replace(memory, chosen=variant is config, fits=fits)


def _describe_limit(machines: Machines, workers: int, *, is_given: bool) -> str:
    if machines.gpu:
        return "given" if is_given else machines.gpu.name
    source = "given" if is_given else f"a node's memory divided by {machines.count_node_workers(workers)}"
    return f"{source}, minus {PROCESS_BYTES / 2**30:.2f} for Python and its libraries"


def _check_options(tokens_per_second: float | None, memory_gib: float | None) -> None:
    for name, value in (("tokens_per_second", tokens_per_second), ("memory_gib", memory_gib)):
        if value is not None and not 1e-6 <= value <= 1e15:
            raise ConfigError(name, f"{value} is not between 1e-6 and 1e15.")

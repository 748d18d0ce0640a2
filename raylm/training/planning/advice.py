"""Finds the smallest change of settings with which a run fits. `search_layouts` checks each candidate."""

from collections.abc import Iterator
from dataclasses import replace
from itertools import product

from raylm.config.deepspeed import find_inherited_settings
from raylm.config.load import load_config
from raylm.config.names import list_advised_names
from raylm.config.train import TrainConfig
from raylm.config.trainer import MIN_AUTO_MICRO_BATCH_TOKENS
from raylm.errors import RaylmError
from raylm.models.load import load_model_config
from raylm.optim.checks import check_optimizer_use
from raylm.optim.registry import get_optimizer_spec
from raylm.trainer.methods.base import load_method
from raylm.training.data.workload import Workload
from raylm.training.planning.hardware import PROCESS_BYTES, Machines
from raylm.training.planning.search import MARGIN, LayoutEstimate, search_layouts

Settings = dict[str, str]
"""Command-line overrides."""

_MIN_SEQ_LEN = 512
_MAX_DROPPED_SHARE = 0.05
"""A lower `max_seq_len` is only advised if it costs at most this share of the rows."""
_MAX_NODES = 8


def advise_settings(config: TrainConfig, workload: Workload, machines: Machines) -> Settings:
    """Returns overrides that make the run fit, preferably with memory to spare. Empty if nothing fits."""
    tight: list[Settings] = []
    for settings, candidate in _list_fitting(config, workload, machines):
        if candidate.has_room():
            return settings
        tight.append(settings)
    return tight[0] if tight else {}


def advise_after_failure(
    config: TrainConfig, workload: Workload, machines: Machines, tried: TrainConfig, *, on_host: bool
) -> Settings:
    """Returns overrides that need less memory than `tried`, which ran out of memory even if its plan said it fit."""
    fewest_tokens = max(MIN_AUTO_MICRO_BATCH_TOKENS, workload.find_longest(config))
    if workload.count_micro_batch_tokens(tried) > fewest_tokens and on_host != machines.use_gpu:
        return {"training.micro_batch_tokens": str(fewest_tokens)}
    failed = search_layouts(tried, workload, machines, traces_cpu=True)
    if failed.estimator.trace_error:  # the advice would overlook whatever saves activations
        return {}
    if machines.gpu and not on_host:
        num_bytes = min(failed.limit_bytes, round((1 - MARGIN) * failed.peak_bytes))
        machines = replace(machines, gpu=replace(machines.gpu, memory_bytes=num_bytes))
    else:
        tensor_bytes = failed.node_bytes - machines.count_node_workers(failed.memory.workers) * PROCESS_BYTES
        if not tensor_bytes:
            return {}
        num_bytes = min(machines.host_bytes, failed.node_bytes - round(MARGIN * tensor_bytes))
        machines = replace(machines, host_bytes=num_bytes)
    found = next(_list_fitting(config, workload, machines), None)
    if not found:
        return {}
    settings, candidate = found
    if config.rollout and failed.engine.is_shared and not candidate.engine.is_shared:
        settings["rollout.num_engines"] = str(config.rollout.min_engines)
    # Left at `auto`, these would be chosen for the memory that the machines claim to have.
    return settings | {
        "cluster.num_workers": str(candidate.memory.workers),
        "training.strategy": candidate.config.strategy,
        "training.micro_batch_tokens": str(candidate.config.training.micro_batch_limit),
    }


def remove_strategy_sections(config: TrainConfig) -> Settings:
    """Returns overrides that remove the FSDP and DeepSpeed settings, but keep a DeepSpeed file's other choices."""
    removed = {section: "null" for section in ("fsdp", "deepspeed") if section in config.model_fields_set}
    return removed | find_inherited_settings(config)


def list_overrides(settings: Settings) -> list[str]:
    """Returns settings as they're typed on a command line."""
    names = list_advised_names(TrainConfig)
    return [f"{names.get(key, key)}={value}" for key, value in settings.items()]


def _list_fitting(
    config: TrainConfig, workload: Workload, machines: Machines
) -> Iterator[tuple[Settings, LayoutEstimate]]:
    for change, split in product(_list_alternatives(config, workload, machines), _list_engine_splits(config, machines)):
        settings = change | split
        try:
            changed = load_config(TrainConfig, config, list_overrides(settings))
            check_optimizer_use(changed)
            candidate = search_layouts(changed, workload, machines, traces_cpu=True)
        except RaylmError:  # it conflicts with another setting, or with the model
            continue
        if candidate.has_room(share=1):
            yield settings, candidate


def _list_engine_splits(config: TrainConfig, machines: Machines) -> Iterator[Settings]:
    """Yields empty overrides first, then each engine tensor-parallel size that leaves a GPU for a worker."""
    yield {}
    if config.rollout and machines.engine_gpu_bytes:
        num_heads = getattr(load_model_config(config.model).get_text_config(), "num_attention_heads", 1)
        for size in (2, 4, 8):
            has_gpus = config.rollout.min_engines * size < sum(machines.total_gpus) and size <= machines.total_gpus[0]
            if has_gpus and num_heads % size == 0:
                yield {"rollout.engine.tensor_parallel_size": str(size)}


def _list_alternatives(config: TrainConfig, workload: Workload, machines: Machines) -> Iterator[Settings]:
    """Yields changes that don't affect results first, then leaner methods, and finally a lower `max_seq_len` too."""
    freed = _free_layout(config)
    savings: list[Settings] = [{}]
    checkpointing = config.training.gradient_checkpointing
    if checkpointing is not True and not (checkpointing == "auto" and machines.use_gpu):
        savings.append({"training.gradient_checkpointing": "true"})
    if machines.use_gpu:
        savings.append({"training.gradient_checkpointing": "offload"})
    yield from (freed | saving for saving in savings)
    if machines.can_grow and machines.total_gpus:
        for num_nodes in range(2, _MAX_NODES + 1):
            yield freed | {"cluster.num_workers": str(num_nodes * machines.total_gpus[0])}
    methods = [*load_method(config).list_leaner_settings(), *_list_leaner_methods(config)]
    yield from (freed | method | saving for method in methods for saving in savings)
    seq_len = workload.find_longest(config) // config.sequences_per_example // 2
    lengths = workload.table.lengths + (config.rollout.completion_tokens if config.rollout else 0)
    while seq_len >= _MIN_SEQ_LEN and (lengths > seq_len).mean() <= _MAX_DROPPED_SHARE:
        yield from (freed | method | savings[-1] | {"data.max_seq_len": str(seq_len)} for method in ({}, *methods))
        seq_len //= 2


def _free_layout(config: TrainConfig) -> Settings:
    """Returns the overrides that leave the workers, the strategy and the micro-batch size to `auto`."""
    training = config.training
    settings = remove_strategy_sections(config)
    if config.cluster.num_workers != "auto" and training.sequence_parallel_size == 1:
        settings["cluster.num_workers"] = "auto"
    if training.strategy != "auto":
        settings["training.strategy"] = "auto"
    if training.micro_batch_limit > MIN_AUTO_MICRO_BATCH_TOKENS:
        settings["training.micro_batch_tokens"] = "auto"
    return settings


def _list_leaner_methods(config: TrainConfig) -> Iterator[Settings]:
    removed = {"lisa": "null"} if "lisa" in config.model_fields_set else {}
    if "rank" in get_optimizer_spec(config.optimizer.name).options:  # an alternative to adapters
        removed |= {"optimizer.name": "adamw", "optimizer.options": "{}"}
    if not config.method.adapter and config.optimizer.learning_rate != "auto":  # adapters need a much higher rate
        removed["optimizer.learning_rate"] = "auto"
    if config.training.freeze:
        removed["training.freeze"] = "[]"
    if not config.method.merges:
        yield {"training.method": "lora", **removed}
    if config.method.trains_blocks and not config.method.quantized:
        yield {"training.method": "qlora", **removed}

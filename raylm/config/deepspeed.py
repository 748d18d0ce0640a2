"""Reads the user's DeepSpeed file, and builds the configuration for `deepspeed.initialize`.

A file supplies the ZeRO stage, offloading, precision, the schedule's shape and ZeRO tuning. Batch sizes, the optimizer
and the schedule's numbers come only from raylm's settings, so a file that sets them gets an error with the settings to
use instead. Only keys from a fixed list reach DeepSpeed, because others would change what a step computes.
"""

import json
import logging
import re
from collections.abc import Mapping, Sequence
from typing import Any

from pydantic import JsonValue, ValidationError

from raylm.config.base import flatten, flatten_settings, read_scalars
from raylm.config.train import TrainConfig
from raylm.config.trainer import DeepspeedConfig
from raylm.errors import ConfigError
from raylm.storage.urls import to_local_path
from raylm.utils.formatting import format_command

logger = logging.getLogger(__name__)

AUTO = "auto"
SUB_GROUP_SIZE = 100_000_000
"""Number of gradients that ZeRO-3 copies at a time for the update. DeepSpeed's own default, 1e9, takes 3.7 GiB."""
GATHER_LIMITS = ("stage3_max_reuse_distance", "stage3_max_live_parameters")
"""Keys for how many parameters ZeRO-3 keeps for reuse, and how many it prefetches. Either can gather a whole model."""
MAX_GATHERED = 1_000_000_000
"""DeepSpeed's default for both limits, and raylm's cap: files are tuned for 16-bit weights, but ours take fp32."""
NO_CLIPPING = 1e30
"""The `optimizer.max_grad_norm` for `gradient_clipping: 0`, which disables clipping."""
_ZERO = "zero_optimization."
_OFFLOADED = ("offload_optimizer", "offload_param")
_PASSED_ON = {
    _ZERO: {
        "allgather_bucket_size",
        "allgather_partitions",
        "contiguous_gradients",
        "log_trace_cache_warnings",
        "overlap_comm",
        "reduce_bucket_size",
        "reduce_scatter",
        "round_robin_gradients",
        "stage3_max_live_parameters",
        "stage3_max_reuse_distance",
        "stage3_model_persistence_threshold",
        "stage3_module_granularity_threshold",
        "stage3_param_persistence_threshold",
        "stage3_prefetch_bucket_size",
        "sub_group_size",
    },
    "": {"comms_logger", "dump_state", "flops_profiler", "memory_breakdown", "steps_per_print", "wall_clock_breakdown"},
}
"""Keys that are passed to DeepSpeed, by the prefix of their section. It also accepts them without `stage3_`."""
_WITHOUT_EFFECT = (
    # raylm writes checkpoints, exports and metrics itself, and recomputes activations itself.
    f"{_ZERO}gather_",
    f"{_ZERO}stage3_gather_",
    f"{_ZERO}elastic_checkpoint",
    "checkpoint.",
    "tensorboard.",
    "wandb.",
    "csv_monitor.",
    "activation_checkpointing.",
    # raylm scales the loss and builds the optimizer itself.
    "fp16.",
    "bf16.",
    "zero_allow_untested_optimizer",
    "zero_force_ds_cpu_optimizer",
    # DeepSpeed does not read these.
    "comms_config.",
    "monitor_config.",
    "$schema",
    "_",
    # Only offloading to NVMe uses these.
    "aio.",
    *(
        f"{_ZERO}{kind}.{option}"
        for kind in _OFFLOADED
        for option in ("nvme_path", "buffer_", "max_in_cpu", "pipeline", "fast_init")
    ),
)
"""Beginnings of the dotted keys that are accepted and ignored."""
_NEUTRAL_VALUES = {
    f"{_ZERO}offload_optimizer.ratio": 1,
    f"{_ZERO}zero_hpz_partition_size": 1,
    f"{_ZERO}ignore_unused_parameters": True,
    "data_types.grad_accum_dtype": "fp32",
    "gradient_predivide_factor": 1,
    "tensor_parallel.autotp_size": 1,
}
"""Dotted key -> the only supported value. For other unknown keys, that is false, 0 or null."""
_CHOICES = {
    "communication_data_type": ("bf16", "fp32"),  # fp16 would need loss scaling
    "torch_autocast.dtype": ("bfloat16", "torch.bfloat16", "bf16"),
    **{f"{_ZERO}{kind}.device": ("cpu", "none") for kind in _OFFLOADED},
}
"""Dotted key -> its supported values in lower case."""
_READ = {
    "torch_autocast.enabled",
    *(_ZERO + name for name in ("stage", "cpu_offload", "cpu_offload_param")),
    *(f"{_ZERO}{kind}.pin_memory" for kind in _OFFLOADED),
}
"""The other dotted keys that take effect."""
_ACCUMULATION = "gradient_accumulation_steps"
_MICRO_BATCH = "train_micro_batch_size_per_gpu"
_HYPERPARAMETERS = ("train_batch_size", _MICRO_BATCH, _ACCUMULATION, "gradient_clipping", "optimizer", "scheduler")
"""Top-level keys whose values belong in raylm's settings."""
_COUNTERPARTS = {
    "train_batch_size": "training.global_batch_size",
    "optimizer.params.lr": "optimizer.learning_rate",
    "optimizer.params.weight_decay": "optimizer.weight_decay",
    **{
        f"optimizer.params.{name}": f"optimizer.options.{name}"
        for name in ("betas", "eps", "amsgrad", "momentum", "nesterov")
    },
    "scheduler.params.warmup_max_lr": "optimizer.learning_rate",  # replaces the optimizer's, as in DeepSpeed
    "scheduler.params.warmup_num_steps": "schedule.warmup_steps",
    "scheduler.params.warmup_type": "schedule.warmup_type",
    "scheduler.params.cos_min_ratio": "schedule.min_ratio",
}
"""Dotted key -> the setting that takes the same value."""
_OPTIMIZERS = ("adagrad", "adam", "adamw", "lamb", "lion", "muon", "sgd")
_SCHEDULES: dict[str, tuple[str, dict[str, float]]] = {
    "WarmupLR": ("constant", {}),
    "WarmupDecayLR": ("linear", {"warmup_max_lr": 1e-3}),
    "WarmupCosineLR": ("cosine", {"cos_min_ratio": 1e-4}),
}
"""DeepSpeed's scheduler -> `schedule.name`, and the defaults specific to that scheduler."""


def derive_deepspeed_settings(tree: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the settings that `deepspeed.config` adds, by dotted key: the file's content, the strategy, and the
    stage, offloading, precision and schedule unless the user has set them. `auto` and null count as not set.

    Args:
        tree: The user's settings before validation.

    Raises:
        ConfigError: The file cannot be read.
    """
    section = tree.get("deepspeed")
    if not isinstance(section, Mapping):
        return {}
    try:
        source = DeepspeedConfig(config=section.get("config")).config
    except ValidationError:  # the validation of the full configuration reports it
        return {}
    if source is None:
        return {}
    content = _read_json(source) if isinstance(source, str) else source
    user = {key: read_scalars(value, {Any}) for key, value in flatten(tree).items() if value not in (None, AUTO)}
    derived = {"training.strategy": "deepspeed", **_read_settings(content)}
    asks_for_zero = "training.strategy" in user or any(user.get(f"deepspeed.{kind}") for kind in _OFFLOADED)
    if not content.get("zero_optimization") and not asks_for_zero:
        derived["deepspeed.stage"] = 0
    stage = (derived | user).get("deepspeed.stage", DeepspeedConfig().stage)
    if stage != 3:  # like DeepSpeed, ignore offloading that the stage doesn't have
        derived.pop("deepspeed.offload_param", None)
    if stage == 0:
        derived.pop("deepspeed.offload_optimizer", None)
    return {name: value for name, value in derived.items() if name not in user} | {"deepspeed.config": content}


def forget_replaced_json(tree: dict[str, Any], overrides: Mapping[str, Any]) -> None:
    """Removes the stage and offloading that a stored run got from its DeepSpeed file, if the overrides name a new file.
    Otherwise they would count as the user's choice. Changes `tree` in place."""
    section = tree.get("deepspeed")
    is_replaced = any(key.startswith("deepspeed.config") and value for key, value in flatten(overrides).items())
    if not (is_replaced and isinstance(section, dict) and isinstance(section.get("config"), Mapping)):
        return
    former = _read_settings(read_scalars(section["config"], {Any}))
    if not section["config"].get("zero_optimization") and read_scalars(section.get("stage"), {Any}) == 0:
        former["deepspeed.stage"] = 0
    for name in ("stage", *_OFFLOADED):
        value = former.get(f"deepspeed.{name}", DeepspeedConfig.model_fields[name].default)
        if read_scalars(section.get(name), {Any}) == value:
            del section[name]


def check_deepspeed_json(config: TrainConfig) -> None:
    """Raises ConfigError if `deepspeed.config` needs a feature that raylm lacks, or sets hyperparameters. Warns if the
    run overrides the file's stage, offloading, precision or schedule, and logs the limits that it caps."""
    values = _flatten_json(_get_content(config))
    hyperparameters = {key: value for key, value in values.items() if key.partition(".")[0] in _HYPERPARAMETERS}
    unsupported = {
        key: value for key, value in values.items() if not (key in hyperparameters or _is_supported(key, value))
    }
    if unsupported:
        problem = f"raylm does not support {_format_settings(unsupported)}."
        raise ConfigError("deepspeed.config", problem, "Remove these keys. See docs/multi-gpu.md#your-deepspeed-file.")
    _check_hyperparameters(hyperparameters, config)
    if overridden := find_overridden_settings(config):
        logger.warning("deepspeed.config: the run overrides the file with %s.", _format_settings(overridden))
    if config.shards_weights and (capped := _cap_gather_limits(values)):
        logger.info("deepspeed.config: capped at %s, because gathered weights take fp32.", _format_settings(capped))


def find_overridden_settings(config: TrainConfig) -> dict[str, JsonValue]:
    """Returns the run's settings that differ from what its DeepSpeed file says, by dotted key."""
    actual = flatten_settings(config)
    return {name: actual[name] for name, value in _read_settings(_get_content(config)).items() if actual[name] != value}


def find_inherited_settings(config: TrainConfig) -> dict[str, str]:
    """Returns the precision and schedule that a run would lose without its DeepSpeed file, by dotted key."""
    actual = flatten_settings(config)
    names = [name for name in _read_settings(_get_content(config)) if not name.startswith("deepspeed.")]
    return {name: str(actual[name]) for name in names}


def build_deepspeed_config(config: TrainConfig, *, hidden_size: int, precision: str) -> dict[str, Any]:
    """Returns the configuration for `deepspeed.initialize`.

    Args:
        hidden_size: The model's width, which determines the size of the buckets.
        precision: The run's resolved precision. Gradients are sent in it, unless the file says otherwise.
    """
    deepspeed = config.deepspeed
    content = _get_content(config)
    values = _flatten_json(content)
    zero: dict[str, Any] = {
        "stage": deepspeed.stage,
        # With the size of small models, every few tensors would need a collective.
        "reduce_bucket_size": max(hidden_size**2, 5_000_000),
        "stage3_prefetch_bucket_size": hidden_size**2 * 9 // 10,
        "stage3_param_persistence_threshold": hidden_size * 10,
        "sub_group_size": SUB_GROUP_SIZE,
        **{name: values[_ZERO + name] for name in sorted(_PASSED_ON[_ZERO]) if _ZERO + name in values},
        **_cap_gather_limits(values),
    }
    for kind in _OFFLOADED:
        if getattr(deepspeed, kind):
            zero[kind] = {"device": "cpu"}
            if f"{_ZERO}{kind}.pin_memory" in values:
                zero[kind]["pin_memory"] = values[f"{_ZERO}{kind}.pin_memory"]
    return {
        "steps_per_print": None,
        **{key: value for key, value in content.items() if key in _PASSED_ON[""] and value != AUTO},
        # DeepSpeed requires these, but raylm scales the loss and decides where a step ends.
        _MICRO_BATCH: 1,
        _ACCUMULATION: 1,
        "communication_data_type": values.get("communication_data_type", precision).lower(),
        "zero_optimization": zero,
        "zero_allow_untested_optimizer": True,
        "zero_force_ds_cpu_optimizer": False,
    }


def _cap_gather_limits(values: Mapping[str, Any]) -> dict[str, int]:
    """Returns replacements for the limits that a file sets too high."""
    return {name: MAX_GATHERED for name in GATHER_LIMITS if float(values.get(_ZERO + name) or 0) > MAX_GATHERED}


def _read_json(path: str) -> dict[str, Any]:
    try:
        content = json.loads(to_local_path(path).read_text())
    except (OSError, ValueError) as error:
        raise ConfigError("deepspeed.config", f"{path} cannot be read as JSON: {error}.", "Check the path.") from None
    if not isinstance(content, dict):
        raise ConfigError("deepspeed.config", f"{path} is not a JSON object.")
    return content


def _get_content(config: TrainConfig) -> Mapping[str, Any]:
    content = config.deepspeed.config or {}
    assert not isinstance(content, str), "load_config reads the file"
    return content


def _flatten_json(content: Mapping[str, Any]) -> dict[str, Any]:
    """Returns a JSON by dotted key, without `auto` values and disabled sections. Keys have one of their spellings."""
    values = {}
    for key, value in flatten(content).items():
        with_prefix = f"stage3_{key.removeprefix(_ZERO)}"
        if key.startswith(_ZERO) and with_prefix in _PASSED_ON[_ZERO]:
            key = _ZERO + with_prefix
        values[re.sub(r"^bfloat16\.", "bf16.", key)] = value
    disabled = tuple(key.removesuffix("enabled") for key in values if key.endswith(".enabled") and not values[key])
    disabled += tuple(key.removesuffix("disable") for key in values if key.endswith(".disable") and values[key])
    return {
        key: value
        for key, value in values.items()
        if value != AUTO and (key.endswith(".enabled") or not key.startswith(disabled))
    }


def _read_settings(content: Mapping[str, Any]) -> dict[str, JsonValue]:
    """Returns the stage, offloading, precision and schedule that a file states, as raylm settings."""
    values = _flatten_json(content)
    settings: dict[str, JsonValue] = {}
    if f"{_ZERO}stage" in values:
        settings["deepspeed.stage"] = values[f"{_ZERO}stage"]
    for kind, former_name in zip(_OFFLOADED, ("cpu_offload", "cpu_offload_param"), strict=True):
        if device := values.get(f"{_ZERO}{kind}.device"):
            settings[f"deepspeed.{kind}"] = str(device).lower() == "cpu"
        elif _ZERO + former_name in values:
            settings[f"deepspeed.{kind}"] = bool(values[_ZERO + former_name])
    if values.get("bf16.enabled") or values.get("torch_autocast.enabled"):
        settings["training.precision"] = "bf16"
    elif values.get("fp16.enabled"):
        settings["training.precision"] = "fp16"
    elif "bf16.enabled" in values:
        settings["training.precision"] = "fp32"
    if schedule := _SCHEDULES.get(str(values.get("scheduler.type"))):
        settings["schedule.name"] = schedule[0]
    if warmup_type := values.get("scheduler.params.warmup_type"):
        settings["schedule.warmup_type"] = warmup_type
    return settings


def _is_supported(key: str, value: JsonValue) -> bool:
    if key in _NEUTRAL_VALUES:
        return value == _NEUTRAL_VALUES[key]
    if key in _CHOICES:
        return str(value).lower() in _CHOICES[key]
    is_passed_on = key.partition(".")[0] in _PASSED_ON[""] or key.removeprefix(_ZERO) in _PASSED_ON[_ZERO]
    return not value or is_passed_on or key in _READ or key.startswith(_WITHOUT_EFFECT)


def _check_hyperparameters(values: Mapping[str, JsonValue], config: TrainConfig) -> None:
    """Raises ConfigError with the settings to use, unless the file only repeats what the run does anyway.

    Accumulation steps never pass: their meaning changes with the number of workers, as in a sweep or a resumed run.
    """
    accepted: dict[str, Sequence[JsonValue]] = {
        "train_batch_size": [config.training.global_batch_size],
        _MICRO_BATCH: [] if _has_only_micro_batch(config) else [values.get(_MICRO_BATCH)],
        "gradient_clipping": [config.optimizer.max_grad_norm],
        "optimizer.type": ["AdamW", "adamw", "Adam", "adam"] if config.optimizer.name == "adamw" else [],
        "optimizer.params.adam_w_mode": [True],
        "optimizer.params.torch_adam": [True, False],
        "scheduler.type": list(_SCHEDULES),
        "scheduler.params.warmup_type": ["linear", "log"],
        "scheduler.params.warmup_min_lr": [0],
        "scheduler.params.warmup_min_ratio": [0],
        "scheduler.params.last_batch_iteration": [-1],
    }
    if all(value is None or value in accepted.get(key, ()) for key, value in values.items()):
        return
    keys = dict.fromkeys(key.partition(".")[0] for key in values)
    settings, untranslated = _translate_hyperparameters(values, config)
    remedy = f"Remove {', '.join(keys)} from the file."
    if settings:
        remedy += f" To keep the values, set `{_format_settings(settings)}`."
    if untranslated:
        remedy += f" For {', '.join(untranslated)}, see docs/multi-gpu.md#your-deepspeed-file."
    raise ConfigError("deepspeed.config", "the file can't set batch sizes, the optimizer or the schedule.", remedy)


def _has_only_micro_batch(config: TrainConfig) -> bool:
    """Returns whether the micro-batch size would decide the size of a step. Otherwise, it means nothing to raylm."""
    return _get_content(config).keys().isdisjoint({"train_batch_size", _ACCUMULATION})


def _translate_hyperparameters(
    values: Mapping[str, JsonValue], config: TrainConfig
) -> tuple[dict[str, JsonValue], list[str]]:
    """Returns the settings that replace a file's hyperparameters, and the keys that have no such setting."""
    rest = dict(values)
    settings: dict[str, JsonValue] = {}
    steps = rest.pop(_ACCUMULATION, 1 if _MICRO_BATCH in rest and _has_only_micro_batch(config) else None)
    size = rest.pop(_MICRO_BATCH, 1)
    if isinstance(steps, int) and isinstance(size, int):
        num_replicas = config.cluster.max_workers // config.training.sequence_parallel_size
        settings["training.global_batch_size"] = steps * size * num_replicas
    if "gradient_clipping" in rest:
        settings["optimizer.max_grad_norm"] = rest.pop("gradient_clipping") or NO_CLIPPING
    if str(rest.get("optimizer.type")).lower() in _OPTIMIZERS:
        name = str(rest.pop("optimizer.type")).lower()
        is_decoupled = rest.pop("optimizer.params.adam_w_mode", True)  # DeepSpeed's Adam is AdamW by default
        settings["optimizer.name"] = "adamw" if name == "adam" and is_decoupled else name
        if name == "sgd":
            rest.setdefault("optimizer.params.momentum", 0)  # raylm's default is 0.9
    if str(rest.get("scheduler.type")) in _SCHEDULES:
        name, defaults = _SCHEDULES[str(rest.pop("scheduler.type"))]
        settings["schedule.name"] = name
        given = flatten(_get_content(config))  # includes `auto`, which leaves a value to raylm
        defaults = flatten({"warmup_num_steps": 1000, "warmup_type": "log", **defaults}, "scheduler.params.")
        rest |= {key: value for key, value in defaults.items() if key not in given}
    settings |= {setting: rest[key] for key, setting in _COUNTERPARTS.items() if key in rest}
    if "schedule.warmup_steps" in settings and config.schedule.warmup_ratio not in ("auto", 0):
        settings["schedule.warmup_ratio"] = 0
    return settings, [key for key in rest if key not in _COUNTERPARTS]


def _format_settings(settings: Mapping[str, JsonValue]) -> str:
    """Returns settings as command-line overrides."""
    return format_command(
        f"{key}={value if isinstance(value, str) else json.dumps(value)}" for key, value in settings.items()
    )

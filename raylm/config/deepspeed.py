"""Translates the user's DeepSpeed JSON into settings of raylm, and builds the configuration for DeepSpeed.

raylm computes the batches, the updates and the learning rate itself. So a value of the JSON that raylm has a setting
for becomes the default of that setting when the configuration is loaded. Everything later reads only the settings, and
a stored run loads to the same ones. Only keys from a fixed list are passed to DeepSpeed, because others would change
what a step computes.
"""

import json
import logging
import re
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from pydantic import JsonValue, ValidationError

from raylm.config.base import flatten, read_scalars
from raylm.config.shared import ClusterConfig
from raylm.config.train import TrainConfig
from raylm.config.trainer import DeepspeedConfig
from raylm.errors import ConfigError

logger = logging.getLogger(__name__)

AUTO = "auto"
SUB_GROUP_SIZE = 100_000_000
"""Number of gradients that ZeRO-3 copies at a time for the update. DeepSpeed's own default, 1e9, takes 3.7 GiB."""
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
"""Keys that DeepSpeed gets unchanged, by the prefix of their section. It also accepts them without `stage3_`."""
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
    "optimizer.params.torch_adam",
    "optimizer.params.adam_w_mode",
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
    "communication_data_type": "fp32",
    "gradient_predivide_factor": 1,
    "optimizer.params.bias_correction": True,
    "scheduler.params.last_batch_iteration": -1,
    "tensor_parallel.autotp_size": 1,
}
"""Dotted key -> the only supported value. For other unknown keys, that is false, 0 or null."""
_SETTINGS = {
    f"{_ZERO}stage": "deepspeed.stage",
    "train_batch_size": "training.global_batch_size",
    "train_micro_batch_size_per_gpu": "training.micro_batch_size",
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
    "scheduler.params.total_num_steps": "training.max_steps",
}
"""Dotted key of the JSON -> setting that gets its value unchanged."""
_OPTIMIZERS = ("adagrad", "adam", "adamw", "lamb", "lion", "muon", "sgd")
_SCHEDULES = {"warmuplr": "constant", "warmupdecaylr": "linear", "warmupcosinelr": "cosine"}
_CHOICES: dict[str, Collection[str]] = {
    "optimizer.type": _OPTIMIZERS,
    "scheduler.type": _SCHEDULES,
    "torch_autocast.dtype": ("bfloat16", "torch.bfloat16", "bf16"),
    **{f"{_ZERO}{kind}.device": ("cpu", "none") for kind in _OFFLOADED},
}
"""Dotted key -> its supported values in lower case."""
_ACCUMULATION = "gradient_accumulation_steps"
_TRANSLATED = {
    _ACCUMULATION,
    "gradient_clipping",
    "torch_autocast.enabled",
    f"{_ZERO}cpu_offload",
    f"{_ZERO}cpu_offload_param",
    *(f"{_ZERO}{kind}.pin_memory" for kind in _OFFLOADED),
}
"""The other dotted keys that functions of this module read."""


@dataclass(frozen=True, slots=True)
class StatedSetting:
    """A setting of raylm whose value a DeepSpeed JSON states. key: the dotted key there."""

    key: str
    setting: str
    value: JsonValue


def derive_deepspeed_settings(tree: Mapping[str, Any]) -> dict[str, Any]:
    """Returns what `deepspeed.config` adds to a training configuration, by dotted key: the content of the file, the
    strategy, and each setting that the file states and the user has not set. `auto` and null count as not set.

    tree: the user's settings before validation.
    Raises ConfigError if the file cannot be read.
    """
    section = tree.get("deepspeed")
    if not isinstance(section, Mapping):
        return {}
    user = {key: read_scalars(value, {Any}) for key, value in flatten(tree).items() if value not in (None, AUTO)}
    if user.get("training.strategy", "deepspeed") != "deepspeed":
        return {}
    try:
        source = DeepspeedConfig(config=section.get("config")).config
        num_workers = ClusterConfig.model_validate(tree.get("cluster", {})).max_workers
    except ValidationError:  # the validation of the full configuration reports it
        return {}
    if source is None:
        return {}
    content = _read_json(source) if isinstance(source, str) else source
    stated = _list_stated_settings(content, user, num_workers)
    derived = {item.setting: item.value for item in stated}
    derived = _derive_defaults(content, user) | derived
    effective = {"deepspeed.stage": DeepspeedConfig().stage, **derived, **user}
    stage = effective["deepspeed.stage"]
    has_other_optimizer = derived.get("optimizer.name") not in (None, effective.get("optimizer.name"))
    has_other_schedule = derived.get("schedule.name") not in (None, effective.get("schedule.name"))
    excluded = {
        "deepspeed.offload_param": stage != 3,
        "deepspeed.offload_optimizer": stage == 0,
        "training.precision": stage != 0 and derived.get("training.precision") == "fp16",
        "schedule.warmup_steps": user.get("schedule.warmup_ratio"),
        "schedule.warmup_type": has_other_schedule,
        **{name: has_other_optimizer for name in derived if name.startswith("optimizer.options.")},
    }
    derived = {name: value for name, value in derived.items() if name not in user and not excluded.get(name)}
    return {**derived, "training.strategy": "deepspeed", "deepspeed.config": content}


def forget_replaced_json(tree: dict[str, Any], overrides: Mapping[str, Any]) -> None:
    """Removes the stage and the offloading that a stored run has from its DeepSpeed JSON, if the overrides give another
    one. A run stores all settings, so they would count as the user's choice. Changes `tree` in place."""
    section = tree.get("deepspeed")
    is_replaced = any(key.startswith("deepspeed.config") and value for key, value in flatten(overrides).items())
    if not (is_replaced and isinstance(section, dict) and isinstance(section.get("config"), Mapping)):
        return
    stated = _list_stated_settings(read_scalars(section["config"], {Any}), {}, num_workers=1)
    former = {item.setting: item.value for item in stated}
    if not section["config"].get("zero_optimization") and read_scalars(section.get("stage"), {Any}) == 0:
        former["deepspeed.stage"] = 0
    for name in ("stage", *_OFFLOADED):
        value = former.get(f"deepspeed.{name}", DeepspeedConfig.model_fields[name].default)
        if read_scalars(section.get(name), {Any}) == value:
            del section[name]


def check_deepspeed_json(config: TrainConfig) -> None:
    """Raises ConfigError with all keys of `deepspeed.config` that need a feature that raylm lacks. Warns about the
    values that the run does not use because of the user's settings."""
    values = _flatten_json(_get_content(config))
    unsupported = [
        f"{key}={json.dumps(value)}" for key, value in values.items() if not _is_supported(key, value, config)
    ]
    if unsupported:
        problem = f"raylm does not support {', '.join(unsupported)}."
        raise ConfigError("deepspeed.config", problem, "Remove these keys. docs/training.md lists what is supported.")
    actual = flatten(config.model_dump(mode="json"))
    for stated in list_overridden_settings(config):
        logger.warning(
            "deepspeed.config: %s means %s=%s, but the run uses %s because of its own settings.",
            stated.key,
            stated.setting,
            json.dumps(stated.value),
            json.dumps(actual.get(stated.setting)),
        )
    if "scheduler.params.total_num_steps" in values and config.training.epoch_limit:
        logger.warning(
            "deepspeed.config: the learning rate decays until the end of the run, which training.num_epochs=%d can "
            "put before scheduler.params.total_num_steps.",
            config.training.epoch_limit,
        )


def list_overridden_settings(config: TrainConfig) -> list[StatedSetting]:
    """Returns the settings for which `deepspeed.config` states another value than the run uses."""
    actual = flatten(config.model_dump(mode="json"))
    stated = _list_stated_settings(_get_content(config), actual, config.cluster.max_workers)
    return [item for item in stated if actual.get(item.setting) != item.value]


def build_deepspeed_config(config: TrainConfig, *, hidden_size: int, world_size: int | None = None) -> dict[str, Any]:
    """Returns the configuration for `deepspeed.initialize`.

    hidden_size: of the model; determines the size of the buckets.
    world_size: number of ranks; default: the maximum that the configuration allows.
    """
    deepspeed = config.deepspeed
    content = _get_content(config)
    values = _flatten_json(content)
    accumulation_steps = config.count_gradient_accumulation_steps(world_size)
    global_batch_size = (
        config.training.micro_batch_size * accumulation_steps * (world_size or config.cluster.max_workers)
    )
    zero: dict[str, Any] = {
        "stage": deepspeed.stage,
        # With the size of small models, every few tensors would need a collective.
        "reduce_bucket_size": max(hidden_size**2, 5_000_000),
        "stage3_prefetch_bucket_size": hidden_size**2 * 9 // 10,
        "stage3_param_persistence_threshold": hidden_size * 10,
        "sub_group_size": SUB_GROUP_SIZE,
        **{name: values[_ZERO + name] for name in sorted(_PASSED_ON[_ZERO]) if _ZERO + name in values},
    }
    for kind in _OFFLOADED:
        if getattr(deepspeed, kind):
            zero[kind] = {"device": "cpu"}
            if f"{_ZERO}{kind}.pin_memory" in values:
                zero[kind]["pin_memory"] = values[f"{_ZERO}{kind}.pin_memory"]
    return {
        "steps_per_print": None,
        **{key: value for key, value in content.items() if key in _PASSED_ON[""] and value != AUTO},
        # DeepSpeed only checks that these three agree; raylm decides where a step ends.
        "train_batch_size": global_batch_size,
        "train_micro_batch_size_per_gpu": config.training.micro_batch_size,
        _ACCUMULATION: accumulation_steps,
        "zero_optimization": zero,
        "zero_allow_untested_optimizer": True,
        "zero_force_ds_cpu_optimizer": False,
    }


def _read_json(path: str) -> dict[str, Any]:
    try:
        content = json.loads(Path(path).expanduser().read_text())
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


def _list_stated_settings(
    content: Mapping[str, Any], settings: Mapping[str, Any], num_workers: int
) -> list[StatedSetting]:
    """Returns the settings that a JSON states, each once. settings: the user's, by dotted key."""
    values = _flatten_json(content)
    stated = [
        *_translate_accumulation(values, settings, num_workers),
        *_translate_offloading(values),
        *_translate_precision(values),
        *_translate_optimizer(values),
        *_translate_scheduler(values),
        *(StatedSetting(key, setting, values[key]) for key, setting in _SETTINGS.items() if key in values),
    ]
    return list({item.setting: item for item in stated}.values())


def _derive_defaults(content: Mapping[str, Any], user: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the defaults of raylm that a JSON changes without stating them. user: settings by dotted key."""
    defaults = {}
    asks_for_zero = "training.strategy" in user or any(user.get(f"deepspeed.{kind}") for kind in _OFFLOADED)
    if not content.get("zero_optimization") and not asks_for_zero:
        defaults["deepspeed.stage"] = 0
    return defaults


def _translate_accumulation(
    values: Mapping[str, Any], settings: Mapping[str, Any], num_workers: int
) -> Iterator[StatedSetting]:
    """The global batch stays that of the file if the user lowers the micro-batch size, for example to save memory."""
    steps = values.get(_ACCUMULATION)
    user_size = settings.get("training.micro_batch_size", 1)
    size = values.get("train_micro_batch_size_per_gpu", user_size)
    if isinstance(steps, int) and isinstance(size, int):
        yield StatedSetting(_ACCUMULATION, "training.global_batch_size", steps * size * num_workers)


def _translate_offloading(values: Mapping[str, Any]) -> Iterator[StatedSetting]:
    for kind, former_name in zip(_OFFLOADED, ("cpu_offload", "cpu_offload_param"), strict=True):
        key = f"{_ZERO}{kind}.device"
        former_key = _ZERO + former_name
        if key in values:
            yield StatedSetting(key, f"deepspeed.{kind}", str(values[key]).lower() == "cpu")
        elif former_key in values:
            yield StatedSetting(former_key, f"deepspeed.{kind}", bool(values[former_key]))


def _translate_precision(values: Mapping[str, Any]) -> Iterator[StatedSetting]:
    if values.get("bf16.enabled"):
        yield StatedSetting("bf16.enabled", "training.precision", "bf16")
    elif values.get("fp16.enabled"):
        yield StatedSetting("fp16.enabled", "training.precision", "fp16")
    elif values.get("torch_autocast.enabled"):
        yield StatedSetting("torch_autocast.enabled", "training.precision", "bf16")
    elif "bf16.enabled" in values:
        yield StatedSetting("bf16.enabled", "training.precision", "fp32")


def _translate_optimizer(values: Mapping[str, Any]) -> Iterator[StatedSetting]:
    if "gradient_clipping" in values:
        yield StatedSetting("gradient_clipping", "optimizer.max_grad_norm", values["gradient_clipping"] or NO_CLIPPING)
    name = str(values.get("optimizer.type")).lower()
    if name == "adam" and values.get("optimizer.params.adam_w_mode", True):  # DeepSpeed's Adam is AdamW by default
        name = "adamw"
    if name in _OPTIMIZERS:
        yield StatedSetting("optimizer.type", "optimizer.name", name)
    if name == "sgd":  # the default of PyTorch, but not of raylm
        yield StatedSetting("optimizer.type", "optimizer.options.momentum", 0.0)


def _translate_scheduler(values: Mapping[str, Any]) -> Iterator[StatedSetting]:
    if name := _SCHEDULES.get(str(values.get("scheduler.type")).lower()):
        yield StatedSetting("scheduler.type", "schedule.name", name)
        yield StatedSetting("scheduler.type", "schedule.warmup_type", "log")  # DeepSpeed's default


def _is_supported(key: str, value: JsonValue, config: TrainConfig) -> bool:
    """Returns whether raylm supports a value of the JSON. key: as `_flatten_json` returns it."""
    if key == "fp16.enabled":  # only stage 0 scales the loss, and then the precision is not `auto` anymore
        return not value or config.training.precision != AUTO
    if key in _NEUTRAL_VALUES:
        return value == _NEUTRAL_VALUES[key]
    if key in _CHOICES:
        return str(value).lower() in _CHOICES[key]
    is_passed_on = key.partition(".")[0] in _PASSED_ON[""] or key.removeprefix(_ZERO) in _PASSED_ON[_ZERO]
    return not value or is_passed_on or key in _SETTINGS or key in _TRANSLATED or key.startswith(_WITHOUT_EFFECT)

"""Builds the configuration for DeepSpeed from raylm's settings and the user's own JSON.

The JSON may contain settings that raylm has too, such as batch sizes, if they are `auto` or have the same value. So
files written for other trainers work. A different value is an error. Only keys from a fixed list are passed to
DeepSpeed, because others would change what a step computes.
"""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from raylm.config.base import flatten
from raylm.config.train import TrainConfig
from raylm.errors import ConfigError

AUTO = "auto"
PASSED_ON = {
    "zero_optimization": {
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
        "stage3_module_granularity_threshold",
        "stage3_param_persistence_threshold",
        "stage3_prefetch_bucket_size",
        "sub_group_size",
    },
    "": {"comms_logger", "dump_state", "flops_profiler", "memory_breakdown", "steps_per_print", "wall_clock_breakdown"},
}
"""Keys of the user's JSON that DeepSpeed gets unchanged, by section."""
WITHOUT_EFFECT = {
    "stage3_gather_16bit_weights_on_model_save",
    "stage3_gather_fp16_weights_on_model_save",
    "zero_allow_untested_optimizer",
    "zero_force_ds_cpu_optimizer",
    "$schema",
}
"""Keys that are accepted and ignored: raylm writes checkpoints and exports itself, and sets the others."""
REPLACED = {"scheduler": "schedule", **dict.fromkeys(("fp16", "bf16", "torch_autocast", "amp"), "training.precision")}
"""Section of the user's JSON -> setting of raylm that replaces it."""


def build_deepspeed_config(config: TrainConfig, *, hidden_size: int, world_size: int | None = None) -> dict[str, Any]:
    """Returns the configuration for `deepspeed.initialize`.

    hidden_size: of the model; determines the size of the buckets.
    world_size: number of ranks; default: the maximum that the configuration allows.

    Raises ConfigError if the JSON cannot be read, contradicts a setting of raylm, or has an unsupported key.
    """
    deepspeed = config.deepspeed_or_default
    if isinstance(deepspeed.config, str):
        user_config = read_deepspeed_json(deepspeed.config)
    else:
        user_config = deepspeed.config or {}
    _check_user_config(user_config, config)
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
        **_select_passed_on(user_config, "zero_optimization"),
    }
    for name, enabled in (
        ("offload_optimizer", deepspeed.offload_optimizer),
        ("offload_param", deepspeed.offload_param),
    ):
        if enabled:
            offload = user_config.get("zero_optimization", {}).get(name, {})
            zero[name] = {**{key: value for key, value in offload.items() if value != AUTO}, "device": "cpu"}
    return {
        "steps_per_print": None,
        **_select_passed_on(user_config, ""),
        # DeepSpeed only checks that these three agree; raylm decides where a step ends.
        "train_batch_size": global_batch_size,
        "train_micro_batch_size_per_gpu": config.training.micro_batch_size,
        "gradient_accumulation_steps": accumulation_steps,
        "zero_optimization": zero,
        "zero_allow_untested_optimizer": True,
        "zero_force_ds_cpu_optimizer": False,
    }


def read_deepspeed_json(path: str) -> dict[str, Any]:
    """Returns the content of a DeepSpeed JSON file. Raises ConfigError."""
    try:
        content = json.loads(Path(path).expanduser().read_text())
    except (OSError, ValueError) as error:
        raise ConfigError("deepspeed.config", f"{path} cannot be read as JSON: {error}.", "Check the path.") from None
    if not isinstance(content, dict):
        raise ConfigError("deepspeed.config", f"{path} is not a JSON object.")
    return content


def _select_passed_on(user_config: Mapping[str, Any], section: str) -> dict[str, Any]:
    values = user_config.get(section, {}) if section else user_config
    return {key: value for key, value in values.items() if key in PASSED_ON[section] and value != AUTO}


def _check_user_config(user_config: Mapping[str, Any], config: TrainConfig) -> None:
    """Raises ConfigError for values that contradict raylm's settings, and for unsupported keys."""
    deepspeed = config.deepspeed_or_default
    optimizer = config.optimizer
    settings = {
        "train_batch_size": ("training.global_batch_size", config.training.global_batch_size),
        "train_micro_batch_size_per_gpu": ("training.micro_batch_size", config.training.micro_batch_size),
        "gradient_accumulation_steps": (
            "training.global_batch_size / (training.micro_batch_size x cluster.num_workers)",
            config.count_gradient_accumulation_steps(),
        ),
        "gradient_clipping": ("optimizer.max_grad_norm", optimizer.max_grad_norm),
        "zero_optimization.stage": ("deepspeed.stage", deepspeed.stage),
        "optimizer.type": ("optimizer.name", optimizer.name),
        "optimizer.params.lr": ("optimizer.learning_rate", optimizer.learning_rate),
        "optimizer.params.weight_decay": ("optimizer.weight_decay", optimizer.weight_decay),
    }
    for kind, enabled in (
        ("offload_optimizer", deepspeed.offload_optimizer),
        ("offload_param", deepspeed.offload_param),
    ):
        settings[f"zero_optimization.{kind}.device"] = (f"deepspeed.{kind}", "cpu" if enabled else "none")
    for key, value in flatten(user_config).items():
        head, _, option = key.partition(".params.")
        if head == "optimizer" and option:
            raylm_value = optimizer.options.get(option)
            settings.setdefault(
                key,
                (f"optimizer.options.{option}", list(raylm_value) if isinstance(raylm_value, tuple) else raylm_value),
            )
        if value == AUTO:
            continue
        if key in settings:
            name, expected = settings[key]
            if value != expected and str(value).lower() != expected:
                problem = f"{key}={value} contradicts {name}={expected}."
                raise ConfigError("deepspeed.config", problem, f"Set it to auto, or change {name}.")
            continue
        parent = "zero_optimization" if key.startswith("zero_optimization.") else ""
        name = key.removeprefix(f"{parent}.").partition(".")[0]
        if name in REPLACED:
            if value and key.endswith((".enabled", ".type")):
                raise ConfigError("deepspeed.config", f"{key} is not supported.", f"Use raylm's {REPLACED[name]}.")
        elif name not in {"offload_optimizer", "offload_param"} | PASSED_ON[parent] | WITHOUT_EFFECT:
            raise ConfigError("deepspeed.config", f"{name} is not supported.", "Remove it.")

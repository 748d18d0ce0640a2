"""Compares stored settings with new ones, for resumed runs, sweeps, inference and exports.

Every setting is compared unless MAY_CHANGE lists it, so a new setting is protected by default.
"""

import json
from collections.abc import Collection, Mapping
from copy import deepcopy
from fnmatch import fnmatchcase
from os.path import basename
from typing import Any

from raylm.config.base import Mark, flatten, map_texts
from raylm.config.engine import ENGINE_CAPACITY_KEYS
from raylm.config.names import list_marked
from raylm.config.objective import ObjectiveConfig
from raylm.config.train import TrainConfig
from raylm.stored.edits import find_key
from raylm.user_code.imports import remove_fingerprint
from raylm.utils.formatting import shorten_text

SAME_STEPS = (
    # Output and evaluation
    "run.output|storage_path|overwrite",
    "checkpoint|export|metrics|evaluation",
    "data.eval",
    "training.eval_*|evals_per_epoch|early_stopping_patience|profile_steps",
    # Hardware, speed and memory
    "cluster|fsdp|deepspeed",
    "model.attention",
    "data.cache",
    "training.strategy|micro_batch_tokens|sequence_parallel_size|gradient_checkpointing|fast_layers|compile",
    "rollout.num_engines|accelerator_type|label_selector|resources",
    "rollout.rewards.*.num_gpus|accelerator_type|label_selector|resources",
    f"rollout.engine.{'|'.join(ENGINE_CAPACITY_KEYS)}",
    "rollout.engine.enforce_eager|enable_prefix_caching|data_parallel_size|distributed_executor_backend",
    "rollout.engine.cpu_offload_gb|enable_sleep_mode|enable_chunked_prefill|enable_expert_parallel",
    "rollout.engine.disable_custom_all_reduce|compilation_config",
    # Checks, limits and permissions
    "*trust_remote_code",
    "data.on_bad_row|max_bad_ratio|allow_image_paths",
    "training.check_gradients|max_time_s|resume",
    "rollout.*timeout_s|max_unscored_ratio|max_conversations",
    # An attempt records what these lead to: its rows, its code and its number of steps
    "data.train.*.path|revision|config|split",
    "data.train.*.separator|first_row|hidden_rows|null_cells|python_literals",
    "training.callbacks|num_epochs|max_steps",
    "rollout.agent",
    "rollout.rewards.*.revision",
)
"""Settings that by themselves affect a step only through rounding. See `matches` for the notation."""
MAY_CHANGE = (
    *SAME_STEPS,
    "optimizer.learning_rate|learning_rates|weight_decay|max_grad_norm",
    "schedule",
    "training.precision",
    "data.allow_eval_overlap",  # an attempt records which rows it left out
    "rollout.engine.dtype",
)
"""Settings that may change when a run resumes (docs/fault-tolerance.md)."""
_MAX_VALUE_CHARS = 200


def list_changes(before: Mapping[str, object], now: Mapping[str, object], ignored: Collection[str] = ()) -> list[str]:
    """Describes each changed setting with its old and new values, skipping the `ignored` patterns (see `matches`)."""
    old = flatten(before, keep_empty=True)
    new = flatten(now, keep_empty=True)
    changed = [key for key in old | new if key not in old or key not in new or old[key] != new[key]]
    # A section that was null or empty is described by its settings.
    changed = [key for key in changed if not any(other.startswith(f"{key}.") for other in changed)]
    return [
        f"{key} was {_format_value(old, key)} and is now {_format_value(new, key)}"
        for key in changed
        if not matches(key, ignored)
    ]


def matches(key: str, patterns: Collection[str]) -> bool:
    """Returns whether a pattern names this setting or a section that contains it.

    `*` stands for any text, and `a.b|c` for both `a.b` and `a.c`.
    """
    for pattern in patterns:
        section, dot, names = pattern.rpartition(".")
        if any(fnmatchcase(f"{key}.", f"{section}{dot}{name}.*") for name in names.split("|")):
            return True
    return False


def list_setting_changes(before: Mapping[str, Any], now: Mapping[str, Any], ignored: Collection[str] = ()) -> list[str]:
    """Like `list_changes`, for two attempts' settings. A change of method, strategy or optimizer stands for the
    settings that come and go with it."""
    implied = [name for name in ("lora", "lisa", "fsdp", "deepspeed") if (name in before) != (name in now)]
    if before.get("optimizer", {}).get("name") != now.get("optimizer", {}).get("name"):
        implied.append("optimizer.options")
    return list_changes(before, now, (*ignored, *implied))


def normalize_settings(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Returns a run's recorded settings in a form in which equivalent values are equal."""
    tree = deepcopy(dict(settings))
    if not ObjectiveConfig(name=tree["objective"]["name"]).is_online:  # the section then only affects evaluation
        tree["rollout"] = None
    for key in list_marked(TrainConfig, Mark.CODE):
        for holder, name in find_key(tree, key):  # code may be edited or moved, but must keep its name
            holder[name] = map_texts(holder[name], lambda path: basename(remove_fingerprint(path)))
    return _drop_nulls(tree)


def _drop_nulls(value: Any) -> Any:
    if isinstance(value, dict):
        return {name: _drop_nulls(inner) for name, inner in value.items() if inner is not None}
    return list(map(_drop_nulls, value)) if isinstance(value, list) else value


def _format_value(settings: Mapping[str, object], key: str) -> str:
    text = json.dumps(settings[key], ensure_ascii=False) if key in settings else "unset"
    return shorten_text(text, _MAX_VALUE_CHARS)

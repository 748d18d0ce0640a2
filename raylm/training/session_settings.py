"""Turns the settings of `raylm.Session` into a configuration, and refuses those that a session does not support."""

import logging
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from raylm.config.data import find_object_type
from raylm.config.load import load_config
from raylm.config.objective import OBJECTIVES, PAIRS, PROMPTS, SUPERVISED
from raylm.config.placement import ACTOR_PLACEMENT_KEYS
from raylm.config.rollout import RolloutConfig
from raylm.config.search_space import flatten_overrides
from raylm.config.train import TrainConfig
from raylm.errors import ConfigError
from raylm.optim.registry import get_optimizer_spec
from raylm.runs.progress import OPEN_END
from raylm.utils.formatting import join_names

logger = logging.getLogger(__name__)

_DEFAULTS = {
    "data.train": [],
    "run.dir": "runs/session",
    "schedule.name": "constant",
    "checkpoint.keep_last": OPEN_END,
    "checkpoint.asynchronous": False,
    "cluster.max_failures": 0,
}
_YOUR_LOOP = "your loop takes the steps, and ends the training"
_NO_EVALUATION = "it does not evaluate. Call `forward` on your evaluation rows"
_NO_LENGTH = "its number of steps is unknown. Pass learning_rate to `optimizer_step`"
_REFUSED = {
    "data.eval": _NO_EVALUATION,
    "data.eval_ratio": _NO_EVALUATION,
    "evaluation": _NO_EVALUATION,
    "training.early_stopping_patience": _NO_EVALUATION,
    "training.max_steps": _YOUR_LOOP,
    "training.num_epochs": _YOUR_LOOP,
    "training.max_time_s": _YOUR_LOOP,
    "checkpoint.saves_per_epoch": "it has no epochs. Call `save`",
    "schedule.warmup_ratio": _NO_LENGTH,
}
"""Settings that ask for something that a session does not do -> the reason."""
_UNUSED = (
    "data.train",
    "data.max_rows",
    "data.sample",
    "data.train_ratio",
    "data.split_seed",
    "data.shuffle",
    "data.window_bytes",
    "data.piece_bytes",
    "data.on_bad_row",
    "data.max_bad_ratio",
    "training.global_batch_size",
    "training.micro_batch_size",
)
"""Settings that select and order the rows of `raylm train`. A session that continues a run may have them."""
_ENGINE_SETTINGS = ("temperature", "max_tokens", "num_engines", "engine", *ACTOR_PLACEMENT_KEYS)
"""Keys of section `rollout` that a session uses."""


def load_session_config(model: str | Path, settings: Mapping[str, Any]) -> tuple[TrainConfig, RolloutConfig]:
    """Returns the configuration of the workers, and that of the engines. Raises ConfigError."""
    flat = flatten_overrides(dict(settings))
    assert isinstance(flat, dict)
    engine_settings = {key.removeprefix("rollout."): value for key, value in flat.items() if key.startswith("rollout.")}
    train_settings = {key: value for key, value in flat.items() if not key.startswith("rollout.")}
    name = train_settings.get("objective.name")
    if name in OBJECTIVES and OBJECTIVES[name].row_kind == PROMPTS:  # else the error would ask for rewards
        raise ConfigError(f"objective.name={name}", "cannot be used in a session.", "See docs/sessions.md.")
    config = load_config(TrainConfig, {"model.path": model, **_DEFAULTS}, _drop_unused_settings(train_settings))
    objective = config.objective
    training = config.training
    optimizer = config.optimizer
    unsupported = {
        f"objective.name={objective.name}": objective.spec.row_kind not in (SUPERVISED, PAIRS) or objective.distills,
        f"optimizer.name={optimizer.name}": get_optimizer_spec(optimizer.name).estimates_curvature,
        "training.strategy=deepspeed": config.strategy == "deepspeed",
        "training.precision=fp16": training.precision == "fp16",
        "training.sequence_parallel_size": training.sequence_parallel_size > 1,
        "loss.router_aux_loss_coef": config.loss.router_aux_loss_coef > 0,
        "cluster.num_workers=[min, max]": config.cluster.is_elastic,
        f"schedule.name={config.schedule.name}": config.schedule.name not in ("constant", "inverse_sqrt"),
        "run.storage_path with a URI": "://" in (config.run.storage_path or ""),
    }
    for setting, is_used in unsupported.items():
        if is_used:
            raise ConfigError(setting, "cannot be used in a session.", "See docs/sessions.md.")
    for key in engine_settings:
        if key.partition(".")[0] not in _ENGINE_SETTINGS:
            raise ConfigError(f"rollout.{key}", "cannot be used in a session.", "See docs/sessions.md.")
    return config, load_config(RolloutConfig, {"max_tokens": config.data.max_seq_len}, engine_settings)


def _drop_unused_settings(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the settings that a session uses, and warns of the others. Raises ConfigError for unsupported ones."""
    # A data frame has no truth value.
    settings = {key: find_object_type(value) or value for key, value in settings.items()}
    for key, value in settings.items():
        reason = _REFUSED.get(key) or _REFUSED.get(key.partition(".")[0])
        if reason and value:
            raise ConfigError(key, f"cannot be used in a session: {reason}.", "Remove it.")
    if unused := [key for key in _UNUSED if key in settings and settings[key] not in (None, [])]:
        logger.warning("A session does not use %s, because its rows come from your calls", join_names(unused))
    used = {key: value for key, value in settings.items() if key not in _UNUSED}
    num_workers = used.get("cluster.num_workers", 1)
    if isinstance(num_workers, int):  # any number of workers can share the rows of a call
        used["training.global_batch_size"] = num_workers
    return used

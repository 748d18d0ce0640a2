"""The four trials of a learning curve, and the trainings that cannot have one."""

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from raylm.config.load import Overrides, load_config
from raylm.config.metrics import infer_metric_mode
from raylm.config.objective import SUPERVISED
from raylm.config.search_space import DimensionConfig
from raylm.config.sweep import SchedulerConfig, SearchConfig, SweepConfig, qualify_overrides
from raylm.config.train import TrainConfig
from raylm.data.sources.objects import LoadedConfig, load_with_objects
from raylm.errors import ConfigError
from raylm.utils.filesystem import get_scheme

PARTS = (0.25, 0.5, 1.0)
"""Fractions of the training rows in the trials 0 to 2. Trial 3 repeats the last one with another seed."""


def load_sweep(
    source: str | Path | Mapping[str, Any] | SweepConfig | TrainConfig, overrides: Overrides, *, learning_curve: bool
) -> LoadedConfig[SweepConfig]:
    """Loads the configuration of a new sweep, and adds the trials of a learning curve. Raises ConfigError.

    learning_curve: whether `source` is a training, of which the sweep is the learning curve.
    """
    if isinstance(source, SweepConfig if learning_curve else TrainConfig):
        wanted = "a training" if learning_curve else "a sweep"
        raise ConfigError("config", f"is a {type(source).__name__}.", f"Pass the configuration of {wanted}.")
    if isinstance(source, TrainConfig):
        source = source.model_dump(exclude_unset=True)
    if learning_curve:
        source = {"base": source, "learning_curve": True}
    loaded = load_with_objects(SweepConfig, source, qualify_overrides(overrides))
    return replace(loaded, config=_add_trials(loaded.config)) if loaded.config.learning_curve else loaded


def _add_trials(config: SweepConfig) -> SweepConfig:
    """Returns the sweep with the space of a learning curve, the seed of its rows, and its default folder."""
    training = load_config(TrainConfig, config.base, config.set)
    _check_training(training)
    ratios = tuple(part * training.data.train_ratio for part in PARTS)
    seeds = (training.run.seed, (training.run.seed + 1) % 2**31)
    space = {
        "data.train_ratio": (DimensionConfig(choice=ratios),),
        "run.seed": (DimensionConfig(choice=seeds, when={"data.train_ratio": ratios[-1]}),),
    }
    fixed = {"space": space, "search": SearchConfig(name="grid"), "scheduler": SchedulerConfig()}
    for name, value in fixed.items():
        if name in config.model_fields_set and getattr(config, name) != value:
            raise ConfigError(name, "cannot be set for a learning curve, which has four fixed trials.", "Remove it.")
    folder = config.dir if "dir" in config.model_fields_set else _choose_folder(training)
    shared = {**config.set, "data.split_seed": training.split_seed}
    defaults: dict[str, str] = {}
    checkpoint = training.checkpoint
    if config.metric is None and "metric" in checkpoint.model_fields_set:  # it selects the exported weights
        defaults = {"metric": checkpoint.metric, "mode": checkpoint.mode or infer_metric_mode(checkpoint.metric)}
    return config.model_copy(update={**fixed, **defaults, "dir": folder, "set": shared})


def _choose_folder(training: TrainConfig) -> str:
    """Returns a folder next to the run directory: runs/mine-learning-curve for runs/mine."""
    storage = training.run.storage_path
    parent = storage if storage and not get_scheme(storage) else ""
    run_dir = Path(parent) / Path(training.run.dir).expanduser()
    if run_dir.name in ("", ".."):
        run_dir = run_dir.resolve()
    return f"{run_dir}-learning-curve"


def _check_training(training: TrainConfig) -> None:
    """Raises ConfigError if the trials could not be compared with each other or with the base model."""
    if training.objective.spec.row_kind != SUPERVISED:
        raise ConfigError(
            "objective.name",
            f"a learning curve scores given assistant turns, which {training.objective.name} does not train on.",
            "Use an ordinary sweep with the space {data.train_ratio: {choice: [0.25, 0.5, 1]}} and search=grid.",
        )
    if not training.data.has_evaluation:
        raise ConfigError("data", "a learning curve needs held-out rows.", "Add data.eval_ratio=0.1, or set data.eval.")
    if training.training.max_time_s is not None:
        problem = "would end the larger trials of a learning curve before they have seen their rows."
        raise ConfigError("training.max_time_s", problem, "Add training.max_time_s=null. budget.time_s limits a sweep.")
    if training.model.revision:
        problem = "is not supported in a learning curve, because `raylm evaluate` loads the newest revision."
        raise ConfigError("model.revision", problem, "Download this revision, and set model.path to its folder.")
    if training.model.trust_remote_code:
        problem = "is not supported in a learning curve, because `raylm evaluate` runs no code of a model."
        raise ConfigError("model.trust_remote_code", problem, "Remove it if transformers supports the model.")

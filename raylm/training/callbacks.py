"""The interface for your own callbacks (docs/training.md), and the driver's way to add them to a run."""

from collections.abc import Sequence
from dataclasses import replace

from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.data.snapshots.objects import LoadedConfig
from raylm.trainer.callbacks.base import Callback, Run, StepResult
from raylm.user_code.imports import ObjectName, is_object_name

__all__ = ["Callback", "Run", "StepResult", "add_callbacks"]


def add_callbacks(
    loaded: LoadedConfig[TrainConfig], callbacks: Callback | Sequence[Callback]
) -> LoadedConfig[TrainConfig]:
    """Appends the callbacks passed to `raylm.train(callbacks=…)` to `training.callbacks`.

    Raises:
        ConfigError: A callback isn't a valid entry for that setting.
    """
    if not callbacks:
        return loaded
    # A run's config.yaml stores callback objects only by name. The objects passed here replace those names.
    names = loaded.config.training.callbacks
    loadable = [name for name in names if isinstance(name, ObjectName) or not is_object_name(name)]
    added: Sequence[object] = callbacks if isinstance(callbacks, list | tuple) else [callbacks]
    overrides = {"training.callbacks": [*loadable, *added]}
    return replace(loaded, config=load_config(TrainConfig, loaded.config, overrides))

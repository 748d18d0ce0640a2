"""Loads the user's callbacks from `training.callbacks`."""

from collections.abc import Sequence
from dataclasses import replace

from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.data.snapshots.objects import LoadedConfig
from raylm.errors import ConfigError
from raylm.training.callbacks.base import Callback
from raylm.user_code.imports import ObjectName, is_object_name, load_function


def load_callback(name: str) -> Callback:
    """Creates a callback from an entry in `training.callbacks`.

    Raises:
        ConfigError: The entry can't be imported, isn't a Callback subclass or instance, or its constructor fails.
    """
    value: object = load_function(name, "training.callbacks")
    if isinstance(value, Callback):
        return value
    if not isinstance(value, type) or not issubclass(value, Callback):
        raise ConfigError("training.callbacks", f"{name} is not a subclass of raylm.training.callbacks.Callback.")
    try:
        return value()
    except Exception as error:  # the user's code may raise anything
        raise ConfigError(
            "training.callbacks", f"{name}: {error}.", "Use a class without required arguments."
        ) from error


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

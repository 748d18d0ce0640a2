"""Loads the user's callbacks from `training.callbacks`."""

from raylm.errors import ConfigError
from raylm.trainer.callbacks.base import Callback
from raylm.user_code.imports import load_function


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

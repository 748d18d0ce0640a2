"""Loads and checks callbacks of users: those of `training.callbacks` and of `raylm.train(callbacks=…)`."""

from collections.abc import Sequence

from raylm.errors import ConfigError
from raylm.training.callbacks.base import Callback
from raylm.utils.imports import Pickled, load_function, pickle_for_workers


def load_callback(name: str) -> Callback:
    """Creates a callback from an item of `training.callbacks`. Raises ConfigError."""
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


def pickle_callbacks(callbacks: Sequence[Callback]) -> tuple[Pickled, ...]:
    """Returns copies of callbacks for the workers. Raises ConfigError if an object is not a callback or cannot be
    pickled."""
    copies = []
    for callback in callbacks:
        if not isinstance(callback, Callback):
            raise ConfigError("callbacks", f"{callback!r} is not an object of raylm.training.callbacks.Callback.")
        copies.append(pickle_for_workers(callback, "callbacks", remedy="Create such values in its method `start`."))
    return tuple(copies)

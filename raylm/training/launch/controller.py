"""Starts Ray Train's controller early, so that it imports PyTorch while the driver does, and not afterward."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from importlib import import_module
from typing import TYPE_CHECKING

from raylm.cluster.ray_internals import start_train_controller
from raylm.utils.environment import set_default_variables
from raylm.utils.garbage import freeze_imports

if TYPE_CHECKING:
    from ray.actor import ActorHandle

_ENVIRONMENT = {"RAY_TRAIN_HEALTH_CHECK_INTERVAL_S": "0.5"}
"""Polls faster than Ray Train's default of 2 s, because ending a run takes two polls: the last report and the exit."""
_WAITING: ContextVar["ActorHandle | None"] = ContextVar("controller", default=None)


@contextmanager
def keep_controller_ready() -> Iterator[None]:
    """Starts a controller for the block's first attempt. If there's none, the controller ends with the block."""
    _WAITING.set(_start_controller())
    try:
        yield
    finally:
        _WAITING.set(None)


def take_controller() -> "ActorHandle":
    """Returns the waiting controller, or a new one. It serves one attempt, and ends when its handle is dropped."""
    import ray

    if waiting := _WAITING.get():
        _WAITING.set(None)
        with suppress(ray.exceptions.RayError):  # Ray may have killed it to free memory while the data was prepared
            ray.get(waiting.__ray_ready__.remote())
            return waiting
    return _start_controller()


def _start_controller() -> "ActorHandle":
    with set_default_variables(_ENVIRONMENT):
        return start_train_controller(_import_training_code)


def _import_training_code() -> None:
    """Imports what the controller needs to unpickle a run."""
    with freeze_imports("torch"):
        import_module("ray.train.torch")
        import_module("raylm.training.launch.ray_train")

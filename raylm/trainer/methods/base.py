"""The interface of a training method. Checks that must not import PyTorch use the flags of its `MethodSpec`."""

from collections.abc import Iterable
from pkgutil import resolve_name
from typing import TYPE_CHECKING

from raylm.config.train import TrainConfig
from raylm.objectives.module import LossModule
from raylm.trainer.callbacks.base import Callback, Run

if TYPE_CHECKING:
    from transformers import PretrainedConfig


class Method(Callback):
    """Full fine-tuning, and the base class of the other methods. On a rank, it's one of the run's callbacks."""

    def __init__(self, config: TrainConfig) -> None:
        self.config = config

    def check_model(self, model_config: "PretrainedConfig") -> None:
        """Raises RaylmError if the model or this machine doesn't support the method. Reads no weights."""

    def describe(self) -> str:
        """Returns the method's name and main settings, for a run's header."""
        return self.config.training.method

    def select_weights(self, run: Run) -> None:
        """Freezes the trainable weights that the next step doesn't train. All ranks must call it."""

    def freeze_for_planning(self, module: LossModule, precision: str) -> None:
        """Makes a model without weights match the step that needs the most memory. May be called repeatedly."""

    def list_leaner_settings(self) -> Iterable[dict[str, str]]:
        """Returns command-line overrides with which the method needs less memory, the smallest change first."""
        return ()


def load_method(config: TrainConfig) -> Method:
    """Returns the method that `training.method` names."""
    method_class: type[Method] = resolve_name(f"{__package__}.{config.method.class_name}")
    return method_class(config)

"""Gives a resumed sweep's new trials the defaults and choices of its earlier ones, so that they stay comparable."""

from collections.abc import Mapping
from typing import Any

from raylm.config.train import TrainConfig
from raylm.runs.attempts import Attempt
from raylm.runs.changes import matches
from raylm.runs.settings import keep_choices, keep_defaults

_WITHOUT_EFFECT_ON_CHOICES = (
    "optimizer.learning_rate|weight_decay|max_grad_norm|options",
    "run.seed",
    "lora|lisa|loss|schedule",
    "training.resume",
)
_BATCH_SIZE = "training.global_batch_size"


class EarlierTrials:
    """What the trials of a sweep's earlier starts have recorded."""

    def __init__(self) -> None:
        self.commits: dict[str, str] = {}
        """See `Attempt.commits`."""
        self.batch_size: int | None = None
        """What `global_batch_size=auto` stood for."""
        self._first: dict[str, tuple[TrainConfig, Mapping[str, Any]]] = {}

    def add(self, settings: Mapping[str, Any], attempt: Attempt) -> None:
        """Notes an attempt of the trial with these settings."""
        self.commits |= attempt.commits
        if _name_combination(settings) not in self._first:
            config = attempt.load_config()
            self._first[_name_combination(settings)] = config, attempt.given
            if _BATCH_SIZE not in settings and not self.batch_size:
                self.batch_size = config.training.batch_size

    def keep_defaults(self, config: TrainConfig) -> TrainConfig:
        """Returns a trial's configuration with the fixed defaults that any earlier trial used."""
        for earlier, given in self._first.values():
            config = keep_defaults(config, earlier, given)
        return config

    def keep_choices(self, config: TrainConfig, settings: Mapping[str, Any]) -> TrainConfig:
        """Like `keep_defaults`, but also keeps what raylm chose for a trial with the same model, data and method."""
        if same := self._first.get(_name_combination(settings)):
            config = keep_choices(config, *same)
        return self.keep_defaults(config)


def _name_combination(settings: Mapping[str, Any]) -> str:
    """Returns the same text for trials that leave the same settings open, and would get the same choices for them."""
    keys = [key for key in settings if settings[key] == "auto" or not matches(key, _WITHOUT_EFFECT_ON_CHOICES)]
    return str([(key, str(settings[key]) if key in keys else "") for key in sorted(settings)])

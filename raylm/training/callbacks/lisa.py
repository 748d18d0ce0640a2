"""LISA: trains a few decoder blocks at a time and freezes the others. Source: arXiv:2403.17919, Algorithm 1.

Only trained parameters have gradients and optimizer state, which saves memory. The selection depends only on the seed
and the number of the interval. So all ranks select the same blocks, and a run can resume within an interval.
"""

import logging
from collections.abc import Sequence
from typing import Any

import numpy as np
from torch import nn

from raylm.config.trainer import LisaConfig
from raylm.errors import ConfigError
from raylm.models.structure import get_decoder_blocks
from raylm.training.callbacks.base import Callback, Run
from raylm.utils.formatting import format_count

logger = logging.getLogger(__name__)

_STREAM = 2403  # separates these random numbers from others with the same seed


class Lisa(Callback):
    """Selects the decoder blocks to train at the start of each interval."""

    def __init__(
        self, section: LisaConfig, model: Any, named: Sequence[tuple[str, nn.Parameter]], *, seed: int
    ) -> None:
        """model: a transformers model. named: parameters that may be trained. Raises ModelError."""
        self._section = section
        self._seed = seed
        self._interval = -1
        blocks = get_decoder_blocks(model)
        prefix = next(name for name, module in model.named_modules() if module is blocks) + "."
        self._num_layers = len(blocks)
        self._blocks = {
            name: int(name.removeprefix(prefix).split(".")[0]) if name.startswith(prefix) else None for name, _ in named
        }
        """Name of a parameter -> number of its decoder block, or None."""

    def before_step(self, run: Run) -> None:
        """See Callback."""
        interval = run.step // self._section.interval_steps
        if interval != self._interval:
            self._interval = interval
            run.strategy.train_only(self.names(interval))
            logger.info("step %d: LISA trains blocks %s", run.step + 1, ", ".join(map(str, self.layers(interval))))

    def layers(self, interval: int) -> tuple[int, ...]:
        """Returns the numbers of the blocks that are trained in an interval, in ascending order."""
        rng = np.random.default_rng([self._seed, _STREAM, interval])
        drawn = rng.choice(self._num_layers, self._section.num_active_layers, replace=False)
        return tuple(sorted(drawn.tolist()))

    def names(self, interval: int) -> frozenset[str]:
        """Returns the names of the parameters that are trained in an interval: also all outside of the blocks."""
        active = {None, *self.layers(interval)}
        return frozenset(name for name, block in self._blocks.items() if block in active)


def check_lisa(section: LisaConfig, model_config: Any) -> None:
    """Raises ConfigError if the model has too few layers."""
    number = model_config.get_text_config().num_hidden_layers
    if section.num_active_layers > number:
        problem = f"{section.num_active_layers} is more than the model's {format_count(number, 'layer')}."
        raise ConfigError("lisa.num_active_layers", problem)

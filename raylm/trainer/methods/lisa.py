"""LISA: trains a few decoder blocks at a time and freezes the others. Source: arXiv:2403.17919, Algorithm 1.

Only trained parameters have gradients and optimizer state, which saves memory. The selection depends only on the seed
and the number of the interval. So all ranks select the same blocks, and a run can resume within an interval.
"""

from collections.abc import Sequence

import numpy as np
from torch import nn

from raylm.config.trainer import LisaConfig
from raylm.errors import ConfigError
from raylm.models.structure import get_decoder_blocks
from raylm.trainer.callbacks.base import Callback, Run
from raylm.utils.display import details
from raylm.utils.formatting import format_count

_STREAM = 2403  # separates these random numbers from others with the same seed


class Lisa(Callback):
    """Selects the decoder blocks to train at the start of each interval."""

    def __init__(
        self, config: LisaConfig, model: nn.Module, trainable: Sequence[tuple[str, nn.Parameter]], *, seed: int
    ) -> None:
        """Finds the decoder block that each trainable parameter belongs to.

        Raises:
            ModelError: The model has no recognizable list of decoder blocks.
        """
        self._config = config
        self._seed = seed
        self._interval = -1
        blocks = get_decoder_blocks(model)
        prefix = next(name for name, module in model.named_modules() if module is blocks) + "."
        self._num_layers = len(blocks)
        self._blocks: dict[str, int | None] = {}
        """Each parameter's decoder block index by name, or None for parameters outside the blocks."""
        for name, _ in trainable:
            if name.startswith(prefix):
                self._blocks[name] = int(name.removeprefix(prefix).split(".")[0])
            else:
                self._blocks[name] = None

    def before_step(self, run: Run) -> None:
        """Resamples the active blocks at the start of an interval."""
        interval = run.step // self._config.interval_steps
        if interval != self._interval:
            self._interval = interval
            run.strategy.train_only(self.select_parameters(interval))
            details.info(
                "step %d: LISA trains blocks %s", run.step + 1, ", ".join(map(str, self.sample_layers(interval)))
            )

    def sample_layers(self, interval: int) -> tuple[int, ...]:
        """Returns the indices of the blocks that are trained in an interval, in ascending order."""
        rng = np.random.default_rng([self._seed, _STREAM, interval])
        drawn = rng.choice(self._num_layers, self._config.num_active_layers, replace=False)
        return tuple(sorted(drawn.tolist()))

    def select_parameters(self, interval: int) -> frozenset[str]:
        """Returns the parameter names to train in an interval: the active blocks, plus everything outside a block."""
        active = {None, *self.sample_layers(interval)}
        return frozenset(name for name, block in self._blocks.items() if block in active)


def check_lisa(config: LisaConfig, model: nn.Module) -> None:
    """Raises ConfigError if the model has too few layers. The model needs no weights."""
    num_layers = len(get_decoder_blocks(model))
    if config.num_active_layers > num_layers:
        problem = f"{config.num_active_layers} is more than the model's {format_count(num_layers, 'layer')}."
        raise ConfigError("lisa.num_active_layers", problem)

"""Chooses the batch size, the number of epochs and the pass size when they're `auto`.

A model needs a few hundred optimizer steps to learn a task, so a small dataset gets small batches and several epochs.
Beyond that, the batch size and the number of steps both grow with the square root of the data, as the critical batch
size roughly does (arXiv:2410.21676). The choice never depends on the workers or the hardware, so results don't either.
The cost: a small dataset can't keep many GPUs busy.
"""

import math
from typing import TYPE_CHECKING

from raylm.config.objective import SUPERVISED
from raylm.config.train import TrainConfig
from raylm.config.trainer import MIN_AUTO_PASS_TOKENS

if TYPE_CHECKING:
    from raylm.data.tokenization.table import TokenTable

MIN_STEPS = 200
"""Epochs are added until a run has this many steps."""
_MIN_STEPS_PER_EPOCH = 75
_BATCH_PER_ROOT = 0.54
"""Times the square root of the examples: about 128 for 50,000, and 512 for a million."""
_MAX_STEP_TOKENS = 500_000
_MAX_EPOCHS = 5
"""With more, a model would mostly memorize a tiny dataset."""
_MAX_PREFERENCE_EPOCHS = 2
"""Preference objectives overfit sooner."""
_ONLINE_PROMPTS = 8
_MIN_ONLINE_STEPS = 100
"""There's no limit on epochs, because a repeated prompt gets new rollouts."""
_SETTINGS = ("global_batch_size", "num_epochs", "micro_batch_tokens")


def choose_steps(config: TrainConfig, table: "TokenTable", *, scale: float = 1) -> TrainConfig:
    """Returns the configuration with `auto` resolved for `scale` times as much data as `table`, the first window."""
    num_examples = max(1, scale * table.sum_weighted(table.unit_lengths > 0))
    if config.objective.is_online:
        config = replace_auto(config, global_batch_size=_ONLINE_PROMPTS)
        steps_per_epoch = math.ceil(num_examples / config.training.batch_size)
        num_epochs = math.floor(100 * _MIN_ONLINE_STEPS / steps_per_epoch) / 100  # the last step is rounded up
        return choose_pass_tokens(replace_auto(config, num_epochs=max(1.0, num_epochs)), table)
    mean_tokens = max(1, scale * table.sum_weighted(table.unit_lengths) / num_examples)
    batch_size = min(
        num_examples / _MIN_STEPS_PER_EPOCH, _BATCH_PER_ROOT * math.sqrt(num_examples), _MAX_STEP_TOKENS / mean_tokens
    )
    config = replace_auto(config, global_batch_size=max(1, round(batch_size)))
    needed_epochs = math.ceil(10 * MIN_STEPS * config.training.batch_size / num_examples) / 10
    max_epochs = _MAX_EPOCHS if config.objective.spec.row_kind == SUPERVISED else _MAX_PREFERENCE_EPOCHS
    return choose_pass_tokens(replace_auto(config, num_epochs=float(min(max(1, needed_epochs), max_epochs))), table)


def choose_pass_tokens(config: TrainConfig, table: "TokenTable") -> TrainConfig:
    """Returns the configuration with the smallest automatic pass size. On GPUs, planning/fit.py may raise it."""
    longest = config.max_seq_len if config.objective.is_online else int(table.lengths.max(initial=0))
    return replace_auto(config, micro_batch_tokens=max(MIN_AUTO_PASS_TOKENS, longest))


def describe_choice(requested: TrainConfig, chosen: TrainConfig, *, short_names: bool = False) -> str:
    """Returns the values that `auto` filled in, as command-line overrides. Empty if it had no choice."""
    values = {name: getattr(chosen.training, name) for name in _SETTINGS if getattr(requested.training, name) == "auto"}
    training, optimizer = ("", "") if short_names else ("training.", "optimizer.")
    overrides = [f"{training}{name}={value:.10g}" for name, value in values.items() if value is not None]
    if chosen.cluster.num_workers != requested.cluster.num_workers:
        overrides.append(f"{'' if short_names else 'cluster.'}num_workers={chosen.cluster.num_workers}")
    if chosen.strategy != requested.strategy:
        overrides.append(f"{training}strategy={chosen.strategy}")
    if chosen.rollout and requested.rollout and requested.rollout.max_tokens == "auto":
        overrides.append(f"{'' if short_names else 'rollout.'}max_tokens={chosen.rollout.max_tokens}")
    if chosen.optimizer.learning_rate != requested.optimizer.learning_rate:
        overrides.append(f"{optimizer}learning_rate={chosen.optimizer.peak_rate:g}")
    return " ".join(overrides)


def replace_auto(config: TrainConfig, **values: float | None) -> TrainConfig:
    """Returns the configuration with these values for the `training` settings that are `auto`."""
    training = config.training
    chosen = {name: value for name, value in values.items() if value and getattr(training, name) == "auto"}
    unlimited = {"num_epochs": None} if training.num_epochs == "auto" and training.max_steps else {}
    return config.model_copy(update={"training": training.model_copy(update=chosen | unlimited)})

"""Chooses the batch size, the number of epochs and packing when they're `auto`.

A model needs a few hundred optimizer steps to learn a task, but a small dataset fits into a handful of full-size
batches. So it gets smaller steps and several epochs. The choice depends only on the dataset's size, never on the
workers, the hardware or the order of the rows. The cost: a small step can't keep many GPUs busy.
"""

import math
from dataclasses import dataclass
from operator import attrgetter
from typing import TYPE_CHECKING

from raylm.config.train import TrainConfig
from raylm.config.trainer import FULL_BATCH_SIZE

if TYPE_CHECKING:
    from raylm.data.tokenization.table import TokenTable

_STEPS_PER_EPOCH = 80
"""Steps shrink until an epoch has about this many."""
_STEPS_PER_RUN = 200
"""Epochs are added until a run has about this many steps."""
_MAX_EPOCHS = 5
"""With more, a model would mostly memorize a tiny dataset."""
_LARGE_DATASET_TOKENS = _STEPS_PER_RUN * FULL_BATCH_SIZE * 1024
"""A dataset this large gets full batches and one epoch, whatever `data.max_seq_len` is."""
_SETTINGS = ("training.global_batch_size", "training.num_epochs", "data.packing")


@dataclass(frozen=True, slots=True)
class EpochSize:
    """The amount of training data in one epoch, with the datasets' weights applied.

    A conversation is one example, and its history counts once, even if the template splits its turns.
    """

    num_examples: float
    num_tokens: float


def measure_epoch(table: "TokenTable", *, scale: float) -> EpochSize:
    """Returns the size of an epoch with `scale` times as much data as `table`."""
    repeats = table.weights.by_source[table.weights.sources]
    return EpochSize(
        scale * float(repeats[table.unit_lengths > 0].sum()), scale * float((repeats * table.unit_lengths).sum())
    )


def choose_steps(config: TrainConfig, size: EpochSize) -> TrainConfig:
    """Returns the configuration with `auto` resolved in the batch size, the epochs and packing."""
    if size.num_tokens >= _LARGE_DATASET_TOKENS:
        return replace_auto(config, batch_size=FULL_BATCH_SIZE, num_epochs=1, packing=True)
    num_packed = size.num_tokens / config.packed_length
    packing = config.data.packing
    if packing == "auto":
        # An explicit batch size always counts packed sequences, so that its meaning doesn't depend on the data.
        packing = config.training.global_batch_size != "auto" or num_packed >= _STEPS_PER_EPOCH
    num_sequences = num_packed if packing else size.num_examples
    batch_size = max(1, num_sequences / _STEPS_PER_EPOCH)  # rounded last, so that more data never adds an epoch
    if config.training.global_batch_size != "auto":
        batch_size = config.training.global_batch_size
    elif packing or config.data.packing is False:  # otherwise, a step is already smaller than one packed sequence
        batch_size = min(batch_size, FULL_BATCH_SIZE)
    epoch_steps = num_sequences / batch_size
    num_epochs = min(math.ceil(_STEPS_PER_RUN / max(1, epoch_steps)), _MAX_EPOCHS)
    return replace_auto(config, batch_size=round(batch_size), num_epochs=num_epochs, packing=packing)


def describe_choice(requested: TrainConfig, chosen: TrainConfig) -> str:
    """Returns the values that `choose_steps` filled in, as command-line overrides. Empty if it had no choice."""
    values = {key: attrgetter(key)(chosen) for key in _SETTINGS if attrgetter(key)(requested) == "auto"}
    if requested.training.global_batch_size != "auto":
        values.pop("data.packing", None)
    return " ".join(f"{key}={value}".lower() for key, value in values.items() if value is not None)


def replace_auto(config: TrainConfig, *, batch_size: int, num_epochs: int | None, packing: bool) -> TrainConfig:
    """Returns the configuration with these values in place of `auto`."""
    training = config.training
    data = config.data
    if training.global_batch_size == "auto":
        training = training.model_copy(update={"global_batch_size": batch_size})
    if training.num_epochs == "auto" and training.max_steps:
        training = training.model_copy(update={"num_epochs": None})
    elif training.num_epochs == "auto" and num_epochs:
        training = training.model_copy(update={"num_epochs": num_epochs})
    if data.packing == "auto":
        data = data.model_copy(update={"packing": packing})
    return config.model_copy(update={"training": training, "data": data})

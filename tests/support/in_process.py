"""Training as the command line runs it: a single worker is the test process.

`raylm.train` starts processes for Ray Train's controller and for the worker, which take seconds. Tests of what a run
computes or records use this function. Tests of the Python API, of messages of workers and of lost workers do not.
"""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from raylm.config.load import Overrides
from raylm.config.train import TrainConfig
from raylm.data.snapshots.objects import load_with_objects
from raylm.training.callbacks import Callback, add_callbacks
from raylm.training.result import TrainResult
from raylm.training.run import run_training


def train(
    config: Path | Mapping[str, Any] | TrainConfig | None,
    overrides: Overrides = (),
    *,
    callbacks: Sequence[Callback] = (),
) -> TrainResult:
    """See `raylm.train`."""
    return run_training(add_callbacks(load_with_objects(TrainConfig, config, overrides), callbacks), owns_process=True)

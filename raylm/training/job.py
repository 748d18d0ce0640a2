"""The input of a training worker (WorkerJob, WorkerData) and its output (WorkerResult)."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from raylm.config.train import TrainConfig
from raylm.runs.attempts import Attempt
from raylm.runs.checkpoints.layout import read_meta
from raylm.runs.run_dir import RunDir

if TYPE_CHECKING:
    import numpy as np

    from raylm.data.batching.batch import PackedBatch
    from raylm.data.batching.sampler import WindowStart
    from raylm.data.cache import Cache
    from raylm.rollouts.collector import RolloutCollector
    from raylm.utils.imports import Pickled

Report = Callable[[dict[str, float], Path | None], None]
"""Gets metrics, and the complete checkpoint that they belong to or None. It waits until all ranks have called it."""


@dataclass(frozen=True, slots=True)
class ReplaySpan:
    """Steps that `raylm replay` repeats, without evaluations and export."""

    last_step: int
    saves: bool
    """Whether a checkpoint is written after the last step."""


@dataclass(frozen=True, slots=True)
class WorkerJob:
    """Describes an attempt of a run. All workers get the same job."""

    config: TrainConfig
    run: RunDir
    num_steps: int
    steps_per_epoch: tuple[int, ...]
    fingerprint: dict[str, str]
    """Digests of the inputs (fingerprint.py). Checkpoints store them."""
    start_from: Path | None
    """The checkpoint to resume from."""
    deadline: float | None = None
    """Unix time at which the run stops."""
    callbacks: "tuple[Pickled, ...]" = ()
    """Callbacks from the arguments of `raylm.train`."""
    reference_caches: "tuple[Cache, ...]" = ()
    """Caches of reference log-probabilities."""
    attempts: tuple[Attempt, ...] = ()
    """The attempts that have made `start_from`, and then this one."""
    replay: ReplaySpan | None = None
    is_trial: bool = False
    """Whether the run is a trial of a sweep, whose `checkpoint.interval_steps` is the interval of its reports."""

    @property
    def attempt_number(self) -> int:
        """Number of this attempt."""
        return self.attempts[-1].number if self.attempts else 0

    def read_start_step(self) -> int:
        """Returns the step of `start_from`, or 0 without a checkpoint."""
        return read_meta(self.start_from).step if self.start_from else 0

    def read_window_start(self) -> "WindowStart":
        """Returns where the data begin that the steps after `start_from` need."""
        from raylm.data.batching.sampler import WindowStart

        return WindowStart(*read_meta(self.start_from).window_start) if self.start_from else WindowStart()


@dataclass(frozen=True, slots=True)
class WorkerData:
    """Functions that return one worker's part of the data."""

    train: Callable[[], Iterable["PackedBatch"]] = lambda: ()
    """Returns the micro-batches from the start step on."""
    evaluation: Callable[[], Iterable["PackedBatch"]] | None = None
    """Returns the batches of all evaluation sets."""
    reference: Callable[["np.ndarray"], Iterable["PackedBatch"]] = lambda known: ()
    """Returns each training and evaluation row once, except those with the given digests."""
    rollouts: "Callable[[], RolloutCollector] | None" = None
    """Starts the vLLM engines that generate rollouts. None except on rank 0."""
    send: Callable[[Path], None] | None = None
    """Moves a file to the run directory of rank 0. None if this rank sees that directory."""
    find_window_start: Callable[[int], tuple[int, ...]] = lambda step: ()
    """Returns `CheckpointMeta.window_start` for a step."""
    report: Report | None = None
    """Reports to Ray Train. None if it has no controller, because the only worker runs in the driver."""


@dataclass(frozen=True, slots=True)
class WorkerResult:
    """The result of a worker."""

    steps: int
    """Number of steps done."""
    stopped: str | None
    """Why the run ended before its last step, or None."""
    node_id: str | None = None
    """Ray's id of the worker's node. None without Ray."""

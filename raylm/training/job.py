"""Input and output of a training worker."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from raylm.config.train import TrainConfig
from raylm.runs.attempts import Attempt
from raylm.runs.checkpoints.layout import read_meta
from raylm.runs.run_dir import RunDir

if TYPE_CHECKING:
    import numpy as np

    from raylm.data.batching.batch import PackedBatch
    from raylm.data.tokenization.cache import Cache
    from raylm.rollouts.collector import RolloutCollector
    from raylm.utils.imports import Pickled


@dataclass(frozen=True, slots=True)
class ReplaySpan:
    """Steps that `raylm replay` repeats, without evaluations and export. saves: whether a checkpoint follows them."""

    last_step: int
    saves: bool


@dataclass(frozen=True, slots=True)
class WorkerJob:
    """The same for all workers of a run. start_from: checkpoint to resume from."""

    config: TrainConfig
    run: RunDir
    num_steps: int
    steps_per_epoch: tuple[int, ...]
    identity: dict[str, Any]
    start_from: Path | None
    deadline: float | None = None
    """Unix time at which the run stops."""
    callbacks: "tuple[Pickled, ...]" = ()
    """Callbacks from the arguments of `raylm.train`."""
    reference_caches: "tuple[Cache, ...]" = ()
    """Caches of reference log-probabilities."""
    attempts: tuple[Attempt, ...] = ()
    """The attempts that have made `start_from`, and then this one."""
    session_steps: int = 0
    """Steps that sessions have taken before. They count in `num_steps`, but not in the data and in the schedule."""
    replay: ReplaySpan | None = None

    @property
    def attempt_number(self) -> int:
        """Number of this attempt."""
        return self.attempts[-1].number if self.attempts else 0

    @property
    def num_planned_steps(self) -> int:
        """Number of steps of the data and of the schedule."""
        return self.num_steps - self.session_steps

    def count_planned_steps(self, checkpoint: Path | None) -> int:
        """Returns the number of steps of the data that a checkpoint has taken."""
        return read_meta(checkpoint).step - self.session_steps if checkpoint else 0


@dataclass(frozen=True, slots=True)
class SessionCalls:
    """Connection of a worker to `raylm.Session`.

    receive: waits for the next call, and returns its name and arguments. Gets `Run.beat`. reply: sends the result of a
    call. start_engines: starts the engines that answer; None except on rank 0.
    """

    receive: Callable[[Callable[[str], None]], tuple[str, dict[str, Any]]]
    reply: Callable[[Any], None]
    start_engines: Callable[[], Any] | None


@dataclass(frozen=True, slots=True)
class WorkerData:
    """Functions that return one worker's share of the data.

    train: micro-batches from the start step on. evaluation: all evaluation batches; their `eval_set` is the number of
    the evaluation set. reference: each row of both once, except those with the given digests.
    """

    train: Callable[[], Iterable["PackedBatch"]] = lambda: ()
    evaluation: Callable[[], Iterable["PackedBatch"]] | None = None
    reference: Callable[["np.ndarray"], Iterable["PackedBatch"]] = lambda known: ()
    rollouts: "Callable[[], RolloutCollector] | None" = None
    """Starts the engines that answer during the training. None except on rank 0."""
    send: Callable[[Path], None] | None = None
    """Moves a file to the run directory of rank 0. None if this rank sees that directory."""
    session: "SessionCalls | None" = None
    """The calls of `raylm.Session`, which take the steps."""


@dataclass(frozen=True, slots=True)
class WorkerResult:
    """Result of a run. steps: number of steps done. stopped: why the run ended before its last step, or None.
    exported_step: step of the exported model."""

    steps: int
    stopped: str | None
    exported_step: int | None

"""What a training worker is told to do (WorkerJob), and what it returns (WorkerResult)."""

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from raylm.config.train import TrainConfig
from raylm.models.files.opened import ModelFiles
from raylm.runs.attempts import Attempt
from raylm.runs.checkpoints.layout import CheckpointMeta, read_meta
from raylm.runs.run_dir import RunDir
from raylm.storage.paths import AnyPath

if TYPE_CHECKING:
    from raylm.data.batching.sampler import WindowStart
    from raylm.storage.cache import Cache

Report = Callable[[dict[str, float], AnyPath | None], None]
"""Reports metrics and their complete checkpoint, if any. Blocks until all ranks have called it."""


@dataclass(frozen=True, slots=True)
class Resources:
    """The resources that a run's workers use.

    Attributes:
        num_workers: A fixed count, or (minimum, maximum) for an elastic run.
    """

    num_workers: int | tuple[int, int] = 1
    cpus_per_worker: int = 1
    use_gpu: bool = False
    gpus_per_worker: float = 1.0
    """GPUs per worker, if `use_gpu` is set. A fraction lets several runs share a GPU."""
    engine_gpu_share: float = 1.0
    """Fraction of a GPU for each rollout engine. Below 1, it comes out of what a worker reserves."""
    threads: int | None = None
    """CPU threads per worker, such as the user's OMP_NUM_THREADS. Defaults to an equal share of the node's CPUs."""
    shares_nodes: bool = False
    """Whether other runs start on the same nodes at the same time, as the trials of a sweep do."""

    @property
    def per_worker(self) -> dict[str, float]:
        """A worker's CPUs and GPUs, as a Ray resource dict."""
        if self.use_gpu:
            return {"CPU": self.cpus_per_worker, "GPU": self.gpus_per_worker}
        return {"CPU": self.cpus_per_worker}

    def compute_host_share(self, node: Mapping[str, float]) -> float:
        """Returns the fraction of a node's host memory that a worker may use. If runs share the node, that's the
        worker's share of the node's GPUs, or of the node's CPUs in a run without GPUs."""
        if not self.shares_nodes:
            return 1.0
        name = "GPU" if self.use_gpu else "CPU"
        return self.per_worker[name] / node[name]


@dataclass(frozen=True, slots=True)
class WorkerJob:
    """Describes an attempt of a run. All workers get the same job."""

    config: TrainConfig
    run_dir: RunDir
    num_steps: int
    """The planned steps, which the learning rate schedule spans. `Run.num_steps` says where the run ends."""
    steps_per_epoch: tuple[int, ...]
    start_from: AnyPath | None
    """The checkpoint to resume from."""
    start_time: float = field(default_factory=time.time)
    """Unix time from which `training.max_time_s` counts."""
    resources: Resources = field(default_factory=Resources)
    reference_caches: "tuple[Cache, ...]" = ()
    """Caches of reference log-probabilities."""
    attempts: tuple[Attempt, ...] = ()
    """The attempts that led to this one, followed by this attempt."""
    models: tuple[ModelFiles, ...] = ()
    """The models as the driver found them, for `hold_models`."""
    is_trial: bool = False
    """Whether the run is a sweep's trial (callbacks/trial.py)."""
    unfit_precisions: tuple[str, ...] | None = None
    """What the previous attempt's workers returned in their `WorkerResult`."""

    @property
    def attempt_number(self) -> int:
        """Number of this attempt."""
        return self.attempts[-1].number if self.attempts else 0

    @property
    def deadline(self) -> float | None:
        """Unix time at which the run stops."""
        max_time_s = self.config.training.max_time_s
        return None if max_time_s is None else self.start_time + max_time_s

    def check_planned(self) -> None:
        """Asserts that the driver has chosen these values, for which `auto` would mean a stand-in on the workers."""
        config = self.config
        training = config.training
        batches = (training.global_batch_size, training.micro_batch_tokens, training.num_epochs)
        planned = (*batches, config.data.max_seq_len, config.optimizer.learning_rate)
        assert "auto" not in planned, f"the job wasn't fully planned: {planned}"

    def read_start(self) -> CheckpointMeta:
        """Returns the description of `start_from`, or an empty one without a checkpoint."""
        return read_meta(self.start_from) if self.start_from else CheckpointMeta(0)

    def read_window_start(self) -> "WindowStart":
        """Returns where to start reading the data when resuming from `start_from`."""
        from raylm.data.batching.sampler import WindowStart

        return WindowStart(*read_meta(self.start_from).window_start) if self.start_from else WindowStart()


@dataclass(frozen=True, slots=True)
class Launcher:
    """What started a worker, for the run's header. `node_id` is the worker's Ray node, if Ray placed it."""

    name: str
    node_id: str | None = None


THIS_PROCESS = Launcher("this process")


@dataclass(frozen=True, slots=True)
class WorkerResult:
    """The result of a worker."""

    steps: int
    """Number of steps done."""
    stopped: str | None
    """Why the run ended before its last step, or None."""
    node_id: str | None = None
    """Ray's id of the worker's node. None without Ray."""
    saved_step: int = 0
    """The step of the last checkpoint that the workers wrote, or 0 if they wrote none."""
    unfit_precisions: tuple[str, ...] = ()
    """If the workers took no step because `auto`'s precision spoils the model: all the precisions that do."""

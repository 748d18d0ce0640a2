"""The callback interface: the `Callback` base class, and the `Run` and `StepResult` passed to its methods.

The training loop (trainer/loop.py) only takes steps. Checkpoints, evaluation, logging, LISA and rollouts are all
callbacks, built on the same interface as your own.
"""

import json
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from raylm.config.train import TrainConfig
from raylm.runs.events import Phase, PhaseStart
from raylm.runs.metrics import JsonLine
from raylm.trainer.supervisor import RankEvent, StepMetrics

if TYPE_CHECKING:
    import numpy as np
    from peft import PeftModel
    from transformers import PreTrainedModel

    from raylm.data.batching.batch import PackedBatch
    from raylm.optim.grad_scaler import LossScaler
    from raylm.trainer.job import WorkerJob
    from raylm.trainer.strategies.base import Strategy


class Callback:
    """Base class for training callbacks. Override the methods you need. Each rank gets its own instance.

    `run.strategy.sum_over_ranks` and forward passes with sharded weights are collectives, so all ranks must call them.
    An exception ends the run.

    Example:
        class StopAtLowLoss(raylm.Callback):
            def after_step(self, run: raylm.Run, result: raylm.StepResult) -> None:
                if result.loss < 0.1:
                    run.stop("the loss is below 0.1")

        raylm.train("run.yaml", callbacks=[StopAtLowLoss()])
    """

    def check(self, config: TrainConfig) -> None:
        """Called on the driver before the run starts. Can raise a RaylmError."""

    def start(self, run: "Run") -> None:
        """Called once before the first step. A resumed run has already loaded the weights of its checkpoint."""

    def before_step(self, run: "Run") -> None:
        """Called before each step."""

    def after_step(self, run: "Run", result: "StepResult") -> None:
        """Called after each step. If an evaluation follows the step, `run.metrics` has its results (`eval/loss`)."""

    def save(self, run: "Run") -> None:
        """Called when a checkpoint is written: at intervals, after the last step, and when a callback asks for one."""

    def close(self, run: "Run") -> None:
        """Called at the end, even after an error."""


@dataclass(frozen=True, slots=True)
class StepResult:
    """Measurements for one optimizer step, across all ranks."""

    step: int
    """Step number, starting at 1."""
    loss: float
    """Mean loss in nats per label, or per preference pair."""
    grad_norm: float
    """Gradient norm before clipping. Infinite for a skipped fp16 step."""
    learning_rate: float
    """Learning rate of the first parameter group."""
    tokens: int
    """Number of tokens in the global batch."""
    computed_tokens: int
    """Number of tokens that the model computed: fewer than `tokens` if prefixes were shared."""
    loss_tokens: int
    """Number of labels in the global batch."""
    seconds: float
    """Wall time of the step, including the wait for data."""
    data_seconds: float
    """Time spent waiting for data."""
    metrics: Mapping[str, float] = field(default_factory=dict)
    """Metrics of the objective, such as `accuracy`."""


@dataclass(slots=True)
class Run:
    """A training run on one rank. `strategy` has `rank`, `world_size`, `device` and `optimizer`."""

    job: "WorkerJob"
    strategy: "Strategy"
    precision: str = "fp32"
    scaler: "LossScaler | None" = None
    step: int = 0
    """Number of optimizer steps done."""
    micro_batches: "Sequence[PackedBatch]" = ()
    """This rank's share of the current global batch."""
    metrics: dict[str, float] = field(default_factory=dict)
    """Metrics that were logged after the current step, such as `eval/loss`."""
    stopped: str | None = None
    """Why the run ends after this step, or None. Either None or set on all ranks, but the text can differ."""
    save_requested: bool = False
    """True if `save` was called on this rank in the current step, or on any rank once saving has begun."""
    needs_backup: bool = False
    """True if the clock or a preemption calls for a checkpoint after this step. That alone can't make it the best."""
    requested_stop: str = ""
    """The reason passed to the first `stop` call on this rank."""
    is_urgent: bool = False
    """True if the checkpoint after this step must be written before an evaluation. Set on rank 0."""
    needs_evaluation: bool = False
    """True if the run ends at its time limit, and should be evaluated first. Set on rank 0."""
    saved_step: int | None = None
    """The step of these workers' latest complete checkpoint. Set on rank 0."""
    heartbeat: Callable[[str], None] = lambda activity: None
    """Call this before each long operation, with a description such as `is computing micro-batch 3`. The workers
    restart if a rank goes `cluster.stuck_timeout_s` without calling it."""
    record_losses: "Callable[[int, np.ndarray, Sequence[float]], None]" = lambda step, rows, losses: None
    """Records a step's per-example losses for `raylm explain`. Set by the History callback."""
    send: Callable[[RankEvent], None] = lambda event: None
    """Sends an event to the run's supervisor, without waiting."""
    read_metrics: Callable[[], list[JsonLine]] = list
    """Returns the lines of metrics.jsonl. It waits for the supervisor, so call it rarely, and on one rank."""
    shown: tuple[str, str, int] | None = None
    """The phase, label and extra steps at the last call of `show`."""
    extra_steps: int = 0
    """How many more steps streamed data turns out to have than was estimated. Negative if it has fewer."""

    @property
    def config(self) -> TrainConfig:
        """The configuration. `config.run.output` is the absolute run directory."""
        return self.job.config

    @property
    def model(self) -> "PreTrainedModel | PeftModel":
        """The Transformers or PEFT model. Its weights are shards unless `strategy.has_full_weights`."""
        return self.strategy.module.model

    @property
    def num_steps(self) -> int:
        """The run's total steps. With streamed data, it's an estimate until the last step begins."""
        return self.job.num_steps + self.extra_steps

    @property
    def is_over(self) -> bool:
        """True if no steps remain."""
        return self.stopped is not None or self.step >= self.num_steps

    def log(self, metrics: Mapping[str, float]) -> None:
        """Logs metrics to metrics.jsonl, the report and the trackers. Names need a `/`, as in `my/accuracy`.

        Only rank 0 writes them. On other ranks, the call only updates `run.metrics`.
        """
        self.metrics |= metrics
        if self.strategy.rank == 0:
            self.send(StepMetrics(json.dumps({"step": self.step, "time": time.time(), **metrics})))

    def save(self) -> None:
        """Requests a checkpoint after this step. Only one rank needs to call it."""
        self.save_requested = True

    def stop(self, reason: str) -> None:
        """Ends the run after this step, with a checkpoint and an export. Only one rank needs to call it.

        Args:
            reason: Text for `TrainResult.stopped`, which is taken from rank 0.
        """
        self.requested_stop = self.requested_stop or reason

    def show(self, phase: Phase | str, label: str = "") -> None:
        """Sets the phase in the progress line, such as `evaluating`, or a name of your own. `label` replaces it."""
        shown = (phase, label, self.extra_steps)
        if shown != self.shown:
            self.send(PhaseStart(phase, label, self.step, self.num_steps))
        self.shown = shown


def get_step_seed(run: Run) -> int:
    """Returns the seed of the next step, which is the same on all ranks."""
    return run.config.run.seed * 1_000_003 + run.step * 4_099

"""Connects the training loop to the vLLM engines (raylm/rollouts/).

RolloutEvaluation starts the engines, publishes weights for them, and measures the rewards on `data.eval`.
Rollouts extends it for online RL, where each step trains on the model's own rollouts.
"""

import logging
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import ExitStack
from typing import TYPE_CHECKING, TypeVar

import pyarrow as pa
import pyarrow.compute as pc
import torch

from raylm.config.rollout import RolloutConfig
from raylm.errors import DataError, LateDataError, UnscoredError
from raylm.optim.build import get_averaging_beta
from raylm.reports.outcome import describe_wasted_rollouts
from raylm.rollouts.batches import build_step_batches
from raylm.rollouts.engine import PolicyWeights
from raylm.rollouts.metrics import compute_rollout_metrics, format_sample
from raylm.rollouts.pool import choose_weights_folder
from raylm.rollouts.records import save_rollouts, set_rollouts_aside
from raylm.runs.checkpoints.layout import CheckpointMeta, format_checkpoint_name
from raylm.runs.checkpoints.writer import CheckpointWriter
from raylm.runs.events import Phase
from raylm.runs.metrics import JsonLine
from raylm.storage.locks import work_folder
from raylm.trainer.callbacks.base import Callback, Run, StepResult
from raylm.trainer.micro_batches import get_packing_options

if TYPE_CHECKING:
    from raylm.rollouts.collector import RolloutCollector

logger = logging.getLogger(__name__)

_POLL_S = 1.0
_NUM_SAMPLES = 10
_NUM_JUDGED_STEPS = 3
_MAX_LOGP_DIFFERENCE = 0.2
"""Warn if the trainer and the engine differ by more than this many nats per token. bf16 alone gives 0.04."""


T = TypeVar("T")


class RolloutEvaluation(Callback):
    """Generates rollouts with the current weights, and measures their rewards on `data.eval`.

    Rank 0 talks to the engines in threads. The other ranks wait in short collectives, because a long one would exceed
    the timeout of the process group.

    Args:
        start: Starts the engines. None except on rank 0.
        num_ahead: How many generation batches are prepared in advance.
    """

    def __init__(self, start: "Callable[[], RolloutCollector] | None", num_ahead: int = 0) -> None:
        self._start_engines = start
        self._engines: RolloutCollector | None = None
        self._threads = ThreadPoolExecutor(1 + num_ahead, "rollouts")
        self._num_kept = 2 + num_ahead
        self._weights: PolicyWeights | None = None
        self._num_published = 0
        self._folders = ExitStack()

    def start(self, run: Run) -> None:
        """Starts the engines, and creates the folder from which they load weights."""
        if self._start_engines:
            self._engines = self._start_engines()
        run.show(Phase.STARTING_ENGINES)
        dtype = self._wait(run, self._submit(lambda engines: engines.start()), "is starting the engines")
        folder = None
        if run.strategy.rank == 0:
            num_bytes = run.strategy.module.num_trainable * dtype.itemsize
            parent = choose_weights_folder(run.job.run_dir.rollouts, num_bytes * (self._num_kept + 1))
            folder = self._folders.enter_context(work_folder(parent))
        folder = run.strategy.broadcast(folder)
        assert folder is not None
        self._folder = folder
        self._writer = CheckpointWriter(
            self._folder,
            rank=run.strategy.rank,
            world_size=run.strategy.world_size,
            asynchronous=False,
            durable=False,
            dtype=dtype,
            keep_last=self._num_kept,
        )

    def evaluate(self, run: Run) -> dict[str, float]:
        """Returns the rewards with greedy decoding. All ranks must call it."""
        has_averages = run.config.training.ema_decay or get_averaging_beta(run.config.optimizer) is not None
        if has_averages:  # the evaluation uses the averaged weights, so the published ones are not reused
            self._weights = None
        weights = self._publish_weights(run)
        pending = self._submit(lambda collector: collector.evaluate(weights, run.job.num_steps))
        metrics = self._wait(run, pending, "is evaluating")
        if has_averages:
            self._weights = None
        return metrics

    def close(self, run: Run) -> None:
        """Stops the engines, and deletes the published weights."""
        self._threads.shutdown(wait=False, cancel_futures=True)
        if self._engines:
            self._engines.close()
        self._folders.close()

    def _publish_weights(self, run: Run) -> PolicyWeights:
        """Writes the trainable weights for the engines, unless they're already current. All ranks must call it."""
        if self._weights is None or self._weights.step != run.step:
            state = run.strategy.collect_ranges()
            ranges = {name: state[name] for name in state if name.startswith("model/")}
            torch.cuda.empty_cache()  # for engines that share the GPU
            self._writer.save(ranges, CheckpointMeta(self._num_published))
            self._weights = PolicyWeights(run.step, self._folder / format_checkpoint_name(self._num_published))
            self._num_published += 1
        return self._weights

    def _submit(self, function: Callable[["RolloutCollector"], T]) -> Future[T]:
        """Calls a function in a thread of rank 0. Other ranks get an unfinished future."""
        if not self._engines:
            return Future()
        return self._threads.submit(function, self._engines)

    def _wait(self, run: Run, pending: Future[T], activity: str) -> T:
        """Returns the result of rank 0's future on all ranks. Each new rollout or reward counts as a heartbeat."""
        run.heartbeat(activity)
        is_rank_zero = run.strategy.rank == 0
        last_progress = ""
        while True:
            if is_rank_zero:
                wait([pending], _POLL_S)
            progress = self._engines.progress if self._engines else ""
            is_done, progress = run.strategy.broadcast((is_rank_zero and pending.done(), progress))
            if is_done:
                break
            if progress != last_progress:
                run.heartbeat(f"{activity}: {progress}")
                run.show(Phase.GENERATING_ROLLOUTS, label=progress)
            last_progress = progress
        result: T | UnscoredError | LateDataError | None = None
        if is_rank_zero:
            try:
                result = pending.result()
            except UnscoredError as error:
                result = error
            except DataError as error:  # raised by a later window of prompts
                result = LateDataError(*error.args)
        result = run.strategy.broadcast(result)
        if isinstance(result, UnscoredError | LateDataError):  # on all ranks, so that they can write a checkpoint
            raise result
        assert result is not None
        return result


class Rollouts(RolloutEvaluation):
    """Provides the micro-batches of online RL.

    Args:
        start: Starts the engines. None except on rank 0.
    """

    def __init__(self, config: RolloutConfig, start: "Callable[[], RolloutCollector] | None") -> None:
        super().__init__(start, config.max_staleness)
        self._config = config
        self._generation_index = -1
        self._generation_batch = pa.table({})
        self._pending = dict[int, Future[pa.Table]]()
        self._seconds = dict[str, float]()
        self._first_metrics: list[JsonLine] = []

    def start(self, run: Run) -> None:
        """Starts the engines, and sets aside the rollouts that came after the checkpoint.

        The driver can't do that, because Ray Train also restarts workers without it.
        """
        super().start(run)
        if run.strategy.rank == 0:
            set_rollouts_aside(run.job.run_dir.rollouts, run.step)

    def before_step(self, run: Run) -> None:
        """Waits for this step's rollouts, starts generating for later steps, and sets `run.micro_batches`."""
        steps_per_generation = self._config.steps_per_generation
        index = run.step // steps_per_generation
        if index != self._generation_index:
            run.show(Phase.GENERATING_ROLLOUTS)
            end = min(index + self._config.max_staleness, (run.num_steps - 1) // steps_per_generation) + 1
            for ahead in range(index, end):
                if ahead not in self._pending:
                    self._pending[ahead] = self._start_generation(run, ahead)
            self._generation_batch = self._wait(run, self._pending.pop(index), "is generating rollouts")
            self._generation_index = index
        rows = self._select_rows(run.step)
        if run.strategy.rank == 0:
            save_rollouts(run.job.run_dir.rollouts, run.step, rows)
        run.micro_batches = build_step_batches(
            rows, run.step, run.config, get_packing_options(run.config, run.strategy), rank=run.strategy.rank
        )

    def after_step(self, run: Run, result: StepResult) -> None:
        """Logs the rewards of the step."""
        rows = self._select_rows(run.step - 1)
        metrics = compute_rollout_metrics(rows, self._config.reward_names)
        run.log(metrics)
        if self._engines:
            self._show_rollouts(run, rows, metrics)
        is_first_step = run.step - 1 == pc.min(self._generation_batch["step"]).as_py()
        if self._engines and is_first_step:
            previous = self._seconds
            self._seconds = dict(self._engines.seconds)
            run.log({f"time/{phase}_s": total - previous.get(phase, 0.0) for phase, total in self._seconds.items()})
            difference = result.metrics.get("sampling_logp_difference", 0.0)
            if not self._config.max_staleness and difference > _MAX_LOGP_DIFFERENCE:
                logger.warning(
                    "step %d: trainer and engine differ by %.2f nats per token on the same weights, so the gradients "
                    "are inaccurate. Set rollout.engine.dtype to the training precision.",
                    run.step,
                    difference,
                )

    def evaluate(self, run: Run) -> dict[str, float]:
        """Returns the rewards, and the negative reward as `eval/loss`. Omits both if no rollout has a reward."""
        metrics = super().evaluate(run)
        if "eval/reward" not in metrics:
            return metrics
        return {"eval/loss": -metrics["eval/reward"], **metrics}

    def _select_rows(self, step: int) -> pa.Table:
        return self._generation_batch.filter(pc.equal(self._generation_batch["step"], step))

    def _show_rollouts(self, run: Run, rows: pa.Table, metrics: dict[str, float]) -> None:
        """Logs a sample now and then, and warns if the first steps' rollouts teach little."""
        if run.step == 1 or run.step % max(1, round(run.num_steps / _NUM_SAMPLES)) == 0:
            logger.info("%s", format_sample(rows, self._config.reward_names))
        num_judged = min(_NUM_JUDGED_STEPS, run.num_steps)
        if run.step <= num_judged and run.config.objective.needs_rewards:
            self._first_metrics.append({"step": run.step, **metrics})
            if run.step == num_judged and (advice := describe_wasted_rollouts(self._first_metrics, min_ratio=0.5)):
                logger.warning("up to step %d: %s", run.step, advice)

    def _start_generation(self, run: Run, index: int) -> Future[pa.Table]:
        """Starts generating a batch of rollouts. All ranks must call it, because they all publish weights."""
        weights = self._publish_weights(run)
        return self._submit(lambda collector: collector.collect(index, weights))

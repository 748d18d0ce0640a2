"""Online training: the micro-batches of each step are answers of the model itself."""

import logging
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import ExitStack
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import torch

from raylm.config.rollout import RolloutConfig
from raylm.errors import UnscoredError
from raylm.optim.build import get_averaging_beta
from raylm.rollouts.advantages import has_signal
from raylm.rollouts.batches import build_step_batches, index_rollouts
from raylm.rollouts.engine import PolicyWeights, choose_weights_folder
from raylm.rollouts.scores import describe_rewards
from raylm.runs.checkpoints.layout import CheckpointMeta, format_checkpoint_name
from raylm.runs.checkpoints.writer import CheckpointWriter
from raylm.training.callbacks.base import Callback, Run, StepResult
from raylm.utils.locks import work_folder

if TYPE_CHECKING:
    from raylm.rollouts.collector import RolloutCollector

logger = logging.getLogger(__name__)

_POLL_S = 1.0
_MAX_GAP = 0.2
"""Difference between trainer and engine in nats per token above which a warning is logged. bf16 alone gives 0.04."""


class RolloutEvaluation(Callback):
    """Measures the rewards of the model's answers to `data.eval`. Engines answer, which first load the current weights.

    Rank 0 talks to the engines in threads. The other ranks wait in short collectives, because a long one would exceed
    the time limit of the process group.
    """

    def __init__(self, start: "Callable[[], RolloutCollector] | None", num_ahead: int = 0) -> None:
        """start: starts the engines. None except on rank 0. num_ahead: number of rounds that are made in advance."""
        self._start_engines = start
        self._maker: RolloutCollector | None = None
        self._threads = ThreadPoolExecutor(1 + num_ahead, "rollouts")
        self._num_kept = 2 + num_ahead
        self._weights: PolicyWeights | None = None
        self._num_published = 0
        self._folders = ExitStack()

    def start(self, run: Run) -> None:
        """See Callback."""
        self._maker = self._start_engines() if self._start_engines else None
        run.show("starting the engines")
        self._dtype = self._wait(run, self._submit(lambda maker: maker.start()), "starts the engines")
        folder = None
        if run.strategy.rank == 0:
            size = (
                sum(parameter.numel() for _, parameter in run.strategy.module.named_trainable_parameters())
                * self._dtype.itemsize
            )
            place = choose_weights_folder(run.job.run.rollouts, size * (self._num_kept + 1))
            folder = self._folders.enter_context(work_folder(place))
        self._folder = run.strategy.broadcast(folder)
        self._writer = CheckpointWriter(
            self._folder,
            rank=run.strategy.rank,
            world_size=run.strategy.world_size,
            asynchronous=False,
            durable=False,
            keep_last=self._num_kept,
        )

    def evaluate(self, run: Run) -> dict[str, float]:
        """Returns the rewards of the most likely answers to `data.eval`. Called by all ranks."""
        has_averages = run.config.training.ema_decay or get_averaging_beta(run.config.optimizer) is not None
        if has_averages:  # which the evaluation uses in place of the weights
            self._weights = None
        weights = self._publish(run)
        pending = self._submit(lambda maker: maker.evaluate(weights, run.job.num_steps))
        metrics: dict[str, float] = self._wait(run, pending, "evaluates")
        if has_averages:
            self._weights = None
        return metrics

    def close(self, run: Run) -> None:
        """See Callback."""
        self._threads.shutdown(wait=False, cancel_futures=True)
        if self._maker:
            self._maker.close()
        self._folders.close()

    def _publish(self, run: Run) -> PolicyWeights:
        """Writes the trainable weights for the engines."""
        if self._weights is None or self._weights.step != run.step:
            pieces = {
                name: replace(piece, values=piece.values.detach().to("cpu", self._dtype))
                for name, piece in run.strategy.collect_pieces().items()
                if name.startswith("model/")
            }
            torch.cuda.empty_cache()  # for engines that share the GPU
            self._writer.save(pieces, CheckpointMeta(self._num_published, {}))
            self._weights = PolicyWeights(run.step, self._folder / format_checkpoint_name(self._num_published))
            self._num_published += 1
        return self._weights

    def _submit(self, function: "Callable[[RolloutCollector], Any]") -> "Future[Any]":
        """Calls a function in a thread of rank 0. Other ranks get an unfinished future."""
        return self._threads.submit(function, self._maker) if self._maker else Future()

    def _wait(self, run: Run, pending: "Future[Any]", activity: str) -> Any:
        """Returns the result of rank 0's future on all ranks. The run is not stuck as long as answers or rewards
        arrive."""
        run.heartbeat(activity)
        is_first = run.strategy.rank == 0
        seen = ""
        while True:
            if is_first:
                wait([pending], _POLL_S)
            progress = self._maker.progress if self._maker else ""
            is_done, reached = run.strategy.broadcast((is_first and pending.done(), progress))
            if is_done:
                break
            if reached != seen:
                run.heartbeat(f"{activity}: {reached}")
                run.show(reached)
            seen = reached
        try:
            result = pending.result() if is_first else None
        except UnscoredError as error:
            result = error
        result = run.strategy.broadcast(result)
        if isinstance(result, UnscoredError):  # on all ranks, so that they can write a checkpoint
            raise result
        return result


class Rollouts(RolloutEvaluation):
    """Gets the round of each step of online training from its record, or from the engines."""

    def __init__(self, section: RolloutConfig, start: "Callable[[], RolloutCollector] | None") -> None:
        """start: see RatedAnswers."""
        super().__init__(start, section.max_staleness)
        self._section = section
        self._number = -1
        self._round = pa.table({})
        self._started = dict[int, Future[pa.Table]]()
        self._seconds = dict[str, float]()

    def start(self, run: Run) -> None:
        """See Callback."""
        super().start(run)
        # A teacher gets the same micro-batches, and may have another attention implementation.
        can_share = run.strategy.module.shares_prompts and not run.config.objective.teacher
        self._shares_prompts = int(run.strategy.sum_numbers([int(can_share)])) == run.strategy.world_size

    def before_step(self, run: Run) -> None:
        """See Callback."""
        number = run.step // self._section.steps_per_generation
        size = self._section.steps_per_generation
        if number != self._number:
            run.show("generating answers")
            end = min(number + self._section.max_staleness, (run.job.num_steps - 1) // size) + 1
            for ahead in range(number, end):
                if ahead not in self._started:
                    self._started[ahead] = self._start_round(run, ahead)
            self._number, self._round = number, self._wait(run, self._started.pop(number), "generates answers")
        rank = run.strategy.rank
        world_size = run.strategy.world_size
        run.micro_batches = build_step_batches(
            self._round, run.step, run.config, rank=rank, world_size=world_size, shares_prompts=self._shares_prompts
        )

    def after_step(self, run: Run, result: StepResult) -> None:
        """Logs the rewards of the step."""
        rows = self._round.filter(pc.equal(self._round["step"], run.step - 1))
        has_rewards = bool(self._section.rewards) or self._section.converses
        run.log(compute_rollout_metrics(rows, has_rewards=has_rewards))
        is_first = run.step - 1 == self._number * self._section.steps_per_generation
        if self._maker and is_first:
            former = self._seconds
            self._seconds = dict(self._maker.seconds)
            run.log({f"time/{phase}_s": total - former.get(phase, 0.0) for phase, total in self._seconds.items()})
            if not self._section.max_staleness and result.metrics.get("sampling_logp_difference", 0.0) > _MAX_GAP:
                logger.warning(
                    "step %d: trainer and engine differ by %.2f nats per token on the same weights, so the gradients "
                    "are inaccurate. Set rollout.engine.dtype to the precision of the training.",
                    run.step,
                    result.metrics["sampling_logp_difference"],
                )

    def evaluate(self, run: Run) -> dict[str, float]:
        """See RatedAnswers. The loss is the negative reward. Both are omitted if no answer has a reward."""
        metrics = super().evaluate(run)
        return {"eval/loss": -metrics["eval/reward"], **metrics} if "eval/reward" in metrics else metrics

    def _start_round(self, run: Run, number: int) -> "Future[pa.Table]":
        """Starts to read or generate a round. Called by all ranks, because all have a part of the weights."""
        last_step = min((number + 1) * self._section.steps_per_generation, run.job.num_steps) - 1
        recorded = self._maker.recorded(number) if self._maker else None
        if run.strategy.broadcast(recorded is not None and last_step in recorded["step"].to_pylist()):
            return self._submit(lambda _: recorded)
        weights = self._publish(run)
        return self._submit(lambda maker: maker.make(number, weights))


def compute_rollout_metrics(rows: pa.Table, *, has_rewards: bool = True) -> dict[str, float]:
    """Returns metrics of the answers of a step. Those of the rewards are omitted if no answer has one. rows:
    ROLLOUT_SCHEMA."""
    answer_of, first = index_rollouts(rows)
    counts = [(np.asarray(steps.values) >= 0).sum() for steps in rows["weights_steps"]]
    metrics = {
        "train/completions/mean_length": float(np.bincount(answer_of, counts).mean()),
        "train/completions/clipped_ratio": float(np.asarray(rows["is_truncated"])[first].mean()),
    }
    if not has_rewards:
        return metrics
    rewards = rows["reward"].to_numpy()[first].astype(np.float64)
    metrics |= describe_rewards("train", rewards.tolist(), rows["status"].take(first).to_pylist())
    if "train/reward" in metrics:
        by_prompt = rewards.reshape(len(pc.unique(rows["group"])), -1)
        is_scored = np.isfinite(by_prompt).any(1)
        metrics["train/reward_std"] = float(np.nanstd(rewards))
        metrics["train/frac_reward_zero_std"] = 1.0 - float(has_signal(by_prompt[is_scored]).mean())
    return metrics

"""Reads a checkpoint before the first step, and writes checkpoints at intervals and at the end."""

import contextlib
import logging
import secrets
import time
from collections.abc import Callable, Iterable
from functools import partial
from typing import Protocol

import torch

from raylm.errors import CheckpointError
from raylm.runs.checkpoints.layout import CheckpointMeta, compute_tie_break, read_meta
from raylm.runs.checkpoints.reader import SavedState
from raylm.runs.checkpoints.state import TensorRange
from raylm.runs.checkpoints.writer import CheckpointWriter
from raylm.runs.control import REQUESTED, TIME_LIMIT
from raylm.runs.events import Phase
from raylm.runs.storage import check_ownership
from raylm.trainer.callbacks.base import Callback, Run, StepResult
from raylm.trainer.callbacks.interval import Interval
from raylm.trainer.channel import Channel
from raylm.trainer.host_memory import fits_in_host_memory
from raylm.trainer.supervisor import CheckpointSaved

logger = logging.getLogger(__name__)

MAX_PAUSE_RATIO = 0.05
"""The default interval grows so that training pauses for checkpoints at most this share of the time."""
_POLL_S = 0.2


class DataPosition(Protocol):
    """Knows a run's place in its data (trainer/data.py)."""

    def find_window_start(self, run: Run) -> tuple[int, ...]:
        """Returns `CheckpointMeta.window_start`."""

    def count_epochs(self, run: Run) -> int:
        """Returns `CheckpointMeta.epoch`."""


class Checkpoints(Callback):
    """Schedules periodic checkpoints, and writes one whenever a callback requests it.

    Args:
        score: Returns `CheckpointMeta.score` for the current step, such as `compute_score`.
        host_share: The fraction of the node's host memory that this worker may use.
    """

    def __init__(
        self, data: DataPosition, channel: Channel, score: Callable[[Run], float | None], *, host_share: float = 1.0
    ) -> None:
        self._host_share = host_share
        self._channel = channel
        self._score = score
        self._data = data
        self._has_logged_waiting = False
        self._is_timed_save_due = False
        self._paused_s = 0.0

    def start(self, run: Run) -> None:
        """Loads the checkpoint that the run resumes from, and creates the writer."""
        job = run.job
        strategy = run.strategy
        config = run.config.checkpoint
        if job.start_from:
            state = SavedState(job.start_from, read_meta(job.start_from))
            strategy.load_state(state)
            if run.scaler:
                run.scaler.load_state(state)
        self._interval = Interval(
            run,
            steps=config.interval_steps,
            per_epoch=config.saves_per_epoch,
            minutes=config.interval_minutes,
        )
        self._saved_at = time.monotonic()
        # A random name that all ranks share: the sum over ranks broadcasts rank 0's number.
        token = torch.tensor(secrets.randbits(60) if strategy.rank == 0 else 0, device=strategy.device)
        self._writer = CheckpointWriter(
            job.run_dir.checkpoints,
            rank=strategy.rank,
            world_size=strategy.world_size,
            token=f"{int(strategy.sum_over_ranks(token)):015x}",
            keep_last=config.keep_last,
            keep_best=config.keep_best,
            send_history=self._channel.flush,
            store_history=lambda: self._channel.supervisor.store_history(self._channel.group),
            check_ownership=partial(check_ownership, job.run_dir),
            on_complete=partial(_announce, run, self._channel),
        )

    def before_step(self, run: Run) -> None:
        """Raises CheckpointError if a write in the background has failed."""
        self._writer.check()

    def after_step(self, run: Run, result: StepResult) -> None:
        """Requests a checkpoint at the end of an interval. The loop passes rank 0's request on to the other ranks."""
        config = run.config.checkpoint
        if not config.has_interval:
            interval_s = max(config.first_timed_save_s, self._paused_s / MAX_PAUSE_RATIO)
            self._is_timed_save_due = time.monotonic() - self._saved_at >= interval_s
        elif self._interval.is_due(run, result):
            if config.interval_minutes:
                self._is_timed_save_due = True
            else:
                run.save()
        # A timed save is put off until the last one is complete. Rank 0's writer waits for all ranks, so it knows.
        run.needs_backup |= run.strategy.rank == 0 and self._is_timed_save_due and self._writer.wait(0)

    def save(self, run: Run) -> None:
        """Writes a checkpoint. Blocks if it's the last one, or if there's no RAM for a background copy of the state."""
        run.show(Phase.SAVING)
        run.heartbeat(f"is saving step {run.step}")
        self._wait(run)
        self._saved_at = time.monotonic()  # after that wait, which a timed save never has
        self._is_timed_save_due = False
        ranges = run.strategy.collect_ranges()
        if run.scaler and run.strategy.rank == 0:
            ranges |= {name: TensorRange(tensor, 0, ()) for name, tensor in run.scaler.state().items()}
        metric = run.job.attempts[-1].score_name if run.job.attempts else run.config.checkpoint.metric
        loss = run.metrics.get("eval/loss")
        meta = CheckpointMeta(
            run.step,
            loss,
            score=self._score(run) if _can_be_best(run) else None,
            tie_break=compute_tie_break(run.metrics) if run.job.is_trial else 0.0,
            metric=metric,
            attempts=run.job.attempts,
            window_start=self._data.find_window_start(run),
            epoch=self._data.count_epochs(run),
            auto_precision=run.precision if run.config.training.precision == "auto" else None,
            unfit_precisions=run.strategy.module.unfit_precisions,
        )
        in_background = run.config.checkpoint.asynchronous and not run.is_over and self._can_copy(run, ranges.values())
        self._writer.save(ranges, meta, copy=in_background)
        if not in_background:
            self._wait(run)
        self._paused_s = time.monotonic() - self._saved_at

    def finish(self, run: Run) -> None:
        """Waits for a write that's still in the background when a trial ends. Raises CheckpointError if it fails."""
        if not run.strategy.is_true_on_all_ranks(self._writer.wait(0)):
            run.show(Phase.SAVING)
            self._wait(run)

    def _can_copy(self, run: Run, ranges: Iterable[TensorRange]) -> bool:
        num_bytes = sum(tensor_range.values.nbytes for tensor_range in ranges if tensor_range.needs_copy)
        fits = fits_in_host_memory(num_bytes, world_size=run.strategy.world_size, host_share=self._host_share)
        if not fits and run.strategy.rank == 0 and not self._has_logged_waiting:
            logger.info("training pauses for checkpoints: there's too little RAM to write them in the background")
            self._has_logged_waiting = True
        return fits

    def _wait(self, run: Run) -> None:
        """Waits until all ranks have written their shards. Progress on any rank counts as a heartbeat for all of
        them, so a slow upload isn't mistaken for a hang."""
        previous_bytes = 0
        while True:
            is_writing = not self._writer.wait(_POLL_S)
            num_writing, written_bytes = run.strategy.sum_numbers([is_writing, self._writer.written_bytes]).tolist()
            if not num_writing:
                return
            if written_bytes > previous_bytes:
                run.heartbeat(f"is saving step {run.step}")
            previous_bytes = written_bytes

    def close(self, run: Run) -> None:
        """Waits for any pending checkpoint, even if the run failed."""
        with contextlib.suppress(CheckpointError):
            self._writer.wait()


def compute_score(run: Run) -> float | None:
    """Returns the step's `checkpoint.metric` as a score, of which lower is better. None if it wasn't measured."""
    return run.config.checkpoint.compute_score(run.metrics)


def _announce(run: Run, channel: Channel, step: int) -> None:
    run.saved_step = step
    channel.send(CheckpointSaved(step))
    channel.flush()  # even if the next step crashes, the driver must know to count failures from here


def _can_be_best(run: Run) -> bool:
    """Returns whether this step's checkpoint may become the best one.

    Checkpoints caused by the clock or an interruption may not, or the result would depend on the machine's speed.
    `EarlyStopping` requests a checkpoint after every improvement.
    """
    return run.save_requested or (run.is_over and run.stopped not in (REQUESTED, TIME_LIMIT))

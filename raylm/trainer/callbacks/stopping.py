"""Stops a run early: at a time limit, on request, or when evaluations stop improving."""

import logging
import time
from collections.abc import Callable

from raylm.runs.attempts import find_first_comparable_step
from raylm.runs.control import NO_IMPROVEMENT, REQUESTED, TIME_LIMIT
from raylm.trainer.callbacks.base import Callback, Run, StepResult
from raylm.trainer.channel import Channel
from raylm.trainer.supervisor import Request

logger = logging.getLogger(__name__)


class EarlyStopping(Callback):
    """Stops after `training.early_stopping_patience` evaluations without an improvement.

    Also requests a checkpoint after each improvement, to keep the best one. For a trial, the sweep decides that.
    """

    _best_score = float("inf")
    _num_since_best = 0
    _has_warned = False

    def start(self, run: Run) -> None:
        """Loads a resumed run's earlier evaluations, if they measured the same thing."""
        first_step = max(1, find_first_comparable_step(run.job.attempts))
        lines = run.read_metrics() if run.step and run.strategy.rank == 0 else []
        scores = [run.config.checkpoint.compute_score(line) for line in lines if first_step <= line["step"] <= run.step]
        for score in run.strategy.broadcast([score for score in scores if score is not None]):
            self.record(score)
        patience = run.config.training.early_stopping_patience
        if patience is not None and not run.is_over and self._num_since_best >= patience:
            run.stopped = NO_IMPROVEMENT  # it had already stopped at this checkpoint

    def after_step(self, run: Run, result: StepResult) -> None:
        """Compares the evaluation after this step, if there is one, with the best so far."""
        patience = run.config.training.early_stopping_patience
        score = run.config.checkpoint.compute_score(run.metrics)
        if score is None:
            has_evaluated = any(name.startswith("eval/") for name in run.metrics)
            if patience is not None and has_evaluated and not self._has_warned and run.strategy.rank == 0:
                self._has_warned = True
                message = "The evaluation at step %d has no %s, so early stopping ignores it. Check checkpoint.metric."
                logger.warning(message, run.step, run.config.checkpoint.metric)
            return
        num_since_best = self.record(score)
        if patience is not None and num_since_best >= patience:
            run.stop(NO_IMPROVEMENT)
        saves_best = run.config.saves_best_evaluation or run.config.exports_best
        if saves_best and not num_since_best and not run.job.is_trial:
            run.save()

    def record(self, score: float) -> int:
        """Records the score of an evaluation. Returns the number of evaluations since the best one."""
        if score < self._best_score:
            self._best_score = score
            self._num_since_best = 0
        else:
            self._num_since_best += 1
        return self._num_since_best


class StopRequests(Callback):
    """Stops at the time limit or on request, and requests a checkpoint before a node is preempted. Only rank 0 checks
    this."""

    def __init__(self, channel: Channel, is_node_preempted: Callable[[], bool]) -> None:
        self._channel = channel
        self._node_goes_away = is_node_preempted
        self._has_saved = False

    def after_step(self, run: Run, result: StepResult) -> None:
        """Checks for the time limit, stop requests and node preemption."""
        if run.strategy.rank:
            return
        is_requested = self._channel.poll() is Request.STOP
        if is_requested:
            run.stop(REQUESTED)
        elif run.job.deadline and time.time() >= run.job.deadline:
            run.stop(TIME_LIMIT)
            # So the exported model has a score, unless it would count toward early stopping in a resumed run.
            run.needs_evaluation = run.job.is_trial or not run.config.training.early_stopping_patience
        is_preempted = not self._has_saved and self._node_goes_away()
        if is_preempted:
            self._has_saved = True
            run.needs_backup = True
        # Saving before the evaluation would leave a candidate for the best checkpoint without its score.
        needs_score = run.config.checkpoint.keep_best and (run.save_requested or run.is_over or run.config.exports_best)
        run.is_urgent = (is_preempted or is_requested) and not (needs_score or run.job.is_trial)

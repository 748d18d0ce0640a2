"""Stops a run early: at a time limit, on request, or when evaluations stop improving."""

import logging
import time
from collections.abc import Callable

from raylm.runs.attempts import find_first_comparable_step
from raylm.runs.control import NO_IMPROVEMENT, REQUESTED, STOP_FILE, find_stop_reason, is_paused
from raylm.runs.metrics import read_metrics
from raylm.trainer.callbacks.base import Callback, Run, StepResult

logger = logging.getLogger(__name__)

_PAUSE_POLL_S = 0.05


class EarlyStopping(Callback):
    """Stops after `training.early_stopping_patience` evaluations without an improvement.

    Also requests a checkpoint after each improvement, to keep the best one. A sweep's trial saves at every evaluation,
    because its checkpoints are its reports.
    """

    _best_score = float("inf")
    _num_since_best = 0
    _has_warned = False

    def start(self, run: Run) -> None:
        """Loads a resumed run's earlier evaluations, if they measured the same thing."""
        first_step = max(1, find_first_comparable_step(run.job.attempts))
        for line in read_metrics(run.job.run_dir.path):
            score = run.config.checkpoint.compute_score(line)
            if score is not None and first_step <= line["step"] <= run.step:
                self.record(score)
        patience = run.config.training.early_stopping_patience
        if patience is not None and not run.is_over and run.strategy.broadcast(self._num_since_best >= patience):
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
        is_report = run.config.saves_best_evaluation and run.job.is_trial
        if is_report or (saves_best and not num_since_best):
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

    def __init__(self, is_node_preempted: Callable[[], bool]) -> None:
        self._node_goes_away = is_node_preempted
        self._has_saved = False

    def start(self, run: Run) -> None:
        """Makes a resumed trial wait if its checkpoint hasn't been reported yet."""
        if not run.is_over:
            _wait_while_paused(run)

    def after_step(self, run: Run, result: StepResult) -> None:
        """Checks for the time limit, stop requests and node preemption."""
        if run.strategy.rank:
            return
        reason = find_stop_reason(run.job.run_dir.path, run.job.deadline)
        if reason == REQUESTED and run.job.is_trial:
            run.needs_backup = True
            reason = None  # `save` stops the trial later, so that this step's report includes any evaluation
        if reason:
            run.stop(reason)
        is_preempted = not self._has_saved and self._node_goes_away()
        if is_preempted:
            self._has_saved = True
            run.needs_backup = True
        # Saving before the evaluation would leave a candidate for the best checkpoint without its score.
        needs_score = run.config.checkpoint.keep_best and (run.save_requested or run.is_over or run.config.exports_best)
        run.is_urgent = (is_preempted or reason == REQUESTED) and not needs_score

    def save(self, run: Run) -> None:
        """Makes a trial wait at its checkpoint until the sweep continues or stops it."""
        if not run.job.is_trial or run.is_over:
            return
        _wait_while_paused(run)
        if run.strategy.broadcast((run.job.run_dir.path / STOP_FILE).exists()):
            run.stopped = REQUESTED


def _wait_while_paused(run: Run) -> None:
    while run.strategy.rank == 0 and is_paused(run.job.run_dir.path, run.step):
        run.heartbeat(f"is paused at step {run.step}")
        time.sleep(_PAUSE_POLL_S)

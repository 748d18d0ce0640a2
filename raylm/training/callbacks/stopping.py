"""Ends a run before its last step: at a time limit, on request, or if evaluations no longer improve."""

import time
from collections.abc import Callable

from raylm.errors import ConfigError, suggest_name
from raylm.runs.control import NO_IMPROVEMENT, REQUESTED, find_stop_reason, is_paused
from raylm.runs.metrics import read_metrics
from raylm.training.callbacks.base import Callback, Run, StepResult

_HOLD_POLL_S = 0.05


class EarlyStopping(Callback):
    """Stops after `training.early_stopping_patience` evaluations without an improvement.

    If the best weights are exported, requests a checkpoint after each improvement.
    """

    _best = float("inf")
    _worse = 0

    def start(self, run: Run) -> None:
        """See Callback. A resumed run includes its earlier evaluations."""
        for line in read_metrics(run.job.run.path):
            score = run.config.checkpoint.score(line)
            if score is not None and 0 < line["step"] <= run.step:
                self.record(score)

    def after_step(self, run: Run, result: StepResult) -> None:
        """See Callback."""
        section = run.config.checkpoint
        patience = run.config.training.early_stopping_patience
        score = section.score(run.metrics)
        if score is None:
            has_all_metrics = "eval/loss" in run.metrics and run.metrics.get("eval/unscored") != 1  # else no reward
            if section.metric.startswith("eval/") and has_all_metrics and self._best == float("inf"):
                problem = "is not a metric of this evaluation."
                remedy = f"{suggest_name(section.metric, run.metrics)} Then continue with training.resume=auto."
                raise ConfigError(f"checkpoint.metric={section.metric}", problem, remedy)
            return
        worse = self.record(score)
        if patience is not None and worse >= patience:
            run.stop(NO_IMPROVEMENT)
        if run.config.exports_best and not worse:
            run.save()

    def record(self, score: float) -> int:
        """Records the score of an evaluation. Returns the number of evaluations since the best one."""
        self._worse = 0 if score < self._best else self._worse + 1
        self._best = min(self._best, score)
        return self._worse


class StopRequests(Callback):
    """Stops at the time limit or on request, and requests a checkpoint before a node is preempted. Rank 0 checks
    this."""

    def __init__(self, is_node_preempted: Callable[[], bool]) -> None:
        self._node_goes_away = is_node_preempted
        self._has_saved = False

    def before_step(self, run: Run) -> None:
        """Waits as long as `runs.stopping.hold` stops the run at this step."""
        while run.strategy.rank == 0 and is_paused(run.job.run.path, run.step):
            run.beat(f"is held at step {run.step}")
            time.sleep(_HOLD_POLL_S)

    def after_step(self, run: Run, result: StepResult) -> None:
        """See Callback."""
        if run.strategy.rank:
            return
        reason = find_stop_reason(run.job.run.path, run.job.deadline)
        if reason:
            run.stop(reason)
        is_preempted = not self._has_saved and self._node_goes_away()
        if is_preempted:
            self._has_saved = True
            run.save()
        run.is_urgent = is_preempted or reason == REQUESTED

"""A session of a sweep: one run of its driver. It chooses the settings of trials and writes the journal."""

import logging
import os
import shutil
import time
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

from raylm.config.train import TrainConfig
from raylm.errors import RaylmError
from raylm.runs.checkpoints.layout import find_newest_checkpoint, list_checkpoints, remove_checkpoint
from raylm.runs.run_dir import RunDir
from raylm.runs.trackers.uploader import Uploader, join_uploaders, start_uploaders
from raylm.training.launch.nodes import Resources
from raylm.training.resolve import ResolvedRun
from raylm.tuning.journal import Journal, SweepState, TrialReport, end_attempt
from raylm.tuning.search import Search
from raylm.tuning.space import format_settings
from raylm.tuning.trial_configs import TrialConfigs

logger = logging.getLogger(__name__)

MAX_FAILURES = 8
"""Number of trials in a row that may fail without a report, if only time or tokens limit the sweep. Such trials hardly
use either, so the sweep might never end."""


@dataclass(frozen=True, slots=True)
class TrialPlan:
    """Plan of a trial for its process. metric: reported value; interval: steps between reports, None for a single one
    at the end; reported: step of the last report."""

    number: int
    resolved: ResolvedRun
    metric: str
    interval: int | None
    reported: int
    resources: Resources

    def __str__(self) -> str:
        """Ray Tune uses the text in names."""
        return str(self.number)


class SweepController:
    """State of a sweep during one run of its driver. A resumed sweep has several sessions."""

    def __init__(
        self, candidates: TrialConfigs, search: Search, journal: Journal, resources: Resources, *, retry_failed: bool
    ) -> None:
        """retry_failed: trials that failed before continue from their newest checkpoint."""
        self._candidates = candidates
        self._search = search
        self.journal = journal
        self._resources = resources
        self.config = candidates.config
        self.sweep_dir = candidates.sweep_dir
        self.trial_dir = candidates.trial_dir
        self._waiting = [
            trial.number
            for trial in self.state.trials.values()
            if not trial.has_ended or (retry_failed and trial.state == "failed")
        ]
        self._former_seconds = self.state.seconds
        self._started = time.monotonic()
        self._followers: dict[int, list[Uploader]] = {}
        """Running trial -> its trackers. Each trial is a separate run in them."""
        self._closing: list[Uploader] = []
        self._failures = 0
        self.interrupted = False
        journal.write("session", folder=self.state.folder or os.getcwd(), until=candidates.until)

    def __reduce__(self) -> Any:
        """Ray Tune pickles its stopper, which refers to the session. It is never restored from there."""
        return str, ("a session",)

    @property
    def state(self) -> SweepState:
        """State of the sweep."""
        return self.journal.state

    @property
    def seconds(self) -> float:
        """Wall time of all sessions, in seconds."""
        return self._former_seconds + time.monotonic() - self._started

    @property
    def num_trials(self) -> int | None:
        """Number of trials that the sweep will have; None if it depends on time or tokens."""
        return self._search.num_trials

    def is_over(self) -> bool:
        """Returns whether the budget of time or tokens is used up, or a signal stopped the sweep."""
        budget = self.config.budget
        out_of_time = budget.time_s is not None and self.seconds >= budget.time_s
        return self.interrupted or out_of_time or (budget.tokens is not None and self.state.tokens >= budget.tokens)

    def interrupt(self) -> None:
        """Stops the sweep after the current steps of its trials."""
        self.interrupted = True
        logger.info("stopping the sweep; continue it with raylm sweep --resume %s", self.sweep_dir)

    def has_more(self) -> bool:
        """Returns whether another trial may start."""
        left = self.num_trials is None or len(self.state.trials) < self.num_trials
        has_too_many_failures = self.num_trials is None and self._failures >= MAX_FAILURES
        return not self.is_over() and not has_too_many_failures and (bool(self._waiting) or left)

    def next_trial(self) -> TrialPlan | None:
        """Returns the plan of the next trial, or None if there are no more."""
        while self.has_more():
            if self._waiting:
                number = self._waiting.pop(0)
            else:
                number = len(self.state.trials)
                settings = self._search.suggest(number, self.state)
                if settings is None:
                    return None
                self.journal.write("trial", number=number, settings=settings)
            trial = self.state.trials[number]
            try:
                built = _continue_or_replace(self._candidates.build(number, trial.settings))
                resolved = self._candidates.check_trial(built, trial.settings)
            except RaylmError as error:
                self.record_end(number, "failed", str(error))
                continue
            config = resolved.config
            self.journal.write("start", number=number)
            self._followers[number] = start_uploaders(config, self.trial_dir(number))
            logger.info("trial %d starts: %s", number, format_settings(trial.settings))
            return TrialPlan(
                number,
                resolved,
                self._candidates.metric,
                self._candidates.report_interval(config),
                trial.last.step if trial.last else 0,
                replace(self._resources, num_workers=config.cluster.max_workers),
            )
        return None

    def record_report(self, number: int, report: TrialReport) -> None:
        """Writes a report to the journal."""
        self._failures = 0
        self.journal.write("report", number=number, **asdict(report))

    def record_end(self, number: int, state: str, reason: str = "", *, is_lost: bool = False) -> None:
        """Writes the end of a trial to the journal, closes its trackers, and deletes checkpoints.

        is_lost: see Trial.
        """
        trial = self.state.trials[number]
        run = RunDir(self.trial_dir(number))
        last = trial.last
        if state == "finished" and run.stopped.is_file() and last and last.progress < 100:
            reason = run.stopped.read_text()
        self._failures += state == "failed" and not trial.reports
        if self.num_trials is None and self._failures == MAX_FAILURES:
            logger.warning("%d trials in a row failed, so no more are started. Last reason: %s", MAX_FAILURES, reason)
        self._close_trackers(number, "failed" if state == "failed" else "finished")
        self.journal.write("end", number=number, state=state, reason=reason, is_lost=is_lost)
        result = f", {last.value:.4g} at step {last.step}" if last else ""
        logger.info("trial %d %s%s%s", number, state, result, f": {reason}" if reason else "")
        self._prune_checkpoints()

    def _prune_checkpoints(self) -> None:
        """Deletes the checkpoints of ended trials, unless `keep` selects them. Failed trials may continue, and the best
        one may have failed."""
        best = self.state.best(self.config.mode)
        for trial in self.state.trials.values():
            is_kept = self.config.keep == "all" or (best is not None and best[0] is trial)
            if trial.state in ("finished", "stopped") and not is_kept:
                run = RunDir(self.trial_dir(trial.number))
                shutil.rmtree(run.export, ignore_errors=True)  # it was the best one before the sweep was resumed
                for path in list_checkpoints(run.checkpoints):
                    remove_checkpoint(path)

    def _close_trackers(self, number: int, status: str) -> None:
        for follower in self._followers.pop(number, []):
            follower.end(status)
            self._closing.append(follower)

    def close(self) -> None:
        """Marks trials that have not ended as unfinished, and waits for trackers."""
        self.state.seconds = self.seconds
        end_attempt(self.state)
        self._prune_checkpoints()  # a stopped trial writes one after its end is recorded
        for number in list(self._followers):
            self._close_trackers(number, "stopped")
        join_uploaders(self._closing)


def _continue_or_replace(config: TrainConfig) -> TrainConfig:
    """Returns the configuration with which a trial continues from its checkpoint, or starts again if it has none."""
    if find_newest_checkpoint(RunDir(Path(config.run.dir)).checkpoints):
        return config.model_copy(update={"training": config.training.model_copy(update={"resume": "auto"})})
    return config.model_copy(update={"run": config.run.model_copy(update={"overwrite": True})})

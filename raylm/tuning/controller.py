"""The controller of a sweep: it chooses the hyperparameters of trials and writes the journal.

An attempt is one run of the sweep's driver. A sweep that was resumed has several attempts, each with a new controller.
"""

import logging
import os
import shutil
import time
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

from raylm.config.base import detach_objects
from raylm.config.train import TrainConfig
from raylm.errors import RaylmError
from raylm.runs.attempts import FORMAT
from raylm.runs.checkpoints.layout import find_newest_checkpoint, list_checkpoints, remove_checkpoint
from raylm.runs.control import STOP_FILE
from raylm.runs.run_dir import MARKER, RunDir
from raylm.runs.trackers.uploader import Uploader, join_uploaders, start_uploaders
from raylm.training.job import Resources
from raylm.training.resolve import ResolvedRun
from raylm.tuning.journal import Journal, SweepState, TrialReport, end_attempt
from raylm.tuning.search import Search
from raylm.tuning.space import format_settings
from raylm.tuning.trial_configs import TrialConfigs
from raylm.utils.ray_jobs import make_job_paths_relative

if TYPE_CHECKING:
    from raylm.tuning.tune_scheduler import TuneScheduler

logger = logging.getLogger(__name__)

MAX_FAILURES = 8
"""Number of trials in a row that may fail without a report, if only time or tokens limit the sweep. Such trials hardly
use either, so the sweep might never end."""


@dataclass(frozen=True, slots=True)
class TrialPlan:
    """Everything that the process of a trial needs to run it.

    resolved: has only the names of Python objects, because Ray Tune writes each plan to disk as a pickle.
    metric: name of the metric that the trial reports.
    interval: steps between reports; None for a single report at the end.
    reported_step: step of the last report, or 0.
    """

    number: int
    resolved: ResolvedRun
    metric: str
    interval: int | None
    reported_step: int
    resources: Resources

    def __str__(self) -> str:
        """Ray Tune uses the text in names."""
        return str(self.number)


class SweepController:
    """Starts trials, records their reports and enforces the budget, during one attempt of a sweep."""

    def __init__(
        self, trial_configs: TrialConfigs, search: Search, journal: Journal, resources: Resources, *, retry_failed: bool
    ) -> None:
        """retry_failed: trials that failed before continue from their newest checkpoint."""
        self._trial_configs = trial_configs
        self._search = search
        self.journal = journal
        self._resources = resources
        self.config = trial_configs.config
        self.sweep_dir = trial_configs.sweep_dir
        self.trial_dir = trial_configs.trial_dir
        self._waiting = [
            trial.number
            for trial in self.state.trials.values()
            if not trial.has_ended or (retry_failed and trial.state == "failed")
        ]
        self._previous_seconds = self.state.seconds
        self._started = time.monotonic()
        self._uploaders: dict[int, list[Uploader]] = {}
        """Running trial -> its trackers. Each trial is a separate run in them."""
        self._closing_uploaders: list[Uploader] = []
        self._consecutive_failures = 0
        self._scheduler = _make_scheduler(trial_configs)
        self.interrupted = False
        self.error: Exception | None = None
        """Error of the searcher or scheduler. It stops the sweep, and is raised after the trials have stopped."""
        folder = make_job_paths_relative(self.state.folder or os.getcwd())
        journal.write(
            "attempt",
            format=FORMAT,
            folder=folder,
            metric=trial_configs.metric,
        )

    def __reduce__(self) -> tuple[type[str], tuple[str]]:
        """Ray Tune pickles its stopper, which refers to the controller. It is never unpickled, so a placeholder is
        enough. This also keeps the user's searcher and scheduler out of Tune's files."""
        return str, ("a sweep controller",)

    @property
    def state(self) -> SweepState:
        """State of the sweep."""
        return self.journal.state

    @property
    def seconds(self) -> float:
        """Wall time of all attempts, in seconds."""
        return self._previous_seconds + time.monotonic() - self._started

    @property
    def num_trials(self) -> int | None:
        """Number of trials that the sweep will have; None if it depends on time or tokens."""
        return self._search.num_trials

    def is_over(self) -> bool:
        """Returns whether the budget of time or tokens is used up, or a signal or an error stopped the sweep."""
        budget = self.config.budget
        out_of_time = budget.time_s is not None and self.seconds >= budget.time_s
        out_of_tokens = budget.tokens is not None and self.state.tokens >= budget.tokens
        return self.interrupted or self.error is not None or out_of_time or out_of_tokens

    def interrupt(self) -> None:
        """Stops the sweep after the current steps of its trials."""
        self.interrupted = True
        logger.info("stopping the sweep; continue it with raylm sweep --resume %s", self.sweep_dir)

    def stop_running_trials(self) -> None:
        """Asks the running trials to stop after their current step. Ray Tune's own request waits for their next report,
        and `ray job stop` may kill them before it."""
        for trial in self.state.trials.values():
            run_dir = self.trial_dir(trial.number)
            if trial.state == "running" and (run_dir / MARKER).is_file():
                (run_dir / STOP_FILE).touch()

    def has_more_trials(self) -> bool:
        """Returns whether another trial may start."""
        is_below_limit = self.num_trials is None or len(self.state.trials) < self.num_trials
        has_too_many_failures = self.num_trials is None and self._consecutive_failures >= MAX_FAILURES
        return not self.is_over() and not has_too_many_failures and (bool(self._waiting) or is_below_limit)

    def start_next_trial(self) -> TrialPlan | None:
        """Records the start of the next trial and returns its plan. None if there are no more, or if the searcher waits
        for running trials."""
        while self.has_more_trials():
            if self._waiting:
                number = self._waiting.pop(0)
            else:
                number = len(self.state.trials)
                try:
                    settings = self._search.suggest(number, self.state)
                except Exception as error:  # a searcher can be the user's code
                    self.error = error
                    return None
                if settings is None:
                    return None
                self.journal.write("trial", number=number, settings=settings)
            trial = self.state.trials[number]
            try:
                trial_config = _resume_or_restart(self._trial_configs.build(number, trial.settings))
                resolved = self._trial_configs.check_trial(trial_config, trial.settings)
            except RaylmError as error:
                self.record_end(number, "failed", str(error))
                continue
            config = resolved.config
            self.journal.write("start", number=number)
            self._uploaders[number] = start_uploaders(config, self.trial_dir(number))
            logger.info("trial %d starts: %s", number, format_settings(trial.settings))
            return TrialPlan(
                number,
                replace(resolved, config=detach_objects(config)),
                self._trial_configs.metric,
                self._trial_configs.get_report_interval(config),
                trial.last.step if trial.last else 0,
                replace(self._resources, num_workers=config.cluster.max_workers),
            )
        return None

    def record_report(self, number: int, report: TrialReport) -> None:
        """Writes a report to the journal."""
        self._consecutive_failures = 0
        self.journal.write("report", number=number, **asdict(report))

    def should_stop(self, number: int) -> bool:
        """Returns whether the scheduler stops a trial after its newest report."""
        try:
            return self._scheduler is not None and self._scheduler.should_stop(number, self.state)
        except Exception as error:  # a scheduler can be the user's code
            self.error = self.error or error
            return False

    def record_end(self, number: int, state: str, reason: str = "", *, is_lost: bool = False) -> None:
        """Writes the end of a trial to the journal, closes its trackers, and deletes checkpoints.

        is_lost: whether the trial failed for a reason other than its settings, such as a lost node.
        """
        trial = self.state.trials[number]
        run = RunDir(self.trial_dir(number))
        last = trial.last
        if state == "finished" and run.stopped.is_file() and last and last.progress < 100:
            reason = run.stopped.read_text()
        if state == "failed" and not trial.reports:
            self._consecutive_failures += 1
        if self.num_trials is None and self._consecutive_failures == MAX_FAILURES:
            logger.warning("%d trials in a row failed, so no more are started. Last reason: %s", MAX_FAILURES, reason)
        self._close_trackers(number, "failed" if state == "failed" else "finished")
        self.journal.write("end", number=number, state=state, reason=reason, is_lost=is_lost)
        message = f"trial {number} {state}"
        if last:
            message += f", {last.value:.4g} at step {last.step}"
        if reason:
            message += f": {reason}"
        logger.info("%s", message)
        self._prune_checkpoints()

    def _prune_checkpoints(self) -> None:
        """Deletes the checkpoints of ended trials, unless `keep` selects them. Failed trials may continue, and the best
        one may have failed."""
        best = self.state.find_best(self.config.mode)
        for trial in self.state.trials.values():
            is_kept = self.config.keep == "all" or (best is not None and best[0] is trial)
            if trial.state in ("finished", "stopped") and not is_kept:
                run = RunDir(self.trial_dir(trial.number))
                shutil.rmtree(run.export, ignore_errors=True)  # it was the best one before the sweep was resumed
                for path in list_checkpoints(run.checkpoints):
                    remove_checkpoint(path)

    def _close_trackers(self, number: int, status: str) -> None:
        for uploader in self._uploaders.pop(number, []):
            uploader.end(status)
            self._closing_uploaders.append(uploader)

    def close(self) -> None:
        """Marks trials that have not ended as unfinished, and waits for trackers."""
        self.state.seconds = self.seconds
        end_attempt(self.state)
        self._prune_checkpoints()  # a stopped trial writes a checkpoint after its end is recorded
        for number in list(self._uploaders):
            self._close_trackers(number, "stopped")
        join_uploaders(self._closing_uploaders)


def _make_scheduler(trial_configs: TrialConfigs) -> "TuneScheduler | None":
    if trial_configs.config.scheduler.name == "none":
        return None
    from raylm.tuning.tune_scheduler import TuneScheduler

    return TuneScheduler(trial_configs)


def _resume_or_restart(config: TrainConfig) -> TrainConfig:
    """Returns the configuration with which a trial continues from its checkpoint, or starts again if it has none."""
    if find_newest_checkpoint(RunDir(Path(config.run.dir)).checkpoints):
        return config.model_copy(update={"training": config.training.model_copy(update={"resume": "auto"})})
    return config.model_copy(update={"run": config.run.model_copy(update={"overwrite": True})})

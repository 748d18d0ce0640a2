"""The Ray Tune callback that writes trials to their folders, shows their progress, and enforces the budget."""

import logging
import time
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from ray import tune
from ray.tune.experiment import Trial as TuneTrial
from ray.tune.logger import JsonLoggerCallback

from raylm.cluster.placement import Demand
from raylm.cluster.ray_internals import has_pending_placement_group
from raylm.cluster.waiting import ResourceWait, describe_wait
from raylm.config.shared import ClusterConfig
from raylm.config.sweep import LEARNING_RATE_KEY
from raylm.console.progress import ProgressLines, RunProgress
from raylm.errors import ConfigError, DataError, DivergenceError, RaylmError, RunDirError, last_line
from raylm.runs.attempts import read_attempts
from raylm.runs.checkpoints.layout import find_newest_step
from raylm.runs.control import STOP_FILE
from raylm.runs.events import read_events
from raylm.runs.run_dir import RunDir
from raylm.runs.storage import upload_history
from raylm.runs.trackers.uploader import Uploader, join_uploaders, start_uploaders
from raylm.training.launch.failures import describe_lost_workers, find_first_step_crash, is_disk_full
from raylm.training.launch.ray_train import free_placement_group
from raylm.tuning.results import prune_trials
from raylm.tuning.search import count_trials
from raylm.tuning.space import Settings, format_settings
from raylm.tuning.trial_configs import TrialConfigs
from raylm.tuning.trials import TRIAL_FILE, Trial, TuneResult, find_best, read_trials, write_trial
from raylm.tuning.walk import find_first_rate
from raylm.utils.display import ProgressLine
from raylm.utils.formatting import quote_argument
from raylm.version import __version__

logger = logging.getLogger(__name__)

_HOW_TO_RETRY = "In a sweep, retry with --resume --retry-failed, or start a new one to change a setting."
_ACTOR_START_S = 60
"""Seconds to wait, once the budget is spent, for an actor to start and replay its trial's stored reports."""
_MAX_FAILURES = 8
"""How many trials in a row may fail before their first report. Only applies without a trial limit, since such failures
barely use up a time or token budget."""


class TrialRecorder(JsonLoggerCallback):
    """Keeps `trials` and their files up to date. As a logger, it also writes the results for Tune's `ResultGrid`."""

    def __init__(
        self, configs: TrialConfigs, cluster: ClusterConfig, fingerprint: dict[str, str], *, retry_failed: bool
    ) -> None:
        """Loads any earlier trials from the sweep's folder.

        Args:
            cluster: The trials' cluster settings, for the start timeout and the restart limit.
            fingerprint: Digests of the sweep's inputs, from `SweepData.compute_fingerprint`.
            retry_failed: Whether to rerun trials that failed earlier.

        Raises:
            DataError: An input has changed since the earlier trials ran.
        """
        super().__init__()
        self.configs = configs
        self.trials = read_trials(configs.dir.path)
        self.is_interrupted = False
        self.storage_fault: RunDirError | None = None
        self.stopper = _Switch()
        self.cluster = cluster
        self._fingerprint = fingerprint
        self._retries_failed = retry_failed
        self._count = count_trials(configs)
        self._num_failures = 0
        self._wait = ResourceWait(cluster.start_timeout_s)
        self._next_trial = self._find_next_trial([])
        self._started = time.monotonic() - max((trial.sweep_s for trial in self.trials.values()), default=0.0)
        self._running: dict[int, RunProgress] = {}
        self._uploaders: dict[int, list[Uploader]] = {}
        self._pruned: set[int] = set()
        self._precision: str | None = None
        self._reasons: dict[TuneTrial, str] = {}
        self._saved_steps: dict[TuneTrial, int] = {}
        for name, digest in fingerprint.items():
            if any(trial.reports and trial.fingerprint.get(name) != digest for trial in self.trials.values()):
                problem = "has changed since the earlier trials, so their scores no longer apply."
                remedy = "Restore it, or start a new sweep with another output."
                for version in {trial.version for trial in self.trials.values()} - {__version__}:
                    remedy += f" If you changed nothing, continue with raylm {version}, which tokenized it differently."
                raise DataError(name, problem, remedy)

    def __getstate__(self) -> dict[str, object]:
        return {}  # Tune pickles its callbacks, but never needs them back

    def add_trial(self, number: int, settings: Settings) -> None:
        """Creates a new trial's folder."""
        self.configs.dir.claim_trial(number)
        trial = Trial(number, settings, has_comparable_loss=self.configs.has_comparable_loss)
        if self.configs.config.search_name == "walk":
            trial.start_rate = find_first_rate(settings, self.trials)
        elif LEARNING_RATE_KEY in settings:
            with suppress(ConfigError):  # the user's own optimizer has no default
                trial.start_rate = self.configs.find_start_rate(settings)
        self._save(trial)

    def may_add(self, number: int) -> bool:
        """Returns whether the budget allows a new trial with this number."""
        has_room = number < self._count.most if self._count else self._num_failures < _MAX_FAILURES
        if not has_room and not self._count:
            logger.warning("%d consecutive trials failed, so no more will be started", _MAX_FAILURES)
        return has_room and not self._is_over()

    def list_pending(self, concurrency: int) -> list[int]:
        """Returns the numbers of the trials still to train. With a time or token budget, returns only the first
        `concurrency` trials, since the rest may never start."""
        if self._is_over():
            return []
        states = ("unfinished", "failed") if self._retries_failed else ("unfinished",)
        pending = [number for number, trial in self.trials.items() if trial.state in states]
        pending += sorted(range(self._count_trials() or len(self.trials) + concurrency) - self.trials.keys())
        budget = self.configs.config.budget
        return pending[:concurrency] if budget.time_s or budget.tokens else pending

    def interrupt(self) -> None:
        """Stops the sweep after its trials' current steps."""
        self.is_interrupted = True
        logger.info("stopping the sweep once its trials have saved their checkpoints")

    def suspend(self, number: int) -> None:
        """Asks a trial, like any run, to stop with a checkpoint that it can resume from, even if it's losing."""
        (self.configs.trial_dir(number) / STOP_FILE).touch()

    def on_step_end(self, iteration: int, trials: list[TuneTrial], **info: object) -> None:
        """Asks the trials to stop once the sweep is interrupted or out of budget, and stops Tune after they have.

        Stopping Tune first would kill them after 10 s, even in the middle of writing a checkpoint.

        Raises:
            ClusterError: No trial got its resources within the start timeout.
        """
        self._next_trial = self._find_next_trial(trials)
        waiting = {number for number, progress in self._running.items() if progress.is_waiting}
        if any(trial.status == TuneTrial.RUNNING and int(str(trial)) not in waiting for trial in trials):
            self._wait.restart()
        elif self.is_interrupted or (self._wait.waited_s > _ACTOR_START_S and self._is_over()):
            self.stopper.is_set = True
        elif self._wait.is_overdue:
            raise self._wait.make_error(self._next_trial)
        for number, progress in self._running.items():
            self._start_trackers(number, progress)
            if self._is_over():
                self.suspend(number)

    def on_trial_start(self, iteration: int, trials: list[TuneTrial], trial: TuneTrial, **info: object) -> None:
        """Starts tracking a trial before its first step, or tells it not to train if the sweep is over."""
        self.log_trial_start(trial)
        stored = self.trials[int(str(trial))]
        run_dir = self.configs.trial_dir(stored.number)
        (run_dir / STOP_FILE).unlink(missing_ok=True)
        if self._is_over():
            self.suspend(stored.number)
            return
        self.configs.dir.check_ownership()
        if self._retries_failed and stored.state == "failed":
            stored = replace(stored, state="unfinished", reason="", has_diverged=False)
            self._save(stored)
        if not stored.has_ended and stored.number not in self._running:
            step = find_newest_step(self.configs.dir.locate_trial(stored.number).checkpoints)
            start = f"resumes after step {step}" if step else "starts"
            logger.info("trial %d %s: %s", stored.number, start, format_settings(stored.settings))
            self._running[stored.number] = RunProgress(run_dir, trial=stored.number)

    def log_trial_result(self, iteration: int, trial: TuneTrial, result: dict[str, Any]) -> None:
        """Stores a trial that has a new report or has ended. If the scheduler has stopped it, has Tune save it."""
        if "trial" in result:
            self._save(result.pop("trial"))
        is_stopped = result.pop("is_training", False) and result["done"]  # Tune sets `done` for the scheduler
        if not is_repeated(trial, result):
            super().log_trial_result(iteration, trial, result)
        if is_stopped:
            result["should_checkpoint"] = True

    def log_trial_save(self, trial: TuneTrial) -> None:
        """Marks a trial as stopped now that its checkpoints are complete, unless it's only paused."""
        if trial.last_result["done"]:
            self._save(replace(self.trials[int(str(trial))], state="stopped"))

    def on_trial_complete(self, iteration: int, trials: list[TuneTrial], trial: TuneTrial, **info: object) -> None:
        """Logs the trial's result, ends its trackers and deletes checkpoints that are no longer needed."""
        self._end(trial, self.trials[int(str(trial))])

    def note_error(self, trial: TuneTrial, error: Exception) -> None:
        """Records why a trial failed, and keeps Tune from restarting it if it would only fail again."""
        run = RunDir(self.configs.trial_dir(int(str(trial))))
        free_placement_group(run)
        if (step := run.read_saved_step() or 0) != self._saved_steps.get(trial, 0):  # earlier failures no longer count
            self._saved_steps[trial] = step
            trial.max_failures = trial.num_failures + self.cluster.max_failures
        attempts = read_attempts(run.path)
        starts_from_zero = bool(attempts) and attempts[-1].first_step == 0  # each restart is an attempt
        cause = getattr(error, "cause", error)
        if isinstance(cause, RunDirError) or is_disk_full(cause):  # says nothing about the trial's settings
            remedy = f"To continue the sweep: raylm sweep --resume {quote_argument(self.configs.dir)}"
            self.storage_fault = RunDirError(f"trial {int(str(trial))} is unfinished", str(cause), remedy)
            self.interrupt()
        elif isinstance(cause, DivergenceError):  # in a search for the learning rate, that's expected
            self._reasons[trial] = f"it diverged at {cause.where}: {cause.problem}"
            self.trials[int(str(trial))].has_diverged = True
        elif isinstance(cause, RaylmError):
            self._reasons[trial] = f"{cause} {_HOW_TO_RETRY}" if cause.remedy else str(cause)
        elif starts_from_zero and (crash := find_first_step_crash({0: cause}, run)):
            self._reasons[trial] = f"{crash} For settings that may help, try this trial with `raylm train`."
        else:
            self._reasons[trial] = describe_lost_workers([cause], run)
            return
        trial.max_failures = 0

    def on_trial_recover(self, iteration: int, trials: list[TuneTrial], trial: TuneTrial, **info: object) -> None:
        """Logs that Tune is restarting a trial."""
        logger.warning("trial %d was lost and is restarting: %s", int(str(trial)), self._explain(trial))

    def on_trial_error(self, iteration: int, trials: list[TuneTrial], trial: TuneTrial, **info: object) -> None:
        """Marks a trial as failed, unless storage is at fault. Clears its metrics so that Tune can't pick it."""
        stored = self.trials[int(str(trial))]
        if not stored.has_ended and not self.storage_fault:
            stored.state = "failed"
            stored.reason = self._explain(trial)
            self._save(stored)
        trial.metric_analysis.clear()
        self._end(trial, stored)

    def _explain(self, trial: TuneTrial) -> str:
        # If the trial's actor never started, the reason is only in Tune's error file.
        return self._reasons.pop(trial, "") or last_line(Path(trial.error_file).read_text())

    def describe_progress(self) -> ProgressLines:
        """Returns the sweep's progress, and a line for each running trial."""
        trials = list(self.trials.values())
        label = f"{sum(trial.has_ended for trial in trials)}/{self._count_trials() or '?'} trials done"
        details = ""
        if best := find_best(trials, self.configs.metric, self.configs.config.mode):
            trial, report = best
            details = f"best {self.configs.metric} {report.value:.4g} (trial {trial.number}, step {report.step})"
        lines = [ProgressLine(label, details, *self._estimate_progress(trials))]
        if self._wait.is_long and self._next_trial.resources and has_pending_placement_group():
            return ProgressLines("waiting", [*lines, ProgressLine(describe_wait(self._next_trial))])
        for number, run in sorted(self._running.items()):
            (line,) = run.read_lines().lines
            lines.append(replace(line, label=f"trial {number}  {line.label}"))
        return ProgressLines("trials", lines)

    def _estimate_progress(self, trials: list[Trial]) -> tuple[float, float | None]:
        """Returns the share that's done and the seconds left, going by whichever limit the sweep will reach first."""
        budget = self.configs.config.budget
        elapsed_s = time.monotonic() - self._started
        measurements = []  # a share of a limit, and when it was reached
        if budget.time_s:
            measurements.append((elapsed_s / budget.time_s, elapsed_s))
        if budget.tokens and trials:
            num_tokens = sum(trial.last.tokens for trial in trials)
            measurements.append((num_tokens / budget.tokens, max(trial.sweep_s for trial in trials)))
        if self._count and (ends_s := [trial.sweep_s for trial in trials if trial.has_ended]):
            measurements.append((len(ends_s) / self._count_trials(), max(ends_s)))
        done_ratio = max((ratio for ratio, _ in measurements), default=0.0)
        total_s = min((reached_s / ratio for ratio, reached_s in measurements if ratio), default=0.0)
        return done_ratio, total_s - elapsed_s if total_s > elapsed_s else None

    def close(self) -> None:
        """Waits for the trackers, and frees the workers of trials that Tune has killed."""
        for number in self._running:
            free_placement_group(RunDir(self.configs.trial_dir(number)))
            for uploader in self._uploaders.get(number, ()):
                uploader.end("stopped")
        join_uploaders([uploader for uploaders in self._uploaders.values() for uploader in uploaders])
        for number, uploaders in self._uploaders.items():
            if uploaders and number not in self._running:  # they've written their last files after the run's end
                upload_history(self.configs.dir.claim_trial(number))

    def _save(self, trial: Trial) -> None:
        trial.fingerprint = self._fingerprint
        trial.working_dir = self.configs.working_dir
        trial.sweep_s = time.monotonic() - self._started
        write_trial(self.configs.dir.path, trial)
        self.configs.dir.upload(self.configs.trial_dir(trial.number) / TRIAL_FILE)
        self.trials[trial.number] = trial

    def _count_trials(self) -> int:
        """Returns how many trials the sweep is known to have, or 0 if only time or tokens limit it."""
        return max(self._count.least, len(self.trials)) if self._count else 0

    def _find_next_trial(self, trials: list[TuneTrial]) -> Demand:
        """Returns what the next trial's actor needs. With Ray Train, that's nothing: the run waits for its workers."""
        pending = [trial for trial in trials if trial.status == TuneTrial.PENDING]
        needed = pending[0].placement_group_factory.required_resources if pending else {}
        resources = {name: needed[name] for name in ("CPU", "GPU") if name in needed}
        remedy = f"Then continue with raylm sweep --resume {quote_argument(self.configs.dir)}."
        return Demand("trial", 1, resources, self.cluster.placement, "resources", remedy)

    def _is_over(self) -> bool:
        budget = self.configs.config.budget
        is_out_of_time = budget.time_s and time.monotonic() - self._started >= budget.time_s
        is_out_of_tokens = budget.tokens and sum(trial.last.tokens for trial in self.trials.values()) >= budget.tokens
        return bool(self.is_interrupted or is_out_of_time or is_out_of_tokens)

    def _start_trackers(self, number: int, progress: RunProgress) -> None:
        """Starts a trial's trackers once its run has begun. They run in the driver, which has their credentials."""
        run_dir = self.configs.trial_dir(number)
        if number not in self._uploaders and progress.has_begun:
            metrics = self.configs.build(number, self.trials[number].settings).metrics  # saved configs omit secrets
            config = read_attempts(run_dir)[-1].load_config().replace({"metrics": metrics})
            self._uploaders[number] = start_uploaders(config, run_dir)

    def _end(self, trial: TuneTrial, stored: Trial) -> None:
        self.log_trial_end(trial)
        if stored.number not in self._running:
            return
        progress = self._running.pop(stored.number)
        progress.read_lines()  # logs its last warnings
        self._start_trackers(stored.number, progress)
        self._num_failures = 0 if stored.reports else self._num_failures + 1
        for uploader in self._uploaders.get(stored.number, ()):
            uploader.end(stored.state if stored.has_ended else "stopped")
        self._log_precision(stored.number)
        best = stored.find_best_report(self.configs.metric, self.configs.config.mode)
        score = f", best {self.configs.metric} {best.value:.4g} at step {best.step}" if best else ""
        logger.info("trial %d %s%s%s", stored.number, stored.state, score, stored.reason and f": {stored.reason}")
        self._pruned |= prune_trials(self.configs, [self.trials[key] for key in self.trials.keys() - self._pruned])

    def _log_precision(self, number: int) -> None:
        """Logs a trial's precision unless it's the previous trial's. Only the workers know what `auto` means."""
        precisions = [
            event["precision"] for event in read_events(self.configs.trial_dir(number)) if "precision" in event
        ]
        if precisions and precisions[-1] != self._precision:
            self._precision = precisions[-1]
            logger.info("trial %d trained in %s", number, self._precision)


def is_repeated(trial: TuneTrial, result: TuneResult) -> bool:
    """Returns whether Tune has already seen this report. A trial replays its reports after its actor restarts."""
    return bool(result["step"] <= trial.metric_analysis.get("step", {}).get("max", 0))


class _Switch(tune.Stopper):
    """A Tune stopper that ends the experiment once `is_set` is true."""

    is_set = False

    def __call__(self, trial_id: str, result: dict[str, object]) -> bool:
        return False

    def stop_all(self) -> bool:
        return self.is_set

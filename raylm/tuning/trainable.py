"""A trial as a Ray Tune trainable. Each step returns the run's next report.

A trial first replays its stored reports, without training, so the searcher and scheduler of a resumed sweep catch up.
Then it trains in a thread, which waits at each report until Tune asks for the next or stops the trial (supervisor.py).
It's a class because Tune gives a function trainable no time to release its workers or its GPU.
"""

import math
import os
import time
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, suppress
from dataclasses import asdict, replace
from pathlib import Path

from ray.tune import Trainable

from raylm.cluster.connection import WORKER_ENVIRONMENT, quiet_ray
from raylm.errors import RaylmError, TrainingError
from raylm.runs.attempts import read_attempts
from raylm.runs.control import REQUESTED, STOP_FILE
from raylm.runs.run_dir import RunDir
from raylm.runs.worker_log import set_up_worker_logging
from raylm.trainer.job import Resources, WorkerResult
from raylm.training.attempt import OpenRun, begin_attempt, open_run
from raylm.training.checks.cluster import check_device
from raylm.training.launch.failures import describe_failure, find_non_retryable_error, record_failure
from raylm.training.launch.startup import import_model_code
from raylm.training.planning.hardware import Machines
from raylm.training.result import write_end_event
from raylm.training.run import has_other_processes, launch
from raylm.training.supervisor import open_supervisor
from raylm.tuning.datasets import SweepData
from raylm.tuning.resources import trains_in_actor
from raylm.tuning.space import Settings
from raylm.tuning.supervisor import TrialSupervisor
from raylm.tuning.trial_configs import TrialConfigs
from raylm.tuning.trials import Trial, TrialReport, read_trial
from raylm.user_code.imports import forget_imported_files

_LOCK_TIMEOUT_S = 600.0
"""How long to wait for a lost or orphaned process to release a trial's run directory."""
_TRAINING_THREAD = ThreadPoolExecutor(1, "raylm-trial")
"""One thread for all trials. Each new thread could get another malloc arena, and each arena keeps its memory."""


def describe_trial_failure(error: Exception) -> str:
    """Returns an error's message. If it recommends `resume=auto`, adds what to do in a sweep instead."""
    if isinstance(error, RaylmError) and "resume=" in error.remedy:
        return f"{error} In a sweep, use --resume --retry-failed instead, or start a new one to change a setting."
    return describe_failure(error)


class TrialFailedError(Exception):
    """A trial failure that a restart wouldn't fix."""


class SweepTrial(Trainable):
    """Runs trials one after another in a reused actor. Tune's name for each trial is the trial's number."""

    def setup(
        self, config: Settings, configs: TrialConfigs, data: SweepData, resources: Resources, machines: Machines
    ) -> None:
        """Prepares the actor's process."""
        os.environ.update(WORKER_ENVIRONMENT)
        quiet_ray()
        set_up_worker_logging()
        with suppress(OSError):  # the folder can be missing on this node only if the sweep has no relative paths
            os.chdir(configs.working_dir)
        self._configs = configs
        self._data = data
        self._resources = resources
        self._machines = machines
        self._trial: Trial | None = None
        self._running: RunningTrial | None = None

    def step(self) -> dict[str, object]:
        """Returns the next report. If it isn't a replay, the result includes the `trial` for the driver to save."""
        run_dir = self._configs.trial_dir(int(self.trial_name))
        if self._trial is None:
            self.cleanup()
            self._trial = read_trial(run_dir)
        trial = self._trial
        if trial.state == "failed":
            raise TrialFailedError(trial.reason)
        result: dict[str, object] = {"run_dir": str(run_dir)}
        if self.iteration >= len(trial.reports):
            result["trial"] = trial
            if self._running or not (run_dir / STOP_FILE).exists():
                self._train_to_report(trial, run_dir)
        unsent = trial.reports[self.iteration :]
        result["done"] = not unsent or (len(unsent) == 1 and trial.has_ended)
        return result | (unsent[0] if unsent else trial.last).to_result(self._configs.metric)

    def _train_to_report(self, trial: Trial, run_dir: Path) -> None:
        try:
            with record_failure(RunDir(run_dir)):
                self._running = self._running or RunningTrial(
                    trial, self._configs, self._data, self._resources, self._machines
                )
                self._running.advance()
        except Exception as error:  # either way, Tune replaces the actor, whose GPU may be in a bad state
            if find_non_retryable_error([error]):
                raise TrialFailedError(describe_trial_failure(error)) from error
            raise

    def save_checkpoint(self, checkpoint_dir: str) -> None:
        """Stops training when a scheduler pauses the trial. The checkpoint is already in its run directory."""
        self.cleanup()

    def load_checkpoint(self, checkpoint: object) -> None:
        """Does nothing, because the next step resumes the run."""

    def reset_config(self, new_config: Settings) -> bool:
        """Switches to another trial. Cleanup is left to `step`, because Tune can't recover if the actor dies here."""
        self._trial = None
        return True

    def cleanup(self) -> None:
        """Stops training, and frees the model."""
        self._trial = None
        if self._running:
            from raylm.utils.device import release_freed_memory  # imports PyTorch

            self._running.stop()
            self._running = None
            forget_imported_files()
            release_freed_memory()


class RunningTrial:
    """A trial's training run, which starts when the object is created."""

    def __init__(
        self, trial: Trial, configs: TrialConfigs, data: SweepData, resources: Resources, machines: Machines
    ) -> None:
        self._trial = trial
        self._has_ended = False
        self._stack = ExitStack()
        resume = "auto" if read_attempts(configs.trial_dir(trial.number)) else None
        config = configs.build(trial.number, {**trial.settings, "training.resume": resume})
        import_model_code(config, owns_process=True)
        resolved = configs.check_trial(config, trial.settings)
        check_device(config, on_gpu=resources.use_gpu)
        from raylm.training.planning.layout import plan_layout  # imports PyTorch

        with ExitStack() as stack:
            run = stack.enter_context(open_run(resolved, wait_s=_LOCK_TIMEOUT_S))
            self._data = data.load(trial.settings, resolved, run.dir.start, run.scratch)
            layout = plan_layout(run.config, self._data, machines, run.dir)
            layout = replace(layout, engine_gpu_share=resources.engine_gpu_share)  # the sweep has divided its GPUs
            self._job = replace(
                begin_attempt(run, self._data, layout, resources), is_trial=True, start_time=time.time()
            )
            in_process = trains_in_actor(self._job.config)
            is_actor = has_other_processes(self._job, self._data, in_process=in_process)
            self._supervisor = self._stack.enter_context(open_supervisor(TrialSupervisor, run.dir, is_actor=is_actor))
            self._training = _TRAINING_THREAD.submit(self._train, run, machines, stack.pop_all(), in_process)

    def _train(self, run: OpenRun, machines: Machines, run_lock: ExitStack, in_process: bool) -> WorkerResult:
        with run_lock:
            run_lock.callback(self._end)
            result = launch(run, self._job, self._data, machines, self._supervisor, in_process=in_process)
            write_end_event(run.dir, result)
        return result

    def _end(self) -> None:
        self._has_ended = True
        self._supervisor.end()

    def advance(self) -> None:
        """Trains until the next report or the end of the run, and updates the trial. Re-raises training errors."""
        started = time.monotonic()
        trial = self._trial
        metric = self._job.config.checkpoint.metric
        report = None
        result = None
        while report is None and result is None:
            report = self._supervisor.wait_for_report(trial.last.step)
            if report is None and self._has_ended:
                result = self._training.result()
                report = result.last_report
        if report and report.step > trial.last.step:
            if not math.isfinite(report.value):
                raise TrainingError(f"step {report.step}", f"{metric} is {report.value}.")
            finite = {name: number for name, number in report.metrics.items() if math.isfinite(number)}
            stored = TrialReport(
                **asdict(replace(report, metrics=finite)),
                tokens=round(report.step * self._data.tokens_per_step),
                time_this_iter_s=time.monotonic() - started,
            )
            trial.reports.append(stored)
        if result and result.stopped != REQUESTED:
            if not trial.reports:
                raise TrainingError(f"step {result.steps}", f"the trial ended before it reported {metric}.")
            trial.state = "finished"
            trial.reason = result.stopped or ""

    def stop(self) -> None:
        """Stops training at its report, or else after its current step, and ends the supervisor."""
        with self._stack:
            if not self._training.done():
                self._supervisor.stop()
                wait([self._training])
                (self._job.run_dir.path / STOP_FILE).unlink(missing_ok=True)

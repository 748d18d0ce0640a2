"""A trial as a Ray Tune trainable. Each step returns the run's next report.

A trial first replays its stored reports, without training, so the searcher and scheduler of a resumed sweep catch up.
Then it trains in a thread, which waits at each report until Tune asks for the next (supervisor.py). Only a score
that could win the sweep gets a checkpoint, since writing one can take longer than the steps between two reports.

When a scheduler stops or pauses a trial, Tune calls `save_checkpoint` and waits for it, however long it takes. That
ends the run at its report. A function trainable would get no such time to write, or to release its workers.

Only then does the driver record the trial as stopped. Ctrl-C and the budget stop it like any other run, so it can
resume.
"""

import math
import os
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from pathlib import Path

from ray.tune import Trainable

from raylm.cluster.connection import WORKER_ENVIRONMENT, quiet_ray
from raylm.console.worker_log import set_up_worker_logging
from raylm.errors import ClusterError, DivergenceError, RaylmError, RunDirError, TrainingError
from raylm.models.files.opened import hold_models
from raylm.runs.attempts import read_attempts
from raylm.runs.checkpoints.layout import find_newest_step
from raylm.runs.control import REQUESTED, STOP_FILE
from raylm.runs.run_dir import MARKER, RunDir
from raylm.runs.storage import keep_history_stored
from raylm.storage.locks import lock_file
from raylm.trainer.job import Resources, WorkerResult
from raylm.trainer.supervisor import Decision, ScoreReport
from raylm.training.attempt import OpenRun, begin_attempt, open_run
from raylm.training.checks.cluster import check_device
from raylm.training.launch.failures import find_non_retryable_error, is_disk_full, record_failure
from raylm.training.launch.startup import import_model_code
from raylm.training.planning.hardware import Machines
from raylm.training.result import write_end_event
from raylm.training.run import decide_run, has_other_processes, launch
from raylm.training.supervisor import open_supervisor
from raylm.tuning.datasets import SweepData
from raylm.tuning.resources import trains_in_actor
from raylm.tuning.space import Settings
from raylm.tuning.supervisor import TrialSupervisor
from raylm.tuning.trial_configs import TrialConfigs
from raylm.tuning.trials import Trial, rank_trials, read_trial, read_trials
from raylm.user_code.imports import forget_imported_files

_LOCK_TIMEOUT_S = 600.0
"""How long to wait for a lost or orphaned process to release a trial's run directory."""
_TRAINING_THREAD = ThreadPoolExecutor(1, "raylm-trial")
"""One thread for all trials. Each new thread could get another malloc arena, and each arena keeps its memory."""


class SweepTrial(Trainable):
    """Runs trials one after another in a reused actor. Tune's name for each trial is the trial's number."""

    def setup(
        self,
        config: Settings,
        configs: TrialConfigs,
        start_trial: Callable[[Trial], "RunningTrial"],
        variables: Mapping[str, str | None],
    ) -> None:
        """Prepares the actor's process. `variables` are for its environment, where None removes one."""
        for name, value in variables.items():
            if value is None:
                os.environ.pop(name, None)
            else:
                os.environ[name] = value
        os.environ.update(WORKER_ENVIRONMENT)
        quiet_ray()
        set_up_worker_logging()
        with suppress(OSError):  # the folder can be missing on this node only if the sweep has no relative paths
            os.chdir(configs.working_dir)
        self._configs = configs
        self._start_trial = start_trial
        self._trial: Trial | None = None
        self._running: RunningTrial | None = None
        self._num_sent = 0

    def step(self) -> dict[str, object]:
        """Returns the next report. If it isn't a replay, the result includes the `trial` for the driver to save."""
        run_dir = self._configs.trial_dir(int(self.trial_name))
        if self._trial is None:
            self.cleanup()
            self._trial = _read_where_it_resumes(self._configs.dir.locate_trial(int(self.trial_name)))
            self._num_sent = 0
        trial = self._trial
        if trial.state == "failed":
            raise TrainingError(f"trial {trial.number}", "has failed before.")
        result: dict[str, object] = {"run_dir": str(run_dir)}
        if self._num_sent < len(trial.reports):
            report = trial.reports[self._num_sent]
            self._num_sent += 1
            result["done"] = trial.has_ended and report is trial.last
        else:
            is_training = self._train_to_report(trial, run_dir)
            result |= {"trial": trial, "is_training": is_training, "done": not is_training}
            report = trial.last
            self._num_sent = len(trial.reports)
        result["training_iteration"] = self._num_sent  # Tune would also count the reports that a restart repeats
        return result | report.to_result(self._configs.metric)

    def _train_to_report(self, trial: Trial, run_dir: Path) -> bool:
        if not self._running and (run_dir / STOP_FILE).exists():
            return False
        try:
            with _classify_errors(run_dir):
                self._running = self._running or self._start_trial(trial)
                return self._running.advance()
        except ClusterError:
            if (run_dir / STOP_FILE).exists():
                return False  # it was stopped while waiting for its workers, and can resume
            raise

    def save_checkpoint(self, checkpoint_dir: str) -> None:
        """Ends the run for the scheduler. Its checkpoints are in its run directory, so Tune's stays empty."""
        if self._running:
            with _classify_errors(self._configs.trial_dir(int(self.trial_name))):
                self._running.stop()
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

            self._running.close()
            self._running = None
            forget_imported_files()
            release_freed_memory()


@contextmanager
def _classify_errors(run_dir: Path) -> Iterator[None]:
    """Records a failure, and makes it a RaylmError if a restart would only repeat it. After any error, Tune replaces
    the actor, whose GPU may be in a bad state."""
    try:
        with record_failure(RunDir(run_dir)):
            yield
    except Exception as error:
        if is_disk_full(error) and not isinstance(error, RunDirError):
            raise RunDirError(type(error).__name__, str(error)) from error
        if isinstance(error, RaylmError) or not find_non_retryable_error([error]):
            raise
        raise TrainingError(type(error).__name__, str(error)) from error


def _read_where_it_resumes(run: RunDir) -> Trial:
    """Reads a trial. If it's unfinished, drops the reports after its last checkpoint, which it will make again."""
    trial = read_trial(run.path)
    if trial.reports and not trial.has_ended:
        with lock_file(run.path / MARKER, wait_s=_LOCK_TIMEOUT_S):  # a lost process may still be saving
            trial.drop_reports_after(find_newest_step(run.checkpoints))
    return trial


class RunningTrial:
    """A trial's training run, which starts when the object is created."""

    @hold_models()
    def __init__(
        self, trial: Trial, configs: TrialConfigs, data: SweepData, resources: Resources, machines: Machines
    ) -> None:
        self._trial = trial
        self._configs = configs
        self._report: ScoreReport | None = None
        """The report at which the ranks are waiting."""
        self._stack = ExitStack()
        resume = "auto" if read_attempts(configs.trial_dir(trial.number)) else None
        config = configs.build(trial.number, {**trial.settings, "training.resume": resume})
        import_model_code(config, owns_process=True)
        resolved = configs.check_trial(config, trial.settings)
        check_device(config, on_gpu=resources.use_gpu)
        with ExitStack() as stack:
            run = stack.enter_context(open_run(resolved, wait_s=_LOCK_TIMEOUT_S))
            self._data = data.load(trial.settings, resolved, run.dir.start, run.scratch)
            choices = decide_run(run, self._data, machines)
            # The sweep has already divided its GPUs, and given them to this actor if it expects no compiled graphs.
            compiles = config.training.compile is True
            self._choices = replace(choices, engine_gpu_share=resources.engine_gpu_share, compile=compiles)
            configs.dir.check_ownership()  # or the trial would take its run back from a newer driver
            self._job = replace(
                begin_attempt(run, self._data, self._choices, resources), is_trial=True, start_time=time.time()
            )
            in_process = trains_in_actor(self._job.config)
            is_actor = has_other_processes(self._job, self._data, in_process=in_process)
            self._supervisor = self._stack.enter_context(open_supervisor(TrialSupervisor, run.dir, is_actor=is_actor))
            self._training = _TRAINING_THREAD.submit(self._train, run, machines, stack.pop_all(), in_process)

    def _train(self, run: OpenRun, machines: Machines, run_lock: ExitStack, in_process: bool) -> WorkerResult:
        with run_lock:
            run_lock.callback(self._supervisor.end)
            run_lock.enter_context(keep_history_stored(run.dir))
            result = launch(
                run, self._job, self._choices, self._data, machines, self._supervisor, in_process=in_process
            )
            write_end_event(run.dir, result)
        return result

    def advance(self) -> bool:
        """Trains until the next report, updates the trial, and returns whether the run goes on. Re-raises its errors.

        The last report is held back until the run has ended, so that its checkpoint is complete, and a scheduler can't
        stop a finished trial.
        """
        trial = self._trial
        metric = self._configs.metric
        started = time.monotonic()
        while report := self._continue():
            score = report.score
            if not math.isfinite(score.value):
                raise DivergenceError(f"step {score.step}", f"{metric} is {score.value}.")
            trial.drop_reports_after(report.after_step)
            if score.step > trial.last.step:
                tokens = round(score.step * self._data.tokens_per_step)
                trial.reports.append(replace(score, tokens=tokens, time_this_iter_s=time.monotonic() - started))
                if not report.is_last:
                    return True
        result = self._training.result()
        if result.stopped != REQUESTED:
            if not trial.reports:
                raise TrainingError(f"step {result.steps}", f"the trial ended before it reported {metric}.")
            trial.state = "finished"
            trial.reason = result.stopped or ""
        return False

    def stop(self) -> None:
        """Ends the run at its report, and returns once its checkpoints are complete. Re-raises its errors."""
        if self._continue("the scheduler stopped it"):  # new workers have gone back to an earlier checkpoint
            raise ConnectionError("its workers were lost while it was stopping")
        self._training.result()

    def close(self) -> None:
        """Ends the supervisor. A run that's still waiting at a report saves first, so that it can resume."""
        with self._stack:
            while not self._training.done():
                self._continue(REQUESTED)

    def _continue(self, stop_reason: str | None = None) -> ScoreReport | None:
        """Answers the waiting report, and returns the next one. None if the run has ended."""
        decision = self._decide(self._report, stop_reason) if self._report else None
        while True:
            has_ended = self._training.done()
            self._report = self._supervisor.wait_for_report(decision)
            if self._report or has_ended:
                return self._report

    def _decide(self, report: ScoreReport, stop_reason: str | None) -> Decision:
        if not math.isfinite(report.score.value):
            return Decision(report.id, saves=False, stop_reason="it has diverged")
        if report.is_last:
            return Decision(report.id, self._should_keep(report.score.step, is_last=True))
        if stop_reason == REQUESTED or (self._job.run_dir.path / STOP_FILE).exists():
            return Decision(report.id, saves=True, stop_reason=REQUESTED)
        return Decision(report.id, self._should_keep(report.score.step, is_last=bool(stop_reason)), stop_reason)

    def _should_keep(self, step: int, *, is_last: bool) -> bool:
        """Returns whether a reported step needs a checkpoint: if it would win the sweep, should the unfinished trials
        all fail. With `keep=all`, a trial keeps its best and last steps in any case."""
        sweep = self._configs.config
        metric = self._configs.metric
        trial = replace(self._trial, state="finished")
        best = trial.find_best_report(metric, sweep.mode)
        is_best = best is not None and best.step == step
        if sweep.keep == "all":
            return is_best or is_last
        if not is_best:
            return False
        rivals = [other for other in read_trials(self._configs.dir.path).values() if other.has_result]
        return rank_trials([trial, *rivals], metric, sweep.mode)[0] is trial

"""A trial as a Ray Tune trainable. Each step returns one report: the metrics at the run's next checkpoint.

A trial first replays its stored reports, without training, so the searcher and scheduler of a resumed sweep catch up.
Then it trains in a thread, which waits at each checkpoint until Tune asks for the next report or stops the trial.
It's a class because Tune gives a function trainable no time to release its workers or its GPU.
"""

import math
import os
import statistics
import time
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path

from ray.tune import Trainable

from raylm.cluster.connection import WORKER_ENVIRONMENT, quiet_ray
from raylm.errors import RaylmError, TrainingError
from raylm.runs.attempts import read_attempts
from raylm.runs.checkpoints.layout import CheckpointMeta, list_checkpoint_folders, parse_checkpoint_step, read_meta
from raylm.runs.control import REQUESTED, STOP_FILE, pause_at_step
from raylm.runs.metrics import read_metrics, read_step_metrics
from raylm.runs.run_dir import RunDir
from raylm.runs.worker_log import set_up_worker_logging
from raylm.trainer.job import Resources, WorkerResult
from raylm.training.attempt import OpenRun, begin_attempt, open_run
from raylm.training.checks.cluster import check_device
from raylm.training.launch.failures import describe_failure, find_non_retryable_error, record_failure
from raylm.training.launch.startup import import_model_code
from raylm.training.planning.hardware import Machines
from raylm.training.result import write_end_event
from raylm.training.run import launch
from raylm.tuning.datasets import SweepData
from raylm.tuning.resources import trains_in_actor
from raylm.tuning.space import Settings
from raylm.tuning.trial_configs import TrialConfigs
from raylm.tuning.trials import Trial, TrialReport, read_trial
from raylm.user_code.imports import forget_imported_files

_POLL_S = 0.05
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
        self._step = trial.last.step
        self._percent = 0.0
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
            pause_at_step(run.dir.path, self._step + 1)
            self._training = _TRAINING_THREAD.submit(self._train, run, machines, stack.pop_all())

    def _train(self, run: OpenRun, machines: Machines, run_lock: ExitStack) -> WorkerResult:
        with run_lock:
            result = launch(run, self._job, self._data, machines, in_process=trains_in_actor(self._job.config))
            write_end_event(run.dir, result)
        return result

    def advance(self) -> None:
        """Trains until the next report or the end of the run, and updates the trial. Re-raises training errors."""
        started = time.monotonic()
        trial = self._trial
        metric = self._job.config.checkpoint.metric
        run_dir = self._job.run_dir.path
        scored = None
        result = None
        while scored is None and result is None:
            scored, result = self._wait_for_checkpoint()
        if scored is not None:
            value = scored.metric_value
            assert value is not None  # the score comes from it
            if not math.isfinite(value):
                raise TrainingError(f"step {self._step}", f"{metric} is {value}.")
            metrics = read_step_metrics(run_dir, self._step)
            step_times = [line["train/step_s"] for line in read_metrics(run_dir) if "train/step_s" in line]
            report = TrialReport(
                step=self._step,
                value=value,
                progress=self._percent,
                tokens=round(self._step * self._data.tokens_per_step),
                time_this_iter_s=time.monotonic() - started,
                metrics={name: number for name, number in metrics.items() if math.isfinite(number)},
                step_s=statistics.median(step_times) if step_times else None,
                optimizer_bytes=scored.optimizer_bytes,
            )
            trial.reports.append(report)
        if result and result.stopped != REQUESTED:
            if not trial.reports:
                raise TrainingError(f"step {result.steps}", f"the trial ended before it reported {metric}.")
            trial.state = "finished"
            trial.reason = result.stopped or ""

    def _wait_for_checkpoint(self) -> tuple[CheckpointMeta | None, WorkerResult | None]:
        """Waits for a new checkpoint or the end of training. Returns the checkpoint's metadata (None unless it has a
        score) and the run's result (None until training ends)."""
        run = self._job.run_dir
        pause_at_step(run.path, self._step + 1)
        while True:
            wait([self._training], _POLL_S)
            result = self._training.result() if self._training.done() else None
            for checkpoint in list_checkpoint_folders(run.checkpoints)[-1:]:
                if parse_checkpoint_step(checkpoint) <= self._step:
                    continue
                meta = read_meta(checkpoint)
                has_steps_left = self._data.order.has_step(meta.step, meta.epoch)
                # Hold back the last report until the run ends, so that a scheduler can't stop a finished trial.
                if result or has_steps_left:
                    num_steps = max(self._job.num_steps, meta.step + 1) if has_steps_left else meta.step
                    self._step = meta.step
                    self._percent = 100 * meta.step / num_steps
                    return (None if meta.score is None else meta), result
            if result:
                return None, result

    def stop(self) -> None:
        """Stops training at its current checkpoint, or else after its current step."""
        if not self._training.done():
            (self._job.run_dir.path / STOP_FILE).touch()
            wait([self._training])
            (self._job.run_dir.path / STOP_FILE).unlink(missing_ok=True)

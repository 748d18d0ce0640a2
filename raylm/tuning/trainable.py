"""A trial as a Ray Tune trainable: an ordinary training on Ray Train. A report is a checkpoint with its metric.

The training pauses after each step that is reported (`pause_at_step`), and continues when Ray Tune asks for the next
report. So the scheduler always decides about the current step, even if steps are very short. docs/architecture.md has a
drawing.

The trainable is a class, because Tune gives a function no time to stop its workers. Their GPUs would still be in use
when the next trial starts.
"""

import math
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from ray.tune import Trainable

from raylm.config.base import attach_objects
from raylm.errors import CheckpointError, ClusterError, RaylmError, RunDirError, TrainingError, last_line
from raylm.runs.checkpoints.layout import find_checkpoint, format_checkpoint_name, read_meta
from raylm.runs.control import STOP_FILE, pause_at_step
from raylm.runs.metrics import EventsWriter
from raylm.runs.run_dir import open_run_dir
from raylm.training.checks.cluster import check_device
from raylm.training.datasets import PreparedData, prepare_data
from raylm.training.feeder import feed_workers
from raylm.training.job import WorkerJob, WorkerResult
from raylm.training.launch import ray_train
from raylm.training.result import write_end_event
from raylm.training.start import begin_attempt, check_resume
from raylm.tuning.controller import TrialPlan
from raylm.tuning.journal import TrialReport
from raylm.tuning.trial_configs import compute_data_key
from raylm.utils.locks import work_folder

POLL_S = 0.05
STOP_TIMEOUT_S = 600.0
"""Time limit for a training to stop, which it does after its current step. Ray kills a trial's process after the same
time."""


@contextmanager
def begin_trial(plan: TrialPlan, prepared: PreparedData | None) -> Iterator[tuple[WorkerJob, PreparedData]]:
    """Locks a trial's run directory for the block, and begins an attempt. The sweep has already checked its settings.

    prepared: the trial's data, if the sweep has prepared it.
    """
    resolved = plan.resolved
    check_device(resolved.config, on_gpu=plan.resources.use_gpu)
    # If another process still trains this trial, its driver was killed, and it will end soon.
    with open_run_dir(resolved.config, wait_s=STOP_TIMEOUT_S) as run, work_folder(run.scratch) as scratch:
        EventsWriter(run.start).write_start(time.time())
        resume_point = check_resume(resolved, run)
        reused = prepared.reuse_for(resolved.config) if prepared else None
        data = reused or prepare_data(resolved, run.start, scratch)
        yield replace(begin_attempt(resolved, run, resume_point, data, plan.resources), is_trial=True), data


def train_trial(job: WorkerJob, data: PreparedData) -> WorkerResult:
    """Trains a trial on Ray Train. Raises the error that ended its workers."""
    from ray.train.torch import TorchTrainer

    with feed_workers(job, data) as worker_data:
        trainer = TorchTrainer(ray_train.train_func, **ray_train.configure_trainer(job, worker_data))
        with ray_train.supervise(trainer, job):
            return ray_train.collect_result(job, trainer.fit())


class RunningTrial:
    """A running trial. Creating the object starts the training."""

    def __init__(self, plan: TrialPlan, data: Mapping[str, PreparedData]) -> None:
        """data: prepared datasets by `compute_data_key`."""
        self._plan = plan
        self._config = plan.resolved.config
        self._reported_step = plan.reported_step
        self._context = ExitStack()
        prepared = data.get(compute_data_key(self._config))
        self._job, self._data = self._context.enter_context(begin_trial(plan, prepared))
        self._run = self._job.run
        self._num_steps = self._job.num_steps
        self._tokens_per_step = self._data.order.compute_mean_per_step(self._data.table.lengths)
        self._error: BaseException | None = None
        self._thread = threading.Thread(target=self._train, name="raylm-trial", daemon=True)
        self._thread.start()

    def wait_for_report(self) -> tuple[TrialReport | None, bool]:
        """Lets the training continue to its next report. Returns it, and whether the training has ended. The report is
        None if the training ended without a new one. Raises the error with which it ended."""
        interval = self._plan.interval
        next_step = 0
        if interval:
            next_step = (self._reported_step // interval + 1) * interval
            pause_at_step(self._run.path, next_step)
        checkpoint = self._run.checkpoints / format_checkpoint_name(next_step)
        while self._thread.is_alive():
            # The report of the last step comes after the end, so that no scheduler stops a finished trial.
            if next_step < self._num_steps and checkpoint.is_dir():
                report = self._read_report(checkpoint)
                if report is None:
                    return self.wait_for_report()
                return report, False
            time.sleep(POLL_S)
        if self._error is not None:
            raise self._error
        return self._read_report(find_checkpoint(self._run.checkpoints, "last")), True

    def _read_report(self, checkpoint: Path) -> TrialReport | None:
        """Returns the report in a checkpoint. None if it was reported before, or has no metric, as before a
        preemption."""
        meta = read_meta(checkpoint)
        previous_step = self._reported_step
        self._reported_step = meta.step
        if meta.score is None or meta.step <= previous_step:
            return None
        value = -meta.score if self._config.checkpoint.mode == "max" else meta.score
        if not math.isfinite(value):
            raise TrainingError(f"step {meta.step}", f"{self._plan.metric} is {value}.")
        return TrialReport(meta.step, value, self._num_steps, round(meta.step * self._tokens_per_step))

    def stop(self) -> None:
        """Stops the training after its current step. Raises TrainingError if it does not stop in time."""
        (self._run.path / STOP_FILE).touch()
        self._thread.join(STOP_TIMEOUT_S)
        if self._thread.is_alive():
            raise TrainingError(str(self._run.path), f"the training did not stop within {STOP_TIMEOUT_S:g} s.")

    def _train(self) -> None:
        try:
            write_end_event(self._run, train_trial(self._job, self._data))
        except BaseException as error:  # wait_for_report raises it
            self._error = error
        finally:
            self._context.close()


class SweepTrial(Trainable):
    """Each step returns one report of the training. The first step starts it."""

    def setup(
        self, config: dict[str, TrialPlan], data: Mapping[str, PreparedData] | None = None, objects: Sequence[str] = ()
    ) -> None:
        """Stores the plan, `config["trial"]`, the prepared datasets by `compute_data_key`, and the ObjectNames of the
        sweep."""
        self._objects = objects
        self._data = data or {}
        self._reset(config["trial"])

    def _reset(self, plan: TrialPlan) -> None:
        resolved = replace(plan.resolved, config=attach_objects(plan.resolved.config, self._objects))
        self._plan = replace(plan, resolved=resolved)
        self._running: RunningTrial | None = None
        # Not `_last_result`: Tune stores each result there, with its report, which a failure would then repeat.
        self._latest_metrics: dict[str, float] = {"progress": 0.0, "value": math.nan}

    def step(self) -> dict[str, Any]:
        """Waits for the next report, and returns it as a result for Tune, with these additional keys.

        ended: whether the training has ended by itself. Tune also sets `done` if it stops a trial.
        failure: why the training failed.
        is_lost: whether it failed for a reason other than its settings.
        """
        try:
            if self._running is None:
                sweep_dir = Path(self._plan.resolved.config.run.dir).parents[1]
                if not sweep_dir.is_dir():
                    problem = "is not visible on the head node of the cluster."
                    raise ClusterError(str(sweep_dir), problem, "Set dir to shared storage.")
                self._running = RunningTrial(self._plan, self._data)
            report, has_ended = self._running.wait_for_report()
        except Exception as error:
            is_lost = not isinstance(error, RaylmError) or isinstance(
                error, ClusterError | RunDirError | CheckpointError
            )
            return {**self._latest_metrics, "done": True, "failure": _describe_failure(error), "is_lost": is_lost}
        if report:
            self._latest_metrics = {"step": report.step, "progress": report.progress, "value": report.value}
        elif "step" not in self._latest_metrics and not self._plan.reported_step:
            return {**self._latest_metrics, "done": True, "failure": f"it ended before it reported {self._plan.metric}"}
        return {**self._latest_metrics, "report": report and asdict(report), "ended": has_ended, "done": has_ended}

    def reset_config(self, new_config: dict[str, TrialPlan]) -> bool:
        """Prepares the process for another trial."""
        self.cleanup()
        self._reset(new_config["trial"])
        return True

    def cleanup(self) -> None:
        """Stops the training and waits until it has released its resources."""
        if self._running is not None:
            running = self._running
            self._running = None
            running.stop()


def _describe_failure(error: BaseException) -> str:
    """Returns why a training failed, in one line."""
    if isinstance(error, RaylmError):
        return str(error)
    cause = getattr(error, "cause", None) or error
    return f"{type(cause).__name__}: {last_line(cause)}".rstrip(": ")

"""Runs a training from the driver: checks, data preparation, workers, export and report. `raylm.train` calls it."""

import json
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from raylm.config.train import TrainConfig
from raylm.runs.checkpoints.layout import find_newest_checkpoint, read_meta
from raylm.runs.checkpoints.mirror import copy_results
from raylm.runs.control import stop_on_signals
from raylm.runs.metrics import (
    METRICS_FILE,
    EventsWriter,
    read_events,
    read_latest_metrics,
    read_metrics,
    read_metrics_dataframe,
)
from raylm.runs.reports.run_report import sum_phase_seconds, write_run_report
from raylm.runs.run_dir import SUMMARY_FILE, RunDir
from raylm.runs.trackers.uploader import send_metrics
from raylm.training.callbacks.load import pickle_callbacks
from raylm.training.checks import check_run
from raylm.training.job import WorkerJob, WorkerResult
from raylm.training.launch.export_task import export_trained_model
from raylm.training.launch.nodes import wait_for_results
from raylm.training.start import StartedRun, start_run
from raylm.utils.display import ReadableResult
from raylm.utils.formatting import format_labeled

if TYPE_CHECKING:
    import pandas as pd

    from raylm.training.callbacks import Callback


@dataclass(frozen=True, slots=True)
class TrainResult(ReadableResult):
    """The result of `raylm.train`.

    Example:
        result = raylm.train("run.yaml")
        result.metrics_dataframe.plot(x="step", y="train/loss", backend="plotly")
    """

    run_dir: str
    """The run directory."""
    export_dir: str | None
    """Folder or URI of the exported model, or None if no model was exported."""
    adapter_dir: str | None
    """Folder or URI of the LoRA adapter, or None."""
    steps: int
    """Number of steps done. Fewer than planned if the run was stopped."""
    stopped: str | None
    """Why the run ended before its last step, or None."""
    metrics: dict[str, float]
    """The latest value of each metric, such as `train/loss` and `eval/loss`."""
    data: dict[str, Any]
    """Numbers of rows that were read, used and rejected, as in data.json."""
    seconds: dict[str, float] = field(default_factory=dict)
    """Wall time of each phase in events.jsonl."""
    report: str = ""
    """Path of report.html."""
    exported_step: int | None = None
    """Step of the exported model: the last one, or the one with the lowest evaluation loss."""
    kept_ratio: float | None = None
    """Fraction of the training's change that the exported model keeps, from 0 to 1. None if it is unknown."""

    @property
    def metrics_dataframe(self) -> "pd.DataFrame":
        """One row for each logged step, read from the run directory. The columns are `step`, `time` (Unix time) and the
        metrics. A metric is NaN in steps in which it was not measured."""
        return read_metrics_dataframe(Path(self.run_dir))

    def __str__(self) -> str:
        rows = []
        if self.stopped:
            rows.append(("stopped", f"after step {self.steps}: {self.stopped}. Continue with training.resume=auto."))
        labels = {"training loss": "train/loss", "evaluation loss": "eval/loss"}
        if "train/reward" in self.metrics:  # the loss of a policy gradient says nothing
            labels = {"reward": "train/reward", "evaluation": "eval/reward"}
        rows += [(label, f"{self.metrics[key]:.4g}") for label, key in labels.items() if key in self.metrics]
        if rejected := self.data["rejected"]:
            reasons = ", ".join(f"{reason} {count}" for reason, count in rejected.items())
            rows.append(
                ("rejected rows", f"{sum(rejected.values())} ({reasons}), listed in {self.run_dir}/rejected.jsonl")
            )
        rows += [("run directory", self.run_dir), ("report", self.report)]
        if self.export_dir:
            best = "" if self.exported_step == self.steps else f" of {self.steps}: the best one (checkpoint.metric)"
            rows += [("exported step", f"{self.exported_step}{best}"), ("model", self.export_dir)]
        elif self.adapter_dir:
            rows.append(("adapter", self.adapter_dir))
        return format_labeled(rows)


def run_training(
    config: TrainConfig,
    callbacks: "Sequence[Callback]" = (),
    *,
    may_use_driver: bool = False,
    start_time: float | None = None,
) -> TrainResult:
    """Runs a training and returns its results. may_use_driver: see `fit` in training/launch/ray_train.py.

    Errors in the configuration, the data files, the model's configuration and the run directory are raised before Ray
    starts and before a model is loaded. An earlier run in the directory changes only after all checks. Raises
    RaylmError.

    start_time: Unix time from which `training.max_time_s` counts. Default: now.
    """
    pickled = pickle_callbacks(callbacks)
    resolved = check_run(config)
    if start_time and config.training.max_time_s is not None:
        resolved = replace(resolved, deadline=start_time + config.training.max_time_s)
    with start_run(resolved) as started:
        run = started.job.run
        events = EventsWriter(run.path)
        with send_metrics(started.job.config, run.path):
            job = replace(started.job, callbacks=pickled)
            with stop_on_signals(run.path):
                result = run_workers(replace(started, job=job), may_use_driver=may_use_driver)
            exported = export_trained_model(job, result)  # a signal ends it at once: the checkpoint is complete
            events.write("sending metrics to trackers")
        export_dir = exported.export_dir if exported else None
        adapter_dir = exported.adapter_dir if exported else None
        write_end_event(run, result, model=export_dir or adapter_dir)
        report = write_run_report(run.path)
        if run.uri:
            copy_results(run.path, run.uri, pattern="*")
        return TrainResult(
            run_dir=str(run.path),
            export_dir=export_dir,
            adapter_dir=adapter_dir,
            steps=result.steps,
            stopped=result.stopped,
            metrics=read_latest_metrics(run.path),
            data=json.loads((run.path / SUMMARY_FILE).read_text()),
            seconds=sum_phase_seconds(read_events(run.path), read_metrics(run.path)),
            report=str(report),
            exported_step=exported.step if exported else None,
            kept_ratio=exported.kept_ratio if exported else None,
        )


def run_workers(started: StartedRun, *, may_use_driver: bool = False) -> WorkerResult:
    """Trains a run on its data, and waits until this machine sees the results. Raises the error that ended the workers.

    may_use_driver: see `fit` in training/launch/ray_train.py.
    """
    import ray

    from raylm.training.feeder import collect_reports, run_feeder
    from raylm.training.launch.ray_train import TrainData, fit

    job = started.job
    planned = started.data
    prepared = planned.prepared
    evaluation = (None, None) if job.replay else (prepared.evaluation, prepared.prompts)
    EventsWriter(job.run.path).write("starting the workers")
    with ExitStack() as stack:
        if not prepared.is_fully_read:  # also after an error, which may name the rejected rows
            stack.callback(lambda: planned.write_summary(job.run, collect_reports(job.run, prepared.report)))
        fetch_window = stack.enter_context(run_feeder(job, prepared)) if planned.order.needs_feeder else None
        data = TrainData(ray.put((prepared.table, planned.order)), ray.put(evaluation), fetch_window)
        result = fit(job, data, started.resources, may_use_driver=may_use_driver)
    wait_for_results(job.run, lambda: _find_missing_result(job, result))
    return result


def write_end_event(run: RunDir, result: WorkerResult, *, model: str | None = None) -> None:
    """Writes the last event of an attempt. model: where it has exported its model."""
    events = EventsWriter(run.path)
    if result.stopped:
        events.write("stopped", model=model, reason=result.stopped)
    else:
        events.write("done", model=model)


def _find_missing_result(job: WorkerJob, result: WorkerResult) -> str | None:
    """Returns the first result that this machine does not see, or None. The storage of `run.uri` is checked by the
    workers, which raise an error if they cannot write there."""
    newest = find_newest_checkpoint(job.run.checkpoints) or job.start_from
    saves = job.replay is None or job.replay.saves
    if saves and not job.run.uri and (newest is None or read_meta(newest).step < result.steps):
        return f"the checkpoint of step {result.steps}"
    first_step = job.attempts[-1].first_step if job.attempts else 0
    has_new_steps = result.steps > first_step
    if has_new_steps and not result.stopped and read_latest_metrics(job.run.path).get("step", 0) < result.steps:
        return f"the last line of {METRICS_FILE}"
    return None

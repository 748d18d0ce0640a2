"""Starts a run: `raylm.train`, a trial of a sweep and `raylm replay` all call `start_run`.

The order is fixed: lock the run directory, compare the settings with the earlier run, connect to Ray, place the
workers, read the first window, compare the data. Only then does the run directory change, so a refused attempt changes
nothing.
"""

import json
import logging
import os
import shutil
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace

from raylm.config.data import DataConfig
from raylm.data.batching.sampler import BatchOrder
from raylm.data.sources.resolve import name_files
from raylm.data.tokenization.report import DataReport
from raylm.errors import CheckpointError
from raylm.rollouts.origin import check_replayed_run, set_stale_rollouts_aside
from raylm.runs.attempts import Attempt, DatasetRecord, append_attempt, describe_changes, read_attempts
from raylm.runs.fingerprint import fingerprint_content
from raylm.runs.metrics import EventsWriter
from raylm.runs.progress import watch_run
from raylm.runs.run_dir import SUMMARY_FILE, RunDir, begin_run, dump_stored_settings, open_run_dir
from raylm.training.auto_steps import describe_choice
from raylm.training.checks import check_device
from raylm.training.datasets import PreparedData, make_reference_caches, prepare_data
from raylm.training.fingerprint import fingerprint_data, fingerprint_inputs
from raylm.training.job import WorkerJob
from raylm.training.launch.nodes import Resources, find_resources
from raylm.training.piece_list import describe_changed_piece, write_piece_list
from raylm.training.resolve import ResolvedRun
from raylm.training.resume import ResumePoint, describe_resume, find_resume_point
from raylm.training.run_length import (
    count_examples_per_step,
    describe_steps,
    warn_about_idle_workers,
    warn_about_run_length,
)
from raylm.training.score_name import name_score
from raylm.utils.cluster import connect_to_ray, describe_connecting
from raylm.utils.files import write_atomically
from raylm.utils.locks import work_folder
from raylm.utils.urls import hide_secrets

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class PlannedData:
    """The data of a run, and their order."""

    prepared: PreparedData
    order: BatchOrder

    def write_summary(self, run: RunDir, report: DataReport) -> None:
        """Writes data.json: the counts of the training rows that were read, and the run's size."""
        summary = {
            **report.summarize(),
            "num_windows": self.order.num_windows,
            "num_steps": self.order.num_steps,
            "num_epochs": len(self.order.steps_per_epoch),
            "examples_per_step": count_examples_per_step(self.order, self.prepared.table),
        }
        write_atomically(run.path / SUMMARY_FILE, json.dumps(summary, indent=1))


@dataclass(frozen=True, slots=True)
class StartedRun:
    """A run whose workers can start."""

    job: WorkerJob
    resources: Resources
    data: PlannedData


@contextmanager
def start_run(
    resolved: ResolvedRun,
    *,
    prepared: PreparedData | None = None,
    resources: Resources | None = None,
    wait_s: float = 0.0,
    is_trial: bool = False,
) -> Iterator[StartedRun]:
    """Starts an attempt of a run. Within the block, the run directory is locked, Ray is connected, and the progress is
    shown. Raises RaylmError.

    prepared, resources: the data and the resources, if a sweep already has them for all its trials.
    wait_s: time to wait for another process that uses the run directory.
    is_trial: see `WorkerJob.is_trial`.
    """
    config = resolved.config
    with open_run_dir(config, wait_s=wait_s) as run:
        point = find_resume_point(config, run)
        _check_fingerprint(resolved, run, point, fingerprint_inputs(config))
        events = EventsWriter(run.start)
        events.write(describe_connecting(config.cluster.address))
        needed_cpus = config.cluster.max_workers * (config.cluster.cpus_per_worker or 1) + 1
        with (
            watch_run(run.path),
            connect_to_ray(config.cluster.address, num_cpus=max(os.cpu_count() or 1, needed_cpus)),
            work_folder(run.path / "copied-rows") as scratch,
        ):
            resources = resources or find_resources(config, run)
            check_device(config, on_gpu=resources.use_gpu)
            if prepared is None or not prepared.fits(config):
                events.write("tokenizing")
                prepared = prepare_data(resolved, run.start, scratch)
            config = prepared.resolve_auto(config)
            if choice := describe_choice(resolved.config, config):
                logger.info("auto: chose %s for this dataset", choice)
            resolved = replace(resolved, config=config)
            data = _plan_data(resolved, prepared)
            earlier = read_attempts(run.path) if config.training.resume else []
            attempt = _describe_attempt(resolved, point, data, number=len(earlier))
            _check_fingerprint(resolved, run, point, attempt.fingerprint, data)
            job = replace(_make_job(resolved, run, point, data, attempt), is_trial=is_trial)
            _log_resume(job, point, earlier)
            begin_run(config, run)
            set_stale_rollouts_aside(run, earlier, attempt)  # first, so that the next attempt does it after a kill
            append_attempt(run.path, attempt)
            _clear_outdated_windows(job, len(prepared.dataset.windows))
            write_piece_list(run, prepared.dataset)
            data.write_summary(run, prepared.report)
            yield StartedRun(job, resources, data)


def _check_fingerprint(
    resolved: ResolvedRun,
    run: RunDir,
    point: ResumePoint,
    fingerprint: Mapping[str, str],
    data: PlannedData | None = None,
) -> None:
    """Raises CheckpointError if a run does not fit the checkpoint or the recorded rollouts that it would train on.

    data: to name the rows that have changed.
    """
    settings = dump_stored_settings(resolved.config)
    try:
        point.check(run, settings, fingerprint)
    except CheckpointError as error:
        if data is None:
            raise
        earlier_run = run.uri or str(run.path)
        if point.origin and point.checkpoint:
            earlier_run = str(point.checkpoint.parent.parent)
        change = describe_changed_piece(earlier_run, data.prepared.dataset)
        raise CheckpointError(error.where, f"{error.problem} {change}".strip(), error.remedy) from None
    rollout = resolved.config.rollout
    if rollout and rollout.replay:
        check_replayed_run(rollout.replay, settings, fingerprint)


def _clear_outdated_windows(job: WorkerJob, num_windows: int) -> None:
    """Deletes the window records of attempts that this one doesn't continue, which may have had other data."""
    run = job.run
    marker = run.windows / f"started-{job.attempts[0].time}"
    if not marker.is_file():
        shutil.rmtree(run.windows, ignore_errors=True)
    if num_windows > 1:
        run.windows.mkdir(exist_ok=True)
        marker.touch()


def _plan_data(resolved: ResolvedRun, prepared: PreparedData) -> PlannedData:
    order = prepared.plan(resolved.config)
    logger.info("data.train: %s", describe_steps(order, prepared.table))
    warn_about_run_length(resolved.config, order.num_steps)
    warn_about_idle_workers(resolved.config)
    return PlannedData(prepared, order)


def _describe_attempt(resolved: ResolvedRun, point: ResumePoint, data: PlannedData, *, number: int) -> Attempt:
    config = resolved.config
    versions = [fingerprint_content(file) for file in resolved.train_files]
    return Attempt(
        number=number,
        first_step=point.step,
        num_steps=data.order.num_steps,
        settings=dump_stored_settings(config),
        code=resolved.code,
        commits=resolved.commits,
        score_name=name_score(resolved, data.prepared),
        origin=point.origin,
        time=round(time.time(), 3),
        fingerprint=fingerprint_inputs(config) | fingerprint_data(data.prepared.dataset, data.prepared.table),
        datasets=tuple(_describe_datasets(data.prepared)),
        files=dict(zip(name_files(resolved.train_files), versions, strict=True)),
    )


def _describe_datasets(prepared: PreparedData) -> Iterator[DatasetRecord]:
    for index, source in enumerate(prepared.report.sources):
        num_rows = source.used if prepared.is_fully_read else None
        yield DatasetRecord(source.path, num_rows, prepared.dataset.digest_source(index)[:16])


def _make_job(resolved: ResolvedRun, run: RunDir, point: ResumePoint, data: PlannedData, attempt: Attempt) -> WorkerJob:
    config = resolved.config
    # Workers read no data files, and Ray shows their arguments in its dashboard.
    data_config = DataConfig.model_validate(hide_secrets(config.data.model_dump(mode="json")))
    return WorkerJob(
        config=config.model_copy(update={"data": data_config}),
        run=run,
        num_steps=data.order.num_steps,
        steps_per_epoch=data.order.steps_per_epoch,
        fingerprint=dict(attempt.fingerprint),
        start_from=point.checkpoint,
        attempts=(*point.history, replace(attempt, files={})),
        deadline=resolved.deadline,
        reference_caches=make_reference_caches(config, run),
    )


def _log_resume(job: WorkerJob, point: ResumePoint, earlier: list[Attempt]) -> None:
    """Logs what has changed since the last attempt, and the step with which the run continues."""
    attempt = job.attempts[-1]
    before = [*point.history, *earlier]
    if before:
        for change in describe_changes(before[-1], attempt):
            logger.info("since the last start: %s", change)
    if not point.checkpoint:
        return
    previous_num_steps = before[-1].num_steps if before else None
    progress = describe_resume(job.config, point.step, job.num_steps, previous_num_steps)
    logger.info("resuming from %s: %s", point.checkpoint, progress)

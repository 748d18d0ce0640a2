"""Begins an attempt: one start of a run, whether it's new or resumed.

The settings are compared with the earlier attempt before the data is read, and the data afterward. Only then does the
run directory change, so a refused attempt changes nothing.
"""

import logging
import shutil
import time
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

from raylm.config.data import DataConfig
from raylm.data.cache import compute_key
from raylm.data.sources.resolve import name_files
from raylm.errors import CheckpointError
from raylm.rollouts.origin import check_replayed_run, set_stale_rollouts_aside
from raylm.runs.attempts import Attempt, DatasetRecord, append_attempt, describe_changes, read_attempts
from raylm.runs.checkpoints.layout import WINDOWS
from raylm.runs.fingerprint import fingerprint_content
from raylm.runs.metrics import EventsWriter
from raylm.runs.run_dir import RunDir, begin_run, dump_stored_settings
from raylm.training.auto_steps import describe_choice
from raylm.training.datasets import PreparedData, make_reference_caches
from raylm.training.fingerprint import compute_run_fingerprint, compute_settings_fingerprint
from raylm.training.job import Resources, WorkerJob
from raylm.training.piece_list import describe_changed_piece, write_piece_list
from raylm.training.resolve import ResolvedRun
from raylm.training.resume import ResumePoint, describe_resume, find_resume_point
from raylm.training.run_length import (
    describe_steps,
    warn_about_idle_workers,
    warn_about_run_length,
)
from raylm.training.score_name import name_score
from raylm.utils.urls import hide_secrets

logger = logging.getLogger(__name__)


def check_resume(resolved: ResolvedRun, run: RunDir) -> ResumePoint:
    """Returns where the run starts. Raises RaylmError if its settings don't match the attempt that it continues."""
    point = find_resume_point(resolved.config, run)
    _check_fingerprint(resolved, run, point, compute_settings_fingerprint(resolved.config))
    return point


def begin_attempt(
    resolved: ResolvedRun, run: RunDir, point: ResumePoint, data: PreparedData, resources: Resources
) -> WorkerJob:
    """Records a new attempt in the locked run directory, and returns the workers' job. Raises CheckpointError if the
    data doesn't match the attempt that it continues."""
    config = data.resolve_auto(resolved.config)
    if choice := describe_choice(resolved.config, config):
        logger.info("auto: chose %s for this dataset", choice)
    resolved = replace(resolved, config=config)
    logger.info("data.train: %s", describe_steps(data.order, data.table))
    warn_about_run_length(config, data.order.num_steps)
    warn_about_idle_workers(config)
    earlier = read_attempts(run.path) if config.training.resume else []
    attempt = _describe_attempt(resolved, point, data, number=len(earlier))
    _check_fingerprint(resolved, run, point, attempt.fingerprint, data)
    job = replace(_make_job(resolved, run, point, data, attempt), resources=resources)
    _log_resume(job, point, earlier)
    begin_run(config, run)
    set_stale_rollouts_aside(run, earlier, attempt)  # first, so that the next attempt does it after a kill
    append_attempt(run.path, attempt)
    _clear_outdated_windows(run, attempt, has_checkpoint=point.checkpoint is not None)
    write_piece_list(run, data.dataset)
    data.write_summary(run, data.report)
    EventsWriter(run.path).write("starting the workers")
    return job


def _check_fingerprint(
    resolved: ResolvedRun,
    run: RunDir,
    point: ResumePoint,
    fingerprint: Mapping[str, Any],
    data: PreparedData | None = None,
) -> None:
    """Raises CheckpointError if a run does not fit the checkpoint or the recorded rollouts that it would train on.

    data: to name the rows that have changed.
    """
    try:
        point.check(run, fingerprint)
    except CheckpointError as error:
        if data is None:
            raise
        earlier_run = run.uri or str(run.path)
        if point.origin and point.checkpoint:
            earlier_run = str(point.checkpoint.parent.parent)
        change = describe_changed_piece(earlier_run, data.dataset)
        raise CheckpointError(error.where, f"{error.problem} {change}".strip(), error.remedy) from None
    rollout = resolved.config.rollout
    if rollout and rollout.replay:
        check_replayed_run(rollout.replay, fingerprint)


def _clear_outdated_windows(run: RunDir, attempt: Attempt, *, has_checkpoint: bool) -> None:
    """Deletes the records of windows, unless they belong to the data of this attempt and of its checkpoint. An earlier
    attempt that took no step may have had other data."""
    key = compute_key({name: value for name, value in attempt.fingerprint.items() if name.startswith(("data", "run"))})
    marker = run.windows / f"data-{key}"
    if not (has_checkpoint and marker.is_file()):
        shutil.rmtree(run.windows, ignore_errors=True)
    if WINDOWS in attempt.fingerprint:
        run.windows.mkdir(exist_ok=True)
        marker.touch()


def _describe_attempt(resolved: ResolvedRun, point: ResumePoint, data: PreparedData, *, number: int) -> Attempt:
    config = resolved.config
    versions = [fingerprint_content(file) for file in resolved.train_files]
    return Attempt(
        number=number,
        first_step=point.step,
        num_steps=data.order.num_steps,
        settings=dump_stored_settings(config),
        code=resolved.code,
        score_name=name_score(resolved, data),
        origin=point.origin,
        time=round(time.time(), 3),
        fingerprint=compute_run_fingerprint(config, data.dataset, data.table),
        datasets=tuple(_describe_datasets(data)),
        files=dict(zip(name_files(resolved.train_files), versions, strict=True)),
    )


def _describe_datasets(prepared: PreparedData) -> Iterator[DatasetRecord]:
    for index, source in enumerate(prepared.report.sources):
        num_rows = source.used if prepared.is_fully_read else None
        yield DatasetRecord(source.path, num_rows, prepared.dataset.digest_source(index)[:16])


def _make_job(
    resolved: ResolvedRun, run: RunDir, point: ResumePoint, data: PreparedData, attempt: Attempt
) -> WorkerJob:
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

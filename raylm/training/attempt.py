"""Begins an attempt: one start of a run's workers, whether it's new, resumed or restarted with other choices.

The settings are compared with the earlier attempt before the data is read, and the data afterward. Only then does the
run directory change, so a refused attempt changes nothing.
"""

import logging
import shutil
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

from raylm.config.data import DataConfig
from raylm.config.train import TrainConfig
from raylm.data.batching.sampler import BatchOrder
from raylm.data.batching.split import HeldOutRows
from raylm.data.detection.resolve import name_files
from raylm.data.snapshots.objects import DataObject
from raylm.data.templates.resolve import log_fallback_template
from raylm.errors import CheckpointError
from raylm.models.files.opened import list_held_models
from raylm.models.resolved import Ancestor
from raylm.runs.attempts import (
    Attempt,
    DatasetRecord,
    append_attempt,
    describe_changes,
    describe_code_changes,
    list_given,
    read_attempts,
)
from raylm.runs.changes import SAME_STEPS
from raylm.runs.checkpoints.layout import find_newest_checkpoint, read_meta
from raylm.runs.control import NO_IMPROVEMENT, REQUESTED, TIME_LIMIT
from raylm.runs.events import Phase, PhaseStart, append_event
from raylm.runs.opening import begin_run, check_run_dir, open_run_dir
from raylm.runs.ownership import claim
from raylm.runs.parents import link_parent, use_links
from raylm.runs.recording import dump_used_settings
from raylm.runs.run_dir import MARKER, OTHER_TOOLS_FILE, RunDir
from raylm.runs.storage import check_ownership
from raylm.runs.trackers.uploader import has_unsent_metrics
from raylm.storage.locks import work_folder
from raylm.storage.retries import check_before_writes
from raylm.storage.urls import hide_secrets
from raylm.trainer.job import Resources, WorkerJob
from raylm.training.choices import Choices
from raylm.training.data.datasets import (
    OVERLAP_KEY,
    ROWS_KEY,
    PreparedData,
    fingerprint_data,
    fingerprint_unordered_rows,
    make_reference_caches,
)
from raylm.training.data.steps import describe_choice, describe_steps, warn_about_run_length
from raylm.training.resolve import ResolvedRun
from raylm.training.result import has_all_results, read_end_event
from raylm.training.resume.fingerprint import (
    describe_changed_piece,
    fingerprint_inputs,
    write_piece_list,
)
from raylm.training.resume.point import ResumePoint, describe_resume, find_resume_point
from raylm.training.resume.rows import describe_reread_answers, describe_reread_rows, suggest_earlier_release
from raylm.training.score_name import name_score
from raylm.training.snapshots import check_lazy_objects
from raylm.utils.formatting import format_labeled

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class OpenRun:
    """A run whose directory is locked, but hasn't been changed yet.

    Attributes:
        scratch: A folder for uncached rows, which is deleted when the run ends.
        start_time: Unix time from which `training.max_time_s` counts.
    """

    resolved: ResolvedRun
    dir: RunDir
    resume_point: ResumePoint
    scratch: Path
    start_time: float

    @property
    def config(self) -> TrainConfig:
        """The resolved settings. Any that depend on the data or the machines are still `auto`."""
        return self.resolved.config


@contextmanager
def open_run(resolved: ResolvedRun, *, start_time: float | None = None, wait_s: float = 0.0) -> Iterator[OpenRun]:
    """Locks the run directory until the block ends, waiting up to `wait_s`, and finds where the run starts.

    Raises:
        RaylmError: The directory can't be used, or the settings don't match the attempt that the run continues.
    """
    config = resolved.config
    start_time = start_time or time.time()
    with open_run_dir(config, wait_s=wait_s) as run_dir:
        append_event(run_dir.start, PhaseStart(Phase.STARTING, time=round(start_time, 3)))
        point = find_resume_point(config, run_dir)
        point.check(run_dir, dump_used_settings(config), fingerprint_inputs(config))
        with work_folder(run_dir.scratch) as scratch:
            yield OpenRun(resolved, run_dir, point, scratch, start_time)


def is_finished(run: OpenRun, data: PreparedData, objects: Sequence[DataObject]) -> bool:
    """Returns whether a resumed run has nothing left to train, export or send to its trackers.

    Raises:
        CheckpointError: No step is left, but the model was trained with other settings or rows. That includes the rows
            of `objects`, the datasets passed from Python.
    """
    point = run.resume_point
    if not point.history:
        return False
    config = data.steps.apply(run.config)
    last = [*point.history, *read_attempts(run.dir.path)][-1]
    attempt = _describe_attempt(run, config, data, number=last.number)
    if attempt.unordered_rows and attempt.unordered_rows == last.unordered_rows:  # only new attempts need the order
        attempt = replace(attempt, fingerprint={**attempt.fingerprint, ROWS_KEY: last.fingerprint[ROWS_KEY]})
    end = read_end_event(run.dir)
    has_ended = end is not None and end.steps == point.step
    has_steps_left = data.order.has_step(point.step, point.epoch)
    if has_steps_left and not (end and has_ended and _stays_stopped(end.reason, last, attempt)):
        return False
    _check_unchanged(run, attempt, data)
    _check_same_training(run.dir, point, _excuse_tokens(point, attempt, data), was_stopped=has_steps_left)
    check_lazy_objects(objects, config, run.dir)
    has_same_score = attempt.score_name == last.score_name or _is_retokenized(last, attempt, data)
    wants_same_model = has_same_score and config.export == last.load_config().export
    is_complete = has_ended and wants_same_model and has_all_results(config, run.dir)
    return is_complete and not has_unsent_metrics(config, run.dir.path)


def begin_attempt(run: OpenRun, data: PreparedData, choices: Choices, resources: Resources) -> WorkerJob:
    """Returns the workers' job, and records a new attempt in the run directory.

    The attempt stores what `auto` chose. config.yaml keeps `auto`, so it still works with other settings.

    Raises:
        CheckpointError: The data doesn't match the attempt that it continues.
    """
    config = choices.apply(run.config)
    if isinstance(data.held_out, HeldOutRows) and not run.resume_point.earlier:  # later attempts keep this ratio
        config = config.replace({"data.eval_ratio": data.held_out.ratio})
    resources = choices.size_resources(resources)
    _log_choices(run.resolved.requested, config, data, on_gpu=resources.use_gpu)
    attempt = _describe_attempt(run, config, data)
    _check_unchanged(run, attempt, data)
    if run.dir.uri:  # another job may have been training there all along
        check_run_dir(run.config)
        claim(run.dir.store / MARKER, run.dir.token)
        run = replace(run, resume_point=find_resume_point(run.config, run.dir))
        _check_unchanged(run, attempt, data)
    earlier = read_attempts(run.dir.path) if config.training.resume else []
    attempt = replace(attempt, number=len(earlier), first_step=run.resume_point.step, origin=run.resume_point.origin)
    job = _make_job(run, config, data, attempt, resources)
    _log_resume(job, run.resume_point, earlier, data.order)
    if run.resume_point.earlier and _is_retokenized(run.resume_point.earlier, attempt, data):
        logger.warning(
            "data.train is unchanged, but its tokens differ from those that the run began with in raylm %s. The run "
            "continues with the new tokens and the same validation rows, and may repeat or skip a few training rows.",
            run.resume_point.earlier.version,
        )

    requested = run.resolved.requested
    with check_before_writes(lambda: check_ownership(run.dir)):
        begin_run(config.restore_auto(requested), run.dir)
    append_attempt(run.dir.path, attempt)
    _clear_outdated_windows(job, len(data.dataset.windows))
    write_piece_list(run.dir, data.dataset)
    data.write_summary(run.dir, data.report)
    append_event(run.dir.path, PhaseStart(Phase.STARTING_WORKERS))
    return job


def restart_attempt(job: WorkerJob, choices: Choices) -> WorkerJob:
    """Records a new attempt that continues a failed one with other choices, and returns its job."""
    run = job.run_dir
    config = choices.apply(job.config)
    own_checkpoint = find_newest_checkpoint(run.checkpoints)
    failed = read_attempts(run.path)[-1]
    attempt = replace(
        failed, number=failed.number + 1, settings=dump_used_settings(config), measured={}, time=time.time()
    )
    if own_checkpoint:
        attempt = replace(attempt, first_step=read_meta(own_checkpoint).step, origin=None)
    run.failure.unlink(missing_ok=True)
    append_attempt(run.path, attempt)
    return replace(
        job,
        config=config,
        start_from=own_checkpoint or job.start_from,
        resources=choices.size_resources(job.resources),
        attempts=(*job.attempts, replace(attempt, files=())),
        unfit_precisions=choices.unfit_precisions,
    )


def link_parents(resolved: ResolvedRun, job: WorkerJob) -> WorkerJob:
    """Links any parent run's model into this run, and returns a job that loads it from there (runs/parents.py)."""
    for setting, parent in resolved.parents.items():
        if parent.run:
            link_parent(job.run_dir.store, setting, parent.name)
    return replace(job, config=use_links(job.config, job.run_dir.path))


def _stays_stopped(reason: str | None, last: Attempt, attempt: Attempt) -> bool:
    """Returns whether the reason that ended the last attempt early also applies to the new one."""
    if reason in (None, REQUESTED, TIME_LIMIT) or attempt.score_name != last.score_name:
        return False
    if reason == NO_IMPROVEMENT:
        patience = attempt.load_config().training.early_stopping_patience
        return bool(patience and patience <= (last.load_config().training.early_stopping_patience or 0))
    return attempt.code.get("training.callbacks") == last.code.get("training.callbacks")


def _check_same_training(run: RunDir, point: ResumePoint, attempt: Attempt, *, was_stopped: bool) -> None:
    """Raises CheckpointError if training settings have changed, but no steps are left to apply them to."""
    trained = point.history[-1]
    changes = trained.compare(attempt.settings, attempt.fingerprint, SAME_STEPS)
    # Offline runs use the rollout section only for evaluation.
    sections = ("objective.", "rollout.") if attempt.is_online else ("objective.",)
    code = {setting: digest for setting, digest in trained.code.items() if setting.startswith(sections)}
    changes += describe_code_changes(code, attempt.code)
    if attempt.num_steps not in (trained.num_steps, point.step):
        changes.append(f"the number of steps was {trained.num_steps} and is now {attempt.num_steps}")
    if not changes:
        return
    extension = f"set max_steps above {point.step}, with num_epochs=auto"
    if was_stopped:
        extension = "raise early_stopping_patience or remove the callback that stopped it"
    raise CheckpointError(
        str(run.store),
        f"training ended at step {point.step}, so these changes would have no effect: {'; '.join(changes)}.",
        f"Undo them, or start over with resume=null and a new output. To train further, {extension}.",
    )


def _check_unchanged(run: OpenRun, attempt: Attempt, data: PreparedData) -> None:
    """Raises CheckpointError, with the rows that have changed, if an attempt can't continue the earlier one."""
    point = run.resume_point
    earlier = point.earlier
    if earlier is None:
        return
    earlier_run = point.checkpoint.parent.parent if point.origin and point.checkpoint else run.dir.store
    reread = ""
    if _is_retokenized(earlier, attempt, data):
        reread = describe_reread_answers(earlier, data.dataset.base) or describe_reread_rows(earlier_run, data.report)
    compared = attempt if reread else _excuse_tokens(point, attempt, data)
    try:
        point.check(run.dir, attempt.settings, compared.fingerprint)
    except CheckpointError as error:
        change = reread or describe_changed_piece(earlier_run, data.dataset)
        has_other_rows = earlier.fingerprint.get(ROWS_KEY) != compared.fingerprint[ROWS_KEY]
        remedy = f"{error.remedy} {suggest_earlier_release(earlier, attempt) if has_other_rows else ''}"
        raise CheckpointError(error.where, f"{error.problem} {change}".strip(), remedy.strip()) from None


def _is_retokenized(earlier: Attempt, attempt: Attempt, data: PreparedData) -> bool:
    """Returns whether the same text has other tokens, which is raylm's doing. Within a release, a changed image is the
    likelier cause."""
    has_same_text = [one.digest for one in earlier.datasets] == [one.digest for one in attempt.datasets]
    may_be_images = "images" in data.table.stored.column_names and data.table.views.has_images.any()
    has_other_tokens = earlier.fingerprint.get(ROWS_KEY) != attempt.fingerprint[ROWS_KEY]
    return has_other_tokens and has_same_text and not (may_be_images and earlier.version == attempt.version)


def _excuse_tokens(point: ResumePoint, attempt: Attempt, data: PreparedData) -> Attempt:
    """Returns the attempt to compare with the one it continues. Only the user's changes count, not raylm's."""
    if point.earlier and _is_retokenized(point.earlier, attempt, data):
        return replace(attempt, fingerprint={**attempt.fingerprint, ROWS_KEY: point.earlier.fingerprint[ROWS_KEY]})
    return attempt


def _clear_outdated_windows(job: WorkerJob, num_windows: int) -> None:
    """Deletes the window records unless this attempt continues the one that wrote them, since the data may differ."""
    run = job.run_dir
    marker = run.windows / f"started-{job.attempts[0].time}"
    if not marker.is_file():
        shutil.rmtree(run.windows, ignore_errors=True)
        (run.path / OTHER_TOOLS_FILE).unlink(missing_ok=True)
    if len({(one.version, one.fingerprint.get(ROWS_KEY)) for one in job.attempts[-2:]}) > 1:  # tokens may differ now
        for file in run.windows.glob("*.sha256"):
            file.unlink()
    if num_windows > 1:
        run.windows.mkdir(exist_ok=True)
        marker.touch()


def _describe_attempt(run: OpenRun, config: TrainConfig, data: PreparedData, *, number: int = 0) -> Attempt:
    resolved = run.resolved
    point = run.resume_point
    return Attempt(
        number=number,
        first_step=point.step,
        num_steps=data.order.num_steps,
        settings=dump_used_settings(config),
        given=list_given(resolved.requested, point.earlier),
        code=resolved.code,
        commits=resolved.commits,
        score_name=name_score(resolved, data),
        uses_fallback_template=data.report.uses_fallback_template,
        tools=data.read_common_tools(),
        origin=point.origin,
        ancestors=_list_ancestors(resolved, point),
        time=time.time(),
        fingerprint=fingerprint_inputs(config)
        | fingerprint_data(data.dataset, data.table)
        | {OVERLAP_KEY: data.overlap},
        unordered_rows=fingerprint_unordered_rows(data.dataset, data.table),
        datasets=tuple(_describe_datasets(data)),
        files=tuple(name_files(resolved.train_files)),
        aliases=resolved.aliases,
    )


def _list_ancestors(resolved: ResolvedRun, point: ResumePoint) -> Sequence[Ancestor]:
    if point.earlier:  # the parent may be gone by now
        return point.earlier.ancestors
    latest_first = reversed(list(resolved.parents.values()))
    return tuple(dict.fromkeys(ancestor for parent in latest_first for ancestor in parent.ancestors))


def _describe_datasets(prepared: PreparedData) -> Iterator[DatasetRecord]:
    for index, source in enumerate(prepared.report.sources):
        num_rows = source.used if prepared.is_fully_read else None
        yield DatasetRecord(source.path, num_rows, prepared.dataset.digest_source(index)[:16])


def _make_job(
    run: OpenRun, config: TrainConfig, data: PreparedData, attempt: Attempt, resources: Resources
) -> WorkerJob:
    # Workers read no data files, and Ray shows their arguments in its dashboard.
    data_config = DataConfig.model_validate(hide_secrets(config.data.model_dump(mode="json")))
    return WorkerJob(
        config=config.replace({"data": data_config}),
        run_dir=run.dir,
        num_steps=data.order.num_steps,
        steps_per_epoch=data.order.steps_per_epoch,
        start_from=run.resume_point.checkpoint,
        start_time=run.start_time,
        resources=resources,
        attempts=(*run.resume_point.history, replace(attempt, files=())),
        reference_caches=make_reference_caches(config, run.dir, data.dataset.piece_source.cache_roots),
        models=list_held_models(),
    )


def _log_choices(requested: TrainConfig, config: TrainConfig, data: PreparedData, *, on_gpu: bool) -> None:
    from raylm.training.data.idle_workers import warn_about_idle_workers

    if choice := describe_choice(requested, config, on_gpu=on_gpu):
        logger.info("%s", format_labeled([("auto", choice)]))
    logger.info("%s", format_labeled([("steps", describe_steps(data.order))]))
    warn_about_run_length(config, data.order.num_steps)
    warn_about_idle_workers(config, data.table, data.order)
    if data.report.uses_fallback_template:
        log_fallback_template(hide_secrets(config.model.path))


def _log_resume(job: WorkerJob, point: ResumePoint, earlier: list[Attempt], order: BatchOrder) -> None:
    """Logs what has changed since the last attempt, and the step with which the run continues."""
    attempt = job.attempts[-1]
    before = [*point.history, *earlier]
    if before:
        for change in describe_changes(before[-1], attempt):
            logger.info("since the last start: %s", change)
    if not point.checkpoint:
        return
    previous_num_steps = before[-1].num_steps if before else None
    progress = f"all {point.step} steps are done"
    if order.has_step(point.step, point.epoch):
        progress = describe_resume(job.config, point.step, job.num_steps, previous_num_steps)
    logger.info("resuming from %s: %s", point.checkpoint, progress)

"""Finds the checkpoint that a run resumes from, and checks that the settings and the data still match it.

A run continues from its newest checkpoint. Before the first one, it starts again at its first step and reuses its
recorded rollouts, so its settings are then compared with those of its last attempt.
"""

import logging
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from raylm.config.train import TrainConfig
from raylm.errors import CheckpointError, RunDirError
from raylm.optim.schedules import compute_learning_rate_factor
from raylm.runs.attempts import Attempt, read_attempts
from raylm.runs.checkpoints.layout import (
    CheckpointMeta,
    find_newest_checkpoint,
    list_checkpoint_folders,
    read_meta,
)
from raylm.runs.checkpoints.mirror import check_unused, fetch_checkpoint, find_newest_in_mirror, read_mirrored_meta
from raylm.runs.metrics import read_metrics
from raylm.runs.run_dir import RunDir, describe_existing_result
from raylm.utils.filesystem import format_path, get_scheme
from raylm.utils.urls import hide_secrets
from raylm.version import __version__

logger = logging.getLogger(__name__)

_START_AGAIN = (
    "Choose a new run.dir, or replace the run by one from the base model: run.overwrite=true training.resume=null."
)


@dataclass(frozen=True, slots=True)
class ResumePoint:
    """The state that an attempt starts from. The default is that of a new run."""

    checkpoint: Path | None = None
    step: int = 0
    history: tuple[Attempt, ...] = ()
    """The attempts that have made the checkpoint."""
    origin: str | None = None
    """The checkpoint of another run that this one starts from, or None."""
    unsaved: Attempt | None = None
    """The last attempt, if the run has steps or rollouts but no checkpoint of its own."""

    def check(self, run: RunDir, settings: Mapping[str, object], fingerprint: Mapping[str, str]) -> None:
        """Raises CheckpointError if a run with these stored settings and inputs wouldn't continue the earlier one."""
        earlier = self.history[-1] if self.history else self.unsaved
        if earlier and (changes := earlier.compare(settings, fingerprint)):
            remedy = "Undo these changes, or start over with training.resume=null and a new run.dir."
            if earlier.version != __version__:
                remedy += f" If you changed nothing, continue with raylm {earlier.version}, which the run used."
            raise CheckpointError(str(self.checkpoint or run.path), f"can't be resumed: {'; '.join(changes)}.", remedy)


def locate_checkpoint(config: TrainConfig, run: RunDir) -> str | None:
    """Returns the path or URI of the checkpoint that `training.resume` selects, or None. Changes no files."""
    resume = config.training.resume
    if resume != "auto":
        return resume
    if not run.uri:  # with object storage, a node can have an old copy
        newest = find_newest_checkpoint(run.checkpoints)
        if newest:
            return str(newest)
    if config.checkpoint.mirror:
        return find_newest_in_mirror(config.checkpoint.mirror)
    return None


def find_origin(config: TrainConfig, run: RunDir) -> str | None:
    """Returns the checkpoint of another run that this one has started from, if it has none of its own yet."""
    if config.training.resume != "auto" or run.uri or locate_checkpoint(config, run):
        return None
    attempts = read_attempts(run.path)
    return attempts[-1].origin if attempts else None


def find_resumed_attempt(config: TrainConfig, run: RunDir) -> Attempt | None:
    """Returns the last attempt that `training.resume` continues, or None. Raises CheckpointError."""
    if find_origin(config, run):
        return read_attempts(run.path)[-1]
    location = locate_checkpoint(config, run)
    if location is None:
        return _find_unsaved(run) if config.training.resume else None
    attempts = _read_any_meta(location).attempts
    return attempts[-1] if attempts else None


def starts_from_other_run(config: TrainConfig, run: RunDir) -> bool:
    """Returns whether `training.resume` names another run's checkpoint, which makes this a new run."""
    resume = config.training.resume
    if resume is None or resume == "auto":
        return False
    return Path(resume).resolve().parent != run.checkpoints.resolve()


def _read_any_meta(location: str) -> CheckpointMeta:
    return read_mirrored_meta(location) if get_scheme(location) else read_meta(Path(location))


def find_resume_point(config: TrainConfig, run: RunDir) -> ResumePoint:
    """Returns the state to start from, and copies its checkpoint to this machine. The run directory must be locked.

    Raises CheckpointError, and RunDirError if the start would replace results whose checkpoint is missing.
    """
    if config.training.resume is None:
        return ResumePoint()
    location = locate_checkpoint(config, run)
    if config.training.resume == "auto" and location:
        return _read_resume_point(_fetch_if_remote(location, run))
    newest = find_newest_checkpoint(run.checkpoints) if location else None
    if newest and location and newest.resolve() == Path(location).resolve():
        return _read_resume_point(newest)
    if newest:
        raise CheckpointError(
            format_path(str(location)),
            f"{run.path} contains its own checkpoints, the newest {newest.name}, which this run would mix with.",
            "Choose a new run.dir, or set training.resume=auto to resume from the newest one.",
        )
    origin = hide_secrets(location)
    unsaved = _check_without_checkpoint(run, origin)
    if location is None:
        logger.warning("%s has no checkpoint yet: starting from the base model", run.path)
        return ResumePoint(unsaved=unsaved)
    if config.checkpoint.mirror:
        check_unused(config.checkpoint.mirror)
    checkpoint = fetch_checkpoint(location, run.fetched) if get_scheme(location) else Path(location)
    return _read_resume_point(checkpoint, origin=origin, unsaved=unsaved)


def _fetch_if_remote(location: str, run: RunDir) -> Path:
    if Path(location).parent == run.checkpoints:
        return Path(location)
    logger.info("%s has no checkpoint: downloading %s", run.path, format_path(location))
    return fetch_checkpoint(location, run.checkpoints)


def _read_resume_point(checkpoint: Path, *, origin: str | None = None, unsaved: Attempt | None = None) -> ResumePoint:
    meta = read_meta(checkpoint)
    return ResumePoint(checkpoint, meta.step, tuple(meta.attempts), origin, unsaved)


def _check_without_checkpoint(run: RunDir, origin: str | None) -> Attempt | None:
    """Checks that a run without a checkpoint may start again from `origin`. Returns `ResumePoint.unsaved`."""
    if not run.uri and list_checkpoint_folders(run.checkpoints):
        raise CheckpointError(str(run.checkpoints), "contains no complete checkpoint.", _START_AGAIN)
    if result := describe_existing_result(run):
        problem = f"has {result}, but no checkpoint to continue from. Starting again would replace its results."
        raise RunDirError(format_path(run.uri or str(run.path)), problem, f"Restore the checkpoint. Or: {_START_AGAIN}")
    unsaved = _find_unsaved(run)
    if unsaved and unsaved.origin != origin:
        problem = f"contains a run that has started from {unsaved.origin or 'the base model'}."
        raise RunDirError(str(run.path), problem, f"Continue it with training.resume=auto. Or: {_START_AGAIN}")
    return unsaved


def _find_unsaved(run: RunDir) -> Attempt | None:
    """Returns the last attempt of a run that has taken a step or generated a rollout. Any other run has nothing that
    new settings could mix with, for example after a model that did not fit into memory."""
    has_steps = any(line["step"] for line in read_metrics(run.path))
    has_rollouts = any(path.is_file() and path.stat().st_size for path in run.rollouts.glob("*"))
    attempts = read_attempts(run.path)
    if attempts and (has_steps or has_rollouts) and not run.uri:
        return attempts[-1]
    return None


def describe_resume(config: TrainConfig, step: int, num_steps: int, previous_num_steps: int | None) -> str:
    """Describes the next step of a resumed run and its learning rate, for a log line.

    previous_num_steps: number of steps that the run had before, if it is known.
    """
    if step >= num_steps:
        return f"all {num_steps} steps are done"

    def format_rate(length: int) -> str:
        return f"{config.optimizer.learning_rate * compute_learning_rate_factor(config.schedule, step, length):.3g}"

    line = f"step {step + 1} of {num_steps} steps, learning rate {format_rate(num_steps)}"
    if previous_num_steps is None or previous_num_steps == num_steps:
        return line
    return f"{line} (with the previous {previous_num_steps} steps: {format_rate(previous_num_steps)})"

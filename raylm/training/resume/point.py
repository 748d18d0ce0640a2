"""Finds the checkpoint to resume from, and checks that the settings and data still match it.

A run continues from its latest checkpoint. If it has none yet, it restarts from its first step, and its settings
are compared with the last attempt's instead.
"""

import logging
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass

from raylm.config.train import TrainConfig
from raylm.errors import CheckpointError, RaylmError, RunDirError
from raylm.optim.schedules import compute_learning_rate_factor
from raylm.runs.attempts import ATTEMPTS_FILE, Attempt, read_attempts
from raylm.runs.checkpoints.layout import (
    find_newest_checkpoint,
    list_checkpoint_folders,
    read_meta,
)
from raylm.runs.metrics import read_metrics
from raylm.runs.opening import describe_existing_result
from raylm.runs.recording import dump_stored_settings
from raylm.runs.run_dir import RunDir, locate_run
from raylm.runs.storage import restore_history
from raylm.runs.untrusted import check_locations
from raylm.storage.filesystem import format_path, get_scheme, join_url
from raylm.storage.paths import AnyPath, parse_path
from raylm.storage.urls import hide_secrets
from raylm.utils.display import shorten_paths
from raylm.utils.formatting import quote_argument

logger = logging.getLogger(__name__)

_START_AGAIN = "Choose a new output, or start over from the base model: overwrite=true resume=null."


@dataclass(frozen=True, slots=True)
class ResumePoint:
    """The state an attempt starts from. The defaults describe a new run."""

    checkpoint: AnyPath | None = None
    step: int = 0
    history: tuple[Attempt, ...] = ()
    """The attempts that produced the checkpoint."""
    origin: str | None = None
    """The checkpoint of another run that this one starts from, or None."""
    unsaved: Attempt | None = None
    """The last attempt, if the run has steps or rollouts but no checkpoint of its own."""
    epoch: int = 0
    """Number of complete epochs."""

    @property
    def earlier(self) -> Attempt | None:
        """The attempt that's being continued, if any."""
        return self.history[-1] if self.history else self.unsaved

    def check(self, run: RunDir, settings: Mapping[str, object], fingerprint: Mapping[str, str]) -> None:
        """Raises CheckpointError if a run with these stored settings and inputs wouldn't continue the earlier one."""
        earlier = self.earlier
        if earlier and (changes := earlier.compare(settings, fingerprint)):
            remedy = "Undo these changes, or start over with resume=null and a new output."
            raise CheckpointError(str(self.checkpoint or run.store), f"can't be resumed: {'; '.join(changes)}.", remedy)


def locate_checkpoint(config: TrainConfig, run: RunDir) -> AnyPath | None:
    """Returns the checkpoint that `training.resume` selects, or None. Changes no files."""
    resume = config.training.resume
    if resume == "auto":
        return find_newest_checkpoint(run.checkpoints)
    return parse_path(resume) if resume else None


def find_origin(config: TrainConfig, run: RunDir) -> str | None:
    """Returns the other run's checkpoint that this run started from, or None once this run has its own checkpoint."""
    if config.training.resume != "auto" or locate_checkpoint(config, run):
        return None
    attempts = read_attempts(run.store)
    origin = attempts[-1].origin if attempts else None
    check_locations(run.store, origin, named=config)
    return origin


def find_resumed_attempt(config: TrainConfig, run: RunDir) -> Attempt | None:
    """Returns the last attempt that `training.resume` continues, or None.

    Raises:
        CheckpointError: The selected checkpoint is missing, incomplete or in an incompatible format.
    """
    if find_origin(config, run):
        return read_attempts(run.store)[-1]
    location = locate_checkpoint(config, run)
    if location is None:
        return _find_unsaved(run) if config.training.resume else None
    attempts = read_meta(location).attempts
    return attempts[-1] if attempts else None


def starts_from_other_run(config: TrainConfig, run: RunDir) -> bool:
    """Returns whether `training.resume` names another run's checkpoint, which makes this a new run."""
    resume = config.training.resume
    if resume is None or resume == "auto":
        return False
    return parse_path(resume).parent != run.checkpoints.resolve()


def find_resume_point(config: TrainConfig, run: RunDir) -> ResumePoint:
    """Restores the run's history, and returns the state to start from. The run directory must be locked.

    Raises:
        CheckpointError: The checkpoint can't be used.
        RunDirError: The start would replace results whose checkpoint is missing.
    """
    restore_history(run)
    if config.training.resume is None:
        return ResumePoint()
    location = locate_checkpoint(config, run)
    if config.training.resume == "auto" and location:
        return _read_resume_point(location)
    newest = find_newest_checkpoint(run.checkpoints) if location else None
    if newest and newest.resolve() == location:
        return _read_resume_point(newest)
    if newest:
        raise CheckpointError(
            format_path(str(location)),
            f"{run.store} has its own checkpoints (newest: {newest.name}), which would get mixed with this run's.",
            "Choose a new output, or set resume=auto to resume from the newest one.",
        )
    origin = hide_secrets(config.training.resume) if location else None
    unsaved = _check_without_checkpoint(run, origin)
    if location is None:
        log = logger.warning if unsaved else logger.info  # a job that always resumes loses nothing on its first start
        log("%s has no checkpoint yet: starting a new run on %s", run.store, hide_secrets(config.model.path))
        return ResumePoint(unsaved=unsaved)
    return _read_resume_point(location, origin=origin, unsaved=unsaved)


def _read_resume_point(
    checkpoint: AnyPath, *, origin: str | None = None, unsaved: Attempt | None = None
) -> ResumePoint:
    meta = read_meta(checkpoint)
    return ResumePoint(checkpoint, meta.step, tuple(meta.attempts), origin, unsaved, meta.epoch)


def _check_without_checkpoint(run: RunDir, origin: str | None) -> Attempt | None:
    """Checks that a run without a checkpoint may start again from `origin`. Returns `ResumePoint.unsaved`."""
    if not run.uri and list_checkpoint_folders(run.checkpoints):  # in object storage, it's an unfinished upload
        raise CheckpointError(str(run.checkpoints), "contains no complete checkpoint.", _START_AGAIN)
    if result := describe_existing_result(run):
        problem = f"has {result}, but no checkpoint to continue from. Starting again would replace its results."
        raise RunDirError(str(run.store), problem, f"Restore the checkpoint. Or: {_START_AGAIN}")
    unsaved = _find_unsaved(run)
    if unsaved and unsaved.origin != origin:
        problem = f"contains a run that started from {unsaved.origin or 'the base model'}."
        raise RunDirError(str(run.store), problem, f"Continue it with resume=auto. Or: {_START_AGAIN}")
    return unsaved


def _find_unsaved(run: RunDir) -> Attempt | None:
    """Returns the run's last attempt if the run has taken a step, or else None.

    A run without steps can safely restart with new settings, for example after its model didn't fit in memory.
    """
    has_steps = any(line["step"] for line in read_metrics(run.store))
    attempts = read_attempts(run.store)
    if attempts and has_steps:
        return attempts[-1]
    return None


@contextmanager
def name_chosen_output(config: TrainConfig) -> Iterator[None]:
    """Adds the folder that `output=auto` chose to the block's errors, since repeating the command may choose another.

    A start that's refused before its first attempt leaves no run to resume.
    """
    try:
        yield
    except RaylmError as error:
        if (locate_run(config).path / ATTEMPTS_FILE).is_file():
            advice = f"To resume or overwrite this run, also set output={quote_argument(format_output(config))}."
            error.replace_remedy(f"{error.remedy} {advice}".lstrip())
        raise


def format_output(config: TrainConfig) -> str:
    """Returns an `output` that selects the run with these settings."""
    section = dump_stored_settings(config)["run"]
    output: str = section["output"]
    storage: str | None = section["storage_path"]
    if storage and get_scheme(storage):  # the user may have passed it as part of `output`
        return join_url(storage, output)
    return output if storage else shorten_paths(output)


def describe_resume(config: TrainConfig, step: int, num_steps: int, previous_num_steps: int | None) -> str:
    """Describes the next step of a resumed run and its learning rate, for a log line.

    Args:
        previous_num_steps: Number of steps that the run had before, if it is known.
    """

    def format_rate(length: int) -> str:
        return f"{config.optimizer.peak_rate * compute_learning_rate_factor(config.schedule, step, length):.3g}"

    line = f"step {step + 1} of {max(num_steps, step + 1)}, learning rate {format_rate(num_steps)}"
    if previous_num_steps is None or previous_num_steps == num_steps:
        return line
    return f"{line} (with the previous {previous_num_steps} steps: {format_rate(previous_num_steps)})"

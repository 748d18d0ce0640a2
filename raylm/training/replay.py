"""`raylm replay`: reruns training steps and compares the last step with its logged metrics.

Each step reruns in a temporary run directory with the settings it originally used. If the settings changed after the
nearest checkpoint, the replay saves and resumes at that point, just as the run did.
"""

import logging
import math
import os
import signal
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from raylm.cluster.discovery import LOCAL_REMEDY
from raylm.config.load import Overrides, load_config
from raylm.config.train import TrainConfig
from raylm.data.sources.files import strip_time
from raylm.data.sources.objects import load_with_objects
from raylm.errors import ClusterError, ConfigError, RunDirError
from raylm.runs.attempts import Attempt, describe_code_changes, read_attempts
from raylm.runs.changes import list_changes
from raylm.runs.checkpoints.layout import list_checkpoints, read_meta
from raylm.runs.environment import describe_host, read_hosts
from raylm.runs.fingerprint import UNKNOWN
from raylm.runs.metrics import read_metrics
from raylm.runs.row_log import Stage, list_stages
from raylm.runs.run_dir import CONFIG_FILE, RunDir, check_run_format, dump_stored_settings
from raylm.runs.storage import open_existing_run
from raylm.runs.untrusted import check_names_no_code
from raylm.storage.locks import work_folder
from raylm.storage.remote_path import AnyPath, to_location
from raylm.training.job import ReplaySpan
from raylm.training.run import run_training
from raylm.user_code.imports import is_object_name
from raylm.utils.display import ReadableResult
from raylm.utils.formatting import format_count

logger = logging.getLogger(__name__)

TOLERANCE = 1e-4
"""Largest relative difference that counts as a match. It allows for a different fp32 summation order."""
_SMALL = 1e-3
"""Differences of smaller values are relative to this one: the loss of policy gradients begins at 0."""
_COMPARED = ("train/loss", "train/grad_norm", "train/learning_rate", "train/tokens")


@dataclass(frozen=True, slots=True)
class Replay(ReadableResult):
    """The result of `raylm.replay`: a repeated step.

    Example:
        replay = raylm.replay("runs/mine", 40)
        print(replay.is_same, replay.changes)
    """

    step: int
    start: int
    """Checkpoint step that the replay started from, or 0 for the beginning of the run."""
    before: dict[str, float]
    """Metrics of the step in the original run."""
    now: dict[str, float]
    """Metrics of the repeated step."""
    difference: float
    """The largest relative difference between `before` and `now`."""
    changes: list[str]
    """Differences from the original run, such as a setting, a version or a file."""

    @property
    def is_same(self) -> bool:
        """Whether the difference is small enough to be explained by summation order."""
        return self.difference <= TOLERANCE


def replay(
    run_dir: str | Path,
    step: int,
    overrides: Overrides = (),
    *,
    trust_remote_code: bool = False,
    owns_process: bool = False,
) -> Replay:
    """Repeats a step from the nearest checkpoint. Implements `raylm.replay`.

    Args:
        owns_process: See `run_training`.
    """
    with open_existing_run(run_dir) as run:
        return _replay_run(run, step, overrides, trust_remote_code, owns_process)


def _replay_run(run: RunDir, step: int, overrides: Overrides, trust_remote_code: bool, owns_process: bool) -> Replay:
    if not (run.path / CONFIG_FILE).is_file():
        raise RunDirError(str(run.store), "contains no run.", "Pass a run directory, such as runs/mine.")
    check_run_format(run.store)
    before = _read_step(run.store, step)
    checkpoints = {read_meta(path).step: to_location(path) for path in list_checkpoints(run.checkpoints)}
    start = max((saved for saved in checkpoints if saved < step), default=0)
    stages = _find_stages(run, start, step)
    resume = checkpoints.get(start, stages[0].attempt.origin)
    start = max(start, stages[0].first_step)
    origin = f"step {start}" if start else "the beginning"
    logger.info("repeating %s from %s", format_count(step - start, "step"), origin)
    with _open_work_folder(run) as folder:
        for stage in stages:
            original = _redirect_output(run.find_copies(stage.attempt.load_config()), run, folder / "run", resume)
            if not trust_remote_code:
                check_names_no_code(original, run)
            if stage is stages[-1]:
                span = ReplaySpan(step, saves=False)
            else:
                span = ReplaySpan(stage.last_step or step, saves=True)
            loaded = load_with_objects(TrainConfig, original, overrides)
            if _get_destination(loaded.config) != _get_destination(original):
                problem = "can't be changed in a replay, which runs in a temporary folder."
                raise ConfigError("output, storage_path, overwrite and resume", problem, "Remove them.")
            result = run_training(loaded, owns_process=owns_process, replay=span)
            if result.signal:
                raise KeyboardInterrupt if result.signal == signal.SIGINT else SystemExit(128 + result.signal)
            repeated_dir = Path(result.run_dir)
            resume = "auto"
        now = _read_step(repeated_dir, step)
        repeated = read_attempts(repeated_dir)[-1]
    gaps = [abs(now.get(key, math.inf) - value) / max(abs(value), _SMALL) for key, value in before.items()]
    changes = list_changes(dump_stored_settings(original), dump_stored_settings(loaded.config))
    return Replay(
        step, start, before, now, max(gaps), changes + _describe_environment_changes(run, stages[-1].attempt, repeated)
    )


@contextmanager
def _open_work_folder(run: RunDir) -> Iterator[Path]:
    """Yields a temporary folder. If possible, it's next to the run, where a cluster's other nodes can see it."""
    with ExitStack() as stack:
        parent = run.path.resolve().parent
        if run.uri or not os.access(parent, os.W_OK):
            parent = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        try:
            yield stack.enter_context(work_folder(parent / "raylm-replay"))
        except ClusterError as error:
            if error.where != "output":
                raise
            # The usual advice is to change `output`, which a replay refuses.
            remedy = f"Copy the run into a writable folder that all nodes share. {LOCAL_REMEDY}"
            raise ClusterError(run.uri or str(run.path), error.problem, remedy) from None


def _read_step(run_dir: AnyPath, step: int) -> dict[str, float]:
    """Returns the step's metrics that a replay compares. Raises RunDirError if the step wasn't logged."""
    lines = {line["step"]: line for line in read_metrics(run_dir) if "train/loss" in line}
    if step not in lines:
        near = sorted(lines, key=lambda logged: abs(logged - step))[:2]
        raise RunDirError(str(run_dir), f"has no metrics for step {step}.", f"Nearest logged steps: {near}.")
    return {key: float(lines[step][key]) for key in _COMPARED if key in lines[step]}


def _find_stages(run: RunDir, start: int, step: int) -> list[Stage]:
    """Returns the stages that have taken the steps after `start` up to `step`. Joins those whose attempts take the same
    steps.

    Raises:
        RunDirError: The steps cannot be repeated.
    """
    stages: list[Stage] = []
    for stage in list_stages(run):
        if stage.first_step >= step or (stage.last_step is not None and stage.last_step <= start):
            continue
        if stages and stages[-1].attempt.takes_same_steps(stage.attempt):
            previous = stages.pop()
            attempt = replace(stage.attempt, origin=previous.attempt.origin)
            stages.append(replace(stage, attempt=attempt, first_step=previous.first_step))
        else:
            stages.append(stage)
    if not stages or (stages[0].first_step > start and not stages[0].attempt.origin):
        problem = f"step {step} cannot be replayed: the settings used since the previous checkpoint are unknown."
        raise RunDirError(str(run.path), problem, "Those steps ran on another machine.")
    return stages


def _get_destination(config: TrainConfig) -> tuple[object, ...]:
    return config.run.output, config.run.storage_path, config.run.overwrite, config.training.resume


def _redirect_output(config: TrainConfig, run: RunDir, folder: Path, resume: str | None) -> TrainConfig:
    """Returns the settings of an attempt with other locations for its output. No setting that affects a step changes.

    Online training reads the recorded rollouts of `run`.

    Args:
        resume: The checkpoint to start from.
    """
    changes: dict[str, Any] = {
        "run.output": str(folder),
        "run.storage_path": None,
        "training.resume": resume,
        "training.max_time_s": None,
        # Python objects aren't stored. The result lists this among its changes.
        "training.callbacks": [name for name in config.training.callbacks if not is_object_name(name)],
        "metrics": {"report_to": [], "wandb": None, "mlflow": None, "log_interval_steps": 1},
    }
    if config.rollout and config.objective.is_online:
        changes["rollout.replay"] = config.rollout.replay or str(run.path)
    return load_config(TrainConfig, config, changes)


def _describe_environment_changes(run: RunDir, original: Attempt, repeated: Attempt) -> list[str]:
    """Returns the devices, versions, files and code that have changed since an attempt."""
    now = describe_host()
    changes = []
    for host in read_hosts(run.path)[:1]:
        changes += list_changes(host, now, ("name", "memory_gib", "platform"))
    changes += [
        f"{path} has changed"
        for path, version in repeated.files.items()
        if version and not _is_unchanged(path, version, original.files)
    ]
    return changes + describe_code_changes(original.code, repeated.code)


def _is_unchanged(path: str, version: str, recorded: Mapping[str, str]) -> bool:
    """Returns whether a file has its recorded version. A Ray job has recorded the relative path of a copy."""
    if path in recorded:
        return recorded[path] in (version, UNKNOWN)
    return strip_time(recorded.get(os.path.relpath(path), "")) == strip_time(version)

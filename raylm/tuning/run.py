"""Runs a sweep from its configuration to its best model: the driver's side of `raylm.sweep`."""

import itertools
import logging
import os
import tempfile
import time
from collections.abc import Iterator
from contextlib import chdir, closing, contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from raylm.cluster.connection import connect_to_ray, connect_when_needed, would_start_ray
from raylm.cluster.placement import list_nodes
from raylm.cluster.ray_jobs import check_shared_folder, exclude_from_uploads, make_job_paths_relative
from raylm.config.load import Overrides, load_config, to_yaml
from raylm.config.sweep import SweepConfig
from raylm.data.snapshots.folders import SNAPSHOTS_FOLDER, SnapshotFolder, count_needed_rows
from raylm.data.snapshots.objects import DataObject, LoadedConfig, load_with_objects
from raylm.errors import ConfigError, RaylmError, RunDirError
from raylm.runs.control import on_first_signal, warn_if_stop_is_short
from raylm.runs.progress import show_progress
from raylm.storage.files import write_atomically
from raylm.storage.locks import is_locked, lock_file, work_folder
from raylm.storage.urls import hide_secrets, to_local_path
from raylm.training.checks.cluster import check_trial_nodes
from raylm.tuning.resources import count_local_cpus, plan_resources
from raylm.tuning.results import SweepResult, finish_sweep
from raylm.tuning.resume import check_functions, check_same_sweep
from raylm.tuning.trial_configs import Samples, TrialConfigs, inherit_metric, read_base
from raylm.tuning.trials import read_trials
from raylm.utils.formatting import format_labeled

logger = logging.getLogger(__name__)

SWEEP_FILE = "sweep.yaml"
MARKER = ".raylm-sweep"
"""Marks a folder as a raylm sweep, since other tools also write a `sweep.yaml`. The driver locks it."""
_FIRST_OUTPUT = "runs/sweep"
_DATE = "data.date"


@dataclass(frozen=True, slots=True)
class SweepOutline:
    """Result of a dry run.

    Attributes:
        search: How many trials to expect, and how they're chosen.
        trials: Maximum number of trials; None if it depends on time or tokens.
        first: Settings of the first trials. With search.name=optuna, only the startup trials are sure to match.
    """

    sweep_dir: str
    metric: str
    mode: str
    search: str
    trials: int | None
    first: list[dict[str, Any]]


def outline_sweep(config: SweepConfig, source: str = "") -> SweepOutline:
    """Checks a sweep and its data without starting it.

    Args:
        source: The config file to name in error messages.

    Raises:
        RaylmError: The output folder is already in use, or the settings, model or data fail a check.
    """
    logger.info("checking the sweep")
    config = choose_output(config, resumes=False)
    sweep_dir = _locate_new_sweep(config)
    configs, samples = _check(config, sweep_dir, source)
    from raylm.tuning.datasets import SweepData
    from raylm.tuning.search import count_trials, describe_search, preview_trials

    with (
        _name_file_in_errors(source),
        connect_when_needed(samples[0][1].config.cluster.address),
        tempfile.TemporaryDirectory() as scratch,
    ):
        SweepData(samples, Path(scratch))
    count = count_trials(configs)
    return SweepOutline(
        str(sweep_dir),
        configs.metric,
        config.mode,
        describe_search(configs),
        count.most if count else None,
        preview_trials(configs),
    )


def run_sweep(config: SweepConfig, source: str = "", *, always_on_ray: bool = False) -> SweepResult:
    """Runs a new sweep.

    Args:
        source: The config file, for errors.
        always_on_ray: Whether Ray Data tokenizes the training rows even if there are few.

    Raises:
        RaylmError: The sweep can't run. Configuration errors are caught before Ray starts.
    """
    sweep_dir = _locate_new_sweep(config)
    configs, samples = _check(config, sweep_dir, source)
    with lock_file(sweep_dir / MARKER):
        _check_unused(sweep_dir)  # another sweep may have started there meanwhile
        exclude_from_uploads(sweep_dir)
        return _run(configs, samples, source, retry_failed=False, always_on_ray=always_on_ray)


@contextmanager
def snapshot_into_sweep(loaded: LoadedConfig[SweepConfig], source: str = "") -> Iterator[SweepConfig]:
    """Saves a new sweep's in-memory datasets in its folder, and yields a config that points all trials to them.

    Raises:
        RaylmError: The output folder is already in use, the settings fail a check, or a dataset can't be saved.
    """
    config = loaded.config
    if not loaded.objects:
        yield config
        return
    sweep_dir = _locate_new_sweep(config)
    loaded.check_without_rows(lambda checked: _check(checked, sweep_dir, source))
    folder = SnapshotFolder(sweep_dir / SNAPSHOTS_FOLDER)
    max_rows = None
    if config.space.keys().isdisjoint(("data.max_rows", "data.sample")):
        settings = TrialConfigs(config, sweep_dir).base_settings
        max_rows = count_needed_rows(settings["data.max_rows"], settings["data.sample"])
    replaced_settings = {f"base.{key}" for key in config.set}
    paths: dict[DataObject, str] = {}
    try:
        with lock_file(sweep_dir / MARKER):
            for data_object in loaded.objects:
                if data_object.setting not in replaced_settings:
                    paths[data_object] = folder.save_object(data_object, max_rows=max_rows).path
        yield loaded.with_paths(paths)
    finally:
        # Delete unused snapshots, left by a start that failed its checks or by a sweep that never ran a trial.
        with suppress(RunDirError), lock_file(sweep_dir / MARKER):
            file = sweep_dir / SWEEP_FILE
            settings_text = file.read_text() if file.is_file() else ""
            folder.delete_snapshots(unless_named_in=settings_text + repr(config))


def _check_unused(sweep_dir: Path) -> None:
    """Raises RunDirError if the folder is not empty, unless it belongs to a sweep that ended before its first trial."""
    if not sweep_dir.exists():
        return
    if not (sweep_dir / MARKER).is_file():
        if not sweep_dir.is_dir() or any(sweep_dir.iterdir()):
            raise RunDirError(str(sweep_dir), "is not empty and contains no sweep.", "Choose another output.")
    elif any(sweep_dir.glob("trials/*")):
        raise RunDirError(
            str(sweep_dir),
            "contains another sweep.",
            "Choose another output, or continue it with resume=auto.",
        )


def choose_output(config: SweepConfig, *, resumes: bool) -> SweepConfig:
    """Returns the configuration with a folder for `output=auto`. As with runs, `resume=auto` means the first one.

    Raises:
        RunDirError: It's unclear which sweep `resume=auto` means.
    """
    if config.output != "auto":
        return config
    outputs = (_FIRST_OUTPUT if number == 1 else f"{_FIRST_OUTPUT}-{number}" for number in itertools.count(1))
    if not resumes:
        return config.replace({"output": next(output for output in outputs if _is_free(Path(output)))})
    if not _is_free(Path(f"{_FIRST_OUTPUT}-2")):
        problem = f"could mean {_FIRST_OUTPUT} or a later sweep, such as {_FIRST_OUTPUT}-2."
        raise RunDirError("resume=auto", problem, "Set output to the one to continue.")
    return config.replace({"output": _FIRST_OUTPUT})


def _is_free(sweep_dir: Path) -> bool:
    try:
        _check_unused(sweep_dir)
    except RunDirError:
        return False
    return not is_locked(sweep_dir / MARKER)


def has_started(config: SweepConfig) -> bool:
    """Returns whether a sweep's `output` has trials to continue."""
    folder = Path(config.output).expanduser()
    return (folder / MARKER).is_file() and any(folder.glob("trials/*"))


def resume_same_sweep(config: SweepConfig, *, retry_failed: bool) -> SweepResult:
    """Resumes the sweep in `output`, which must have been started with these settings.

    Raises:
        RaylmError: The folder has no sweep, the sweep is still running, or the settings differ or fail a check.
    """
    folder, original = _open_sweep(config.output)
    config = inherit_metric(config)
    changes = {"base": read_base(config), "metric": config.metric or original.metric}  # chosen on the first run
    return _resume(folder, original, config.replace(changes), retry_failed=retry_failed)


def resume_sweep(sweep_dir: str | os.PathLike[str], *overrides: Overrides, retry_failed: bool = False) -> SweepResult:
    """Resumes a sweep. Trials that already ended are skipped, and the rest continue from their latest checkpoints.

    Args:
        overrides: New values of settings that may change, such as `budget.trials`.
        retry_failed: Whether failed trials continue too.

    Raises:
        RaylmError: The sweep can't be resumed.
    """
    folder, original = _open_sweep(os.fspath(sweep_dir))
    # Accept in-memory datasets in the overrides, so that `check_same_sweep` can report them as changed settings.
    resumed = load_with_objects(SweepConfig, folder / SWEEP_FILE, *overrides).config
    return _resume(folder, original, resumed, retry_failed=retry_failed)


def _open_sweep(sweep_dir: str) -> tuple[Path, SweepConfig]:
    folder = to_local_path(sweep_dir).resolve()
    if not (folder / SWEEP_FILE).is_file() or not (folder / MARKER).is_file():
        raise RunDirError(str(folder), "contains no sweep.", "Pass a sweep's directory.")
    read_trials(folder)  # reject an incompatible format before its settings cause a confusing error
    return folder, load_config(SweepConfig, folder / SWEEP_FILE)


def _resume(folder: Path, original: SweepConfig, resumed: SweepConfig, *, retry_failed: bool) -> SweepResult:
    file = folder / SWEEP_FILE
    trials = read_trials(folder)
    # The first run pinned `data.date` in the base, so carry it over.
    if isinstance(original.base, dict) and isinstance(resumed.base, dict) and _DATE in original.base:
        resumed = resumed.replace({"base": {_DATE: original.base[_DATE], **resumed.base}})
    check_same_sweep(original, resumed, str(folder))
    check_functions(original, resumed)
    working_dir = next((trial.working_dir for trial in trials.values() if os.path.isdir(trial.working_dir)), ".")
    with lock_file(folder / MARKER), chdir(working_dir):
        configs, samples = _check(resumed, folder, str(file))
        return _run(configs, samples, str(file), retry_failed=retry_failed)


def _locate_new_sweep(config: SweepConfig) -> Path:
    check_shared_folder(config.output, "output")
    sweep_dir = Path(os.path.abspath(Path(config.output).expanduser()))
    _check_unused(sweep_dir)
    return sweep_dir


def _check(config: SweepConfig, sweep_dir: Path, source: str) -> tuple[TrialConfigs, Samples]:
    """Runs all checks that need neither Ray nor the tokenized data."""
    with _name_file_in_errors(source):
        configs = TrialConfigs(config, sweep_dir)
        _check_urls(configs.config)
        samples = configs.check()
        from raylm.tuning.search import preview_trials
        from raylm.tuning.tune_objects import build_scheduler

        build_scheduler(configs)
        preview_trials(configs)
        return configs, samples


def _check_urls(config: SweepConfig) -> None:
    """Raises ConfigError for URLs that may contain credentials, because the sweep writes them to files."""
    for name, value in config.model_dump(mode="json").items():
        if hide_secrets(value) != value:
            raise ConfigError(
                name,
                "has a URL with a query string, such as a presigned URL's signature, which raylm never writes to disk.",
                "Download the data, or remove the query.",
            )


@contextmanager
def _name_file_in_errors(source: str) -> Iterator[None]:
    """Adds the config file's name to errors raised in the block."""
    try:
        yield
    except RaylmError as error:
        if not source or error.where.startswith(source):
            raise
        raise type(error)(f"{source}: {error.where}", error.problem, error.remedy, faults=error.faults) from None


def _run(
    configs: TrialConfigs, samples: Samples, source: str, *, retry_failed: bool, always_on_ray: bool = False
) -> SweepResult:
    from raylm.tuning.datasets import SweepData
    from raylm.tuning.layout import TrialPlanner, find_trial_machines
    from raylm.tuning.ray_tune import run_on_tune
    from raylm.tuning.recorder import TrialRecorder
    from raylm.tuning.search import describe_search

    logger.info("%s", format_labeled([("sweep", describe_search(configs))]))
    started = time.monotonic()
    config = configs.config
    runs = [resolved.config for _, resolved in samples]
    cluster = runs[0].cluster
    num_cpus = count_local_cpus(runs, config.max_concurrent_trials) if would_start_ray(cluster.address) else 1
    with connect_to_ray(cluster.address, num_cpus=num_cpus), work_folder(configs.sweep_dir / "data") as scratch:
        with _name_file_in_errors(source):
            resources, concurrency = plan_resources(runs, config.resources, config.max_concurrent_trials, list_nodes())
            check_trial_nodes(runs, resources, scratch)
            machines = find_trial_machines(runs[0], resources)
            planner = TrialPlanner(configs, machines)
            data = SweepData(samples, scratch, planner.plan, always_on_ray=always_on_ray)
            fitted = [configs.build(0, settings) for settings, _ in samples]
            if max(run.cluster.max_workers for run in fitted) != resources.num_workers:
                resources, concurrency = plan_resources(
                    fitted, config.resources, config.max_concurrent_trials, list_nodes()
                )
            recorder = TrialRecorder(configs, cluster, data.compute_fingerprint(), retry_failed=retry_failed)
            planner.check_disk(recorder, concurrency)
        tree = config.model_dump(mode="json", exclude_unset=True) | {"metric": configs.metric, "mode": config.mode}
        write_atomically(configs.sweep_dir / SWEEP_FILE, to_yaml(make_job_paths_relative(tree)))
        logger.info("%s: ranking trials by %s, running %d at a time", configs.sweep_dir, configs.metric, concurrency)
        warn_if_stop_is_short()
        try:
            with (
                closing(recorder),
                on_first_signal(recorder.interrupt) as stop,
                show_progress(recorder.describe_progress),
            ):
                run_on_tune(recorder, data, resources, machines, concurrency)
        except Exception:  # a user's searcher or scheduler can raise anything; save the results so far first
            finish_sweep(configs, recorder.trials.values(), interrupted=True)
            raise
        result = finish_sweep(configs, recorder.trials.values(), interrupted=recorder.is_interrupted)
    return replace(result, seconds=round(time.monotonic() - started, 1), signal=stop.signal)

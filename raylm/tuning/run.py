"""Runs a sweep from its configuration to its best model: the driver's side of `raylm.sweep`."""

import itertools
import logging
import os
import tempfile
import time
from collections.abc import Iterator
from contextlib import chdir, closing, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from raylm.cluster.connection import connect_to_ray, connect_when_needed, would_start_ray
from raylm.cluster.placement import list_nodes
from raylm.cluster.ray_jobs import check_shared_folder, exclude_from_uploads
from raylm.config.load import Overrides, load_config
from raylm.config.search_space import flatten_overrides
from raylm.config.shared import RunConfig
from raylm.config.sweep import SweepConfig
from raylm.console.progress import show_progress
from raylm.data.snapshots.folders import SNAPSHOTS_FOLDER, count_needed_rows
from raylm.data.snapshots.objects import DataObject, LoadedConfig, load_with_objects
from raylm.errors import ConfigError, RaylmError, RunDirError, StorageError
from raylm.runs.control import on_first_signal, warn_if_stop_is_short
from raylm.runs.run_dir import RunDir
from raylm.storage.filesystem import join_location
from raylm.storage.locks import is_locked, work_folder
from raylm.storage.paths import list_names
from raylm.storage.urls import hide_secrets
from raylm.training.checks.cluster import check_trial_nodes
from raylm.training.resolve import ResolvedRun
from raylm.training.snapshots import list_readers
from raylm.tuning.resources import (
    count_local_cpus,
    find_driver_node,
    hold_trial_node,
    limit_to_driver_node,
    plan_resources,
    trains_in_actor,
)
from raylm.tuning.results import SweepResult, finish_sweep
from raylm.tuning.resume import check_functions, check_same_sweep
from raylm.tuning.sweep_dir import MARKER, SWEEP_FILE, SweepDir
from raylm.tuning.sweep_file import keep_search, read_sweep_file, write_sweep_file
from raylm.tuning.trial_configs import Samples, TrialConfigs, inherit_metric, read_base
from raylm.tuning.trials import read_trials
from raylm.utils.formatting import format_labeled

logger = logging.getLogger(__name__)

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
        configs.note_batch_size(SweepData(samples, Path(scratch)).batch_size)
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
    with sweep_dir.open():
        sweep_dir.check_unused()  # another sweep may have started there meanwhile
        exclude_from_uploads(sweep_dir.path)
        return _run(configs, samples, source, is_new=True, always_on_ray=always_on_ray)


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

    def resolve_trials(checked: SweepConfig) -> list[ResolvedRun]:
        return [run for _, run in _check(checked, sweep_dir, source)[1]]

    loaded.check_without_rows(resolve_trials)
    folder = RunDir(sweep_dir.path, uri=sweep_dir.uri).snapshots
    max_rows = None
    if config.space.keys().isdisjoint(("data.max_rows", "data.sample")):
        settings = TrialConfigs(config, sweep_dir).base_settings
        max_rows = count_needed_rows(settings["data.max_rows"], settings["data.sample"])
    replaced_settings = {f"base.{key}" for key in config.set}
    paths: dict[DataObject, str] = {}
    # Object storage has no lock, so snapshots that are already there may belong to a job that's starting.
    others = list_names(sweep_dir.store / SNAPSHOTS_FOLDER) if sweep_dir.uri else []
    try:
        with sweep_dir.open():
            for data_object in loaded.objects:
                if data_object.setting not in replaced_settings:
                    find_readers = partial(list_readers, loaded, data_object, resolve_trials)
                    paths[data_object] = folder.save_object(
                        data_object, max_rows=max_rows, find_readers=find_readers
                    ).path
        yield loaded.with_paths(paths)
    finally:
        # Delete unused snapshots, left by a start that failed its checks or by a sweep that never ran a trial.
        with suppress(RunDirError), sweep_dir.open():
            file = sweep_dir.path / SWEEP_FILE
            settings_text = file.read_text() if file.is_file() else ""
            folder.delete_snapshots(unless_named_in=f"{settings_text} {config!r} {others}")


def choose_output(config: SweepConfig, *, resumes: bool) -> SweepConfig:
    """Returns the configuration with `output` below any `run.storage_path`, and with a name in place of `auto`. As with
    runs, `resume=auto` means the first name.

    Raises:
        RunDirError: It's unclear which sweep `resume=auto` means.
    """
    shared = flatten_overrides(read_base(config)) | config.set
    storage = load_config(RunConfig, {"storage_path": shared.get("run.storage_path")}).storage_path or ""
    output = config.output
    if output == "auto":
        output = "sweep" if storage else "runs/sweep"
    if config.output == "auto" and not resumes:
        names = itertools.chain([output], (f"{output}-{number}" for number in itertools.count(2)))
        output = next(name for name in names if _is_free(join_location(storage, name)))
    elif config.output == "auto" and not _is_free(join_location(storage, f"{output}-2")):
        problem = f"could mean {output} or a later sweep, such as {output}-2."
        raise RunDirError("resume=auto", problem, "Set output to the one to continue.")
    return config.replace({"output": join_location(storage, output)})


def _is_free(output: str) -> bool:
    sweep_dir = SweepDir.locate(output)
    try:
        sweep_dir.check_unused()
    except StorageError:
        raise
    except RunDirError:
        return False
    return not is_locked(sweep_dir.path / MARKER)


def resume_same_sweep(config: SweepConfig, *, retry_failed: bool) -> SweepResult:
    """Resumes the sweep in `output`, which must have been started with these settings.

    Raises:
        RaylmError: The folder has no sweep, the sweep is still running, or the settings differ or fail a check.
    """
    config = inherit_metric(config)
    with _open_sweep(config.output) as (sweep_dir, original):
        changes = {"base": read_base(config), "metric": config.metric or original.metric}  # chosen on the first run
        return _resume(sweep_dir, original, keep_search(config.replace(changes), original), retry_failed=retry_failed)


def resume_sweep(sweep_dir: str | os.PathLike[str], *overrides: Overrides, retry_failed: bool = False) -> SweepResult:
    """Resumes a sweep. Trials that already ended are skipped, and the rest continue from their latest checkpoints.

    Args:
        overrides: New values of settings that may change, such as `budget.trials`.
        retry_failed: Whether failed trials continue too.

    Raises:
        RaylmError: The sweep can't be resumed.
    """
    with _open_sweep(os.fspath(sweep_dir)) as (opened, original):
        # Accept in-memory datasets in the overrides, so that `check_same_sweep` can report them as changed settings.
        resumed = load_with_objects(SweepConfig, read_sweep_file(opened.path), *overrides).config
        return _resume(opened, original, resumed, retry_failed=retry_failed)


@contextmanager
def _open_sweep(location: str) -> Iterator[tuple[SweepDir, SweepConfig]]:
    sweep_dir = SweepDir.locate(location)
    store = sweep_dir.store
    if not (store / SWEEP_FILE).is_file() or not (store / MARKER).is_file():
        raise RunDirError(str(store), "contains no sweep.", "Pass a sweep's directory.")
    with sweep_dir.open():
        with _name_file_in_errors(str(store / SWEEP_FILE)):
            original = load_config(SweepConfig, read_sweep_file(sweep_dir.path))
        yield sweep_dir, original


def _resume(sweep_dir: SweepDir, original: SweepConfig, resumed: SweepConfig, *, retry_failed: bool) -> SweepResult:
    file = sweep_dir.store / SWEEP_FILE
    trials = read_trials(sweep_dir.path)
    # The first run pinned `data.date` in the base, so carry it over.
    if isinstance(original.base, dict) and isinstance(resumed.base, dict) and _DATE in original.base:
        resumed = resumed.replace({"base": {_DATE: original.base[_DATE], **resumed.base}})
    check_same_sweep(original, resumed, str(sweep_dir.store))
    check_functions(original, resumed)
    working_dir = next((trial.working_dir for trial in trials.values() if os.path.isdir(trial.working_dir)), ".")
    with chdir(working_dir):
        configs, samples = _check(resumed, sweep_dir, str(file))
        return _run(configs, samples, str(file), is_new=False, retry_failed=retry_failed)


def _locate_new_sweep(config: SweepConfig) -> SweepDir:
    sweep_dir = SweepDir.locate(config.output)
    if not sweep_dir.uri:
        check_shared_folder(config.output, "Use a URI, or an absolute path on shared storage.")
    sweep_dir.check_unused()
    return sweep_dir


def _check(config: SweepConfig, sweep_dir: SweepDir, source: str) -> tuple[TrialConfigs, Samples]:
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
    configs: TrialConfigs,
    samples: Samples,
    source: str,
    *,
    is_new: bool,
    retry_failed: bool = False,
    always_on_ray: bool = False,
) -> SweepResult:
    from raylm.tuning.datasets import SweepData
    from raylm.tuning.layout import TrialPlanner, find_trial_machines
    from raylm.tuning.ray_tune import run_on_tune
    from raylm.tuning.recorder import TrialRecorder
    from raylm.tuning.search import describe_search

    started = time.monotonic()
    config = configs.config
    runs = [resolved.config for _, resolved in samples]
    cluster = runs[0].cluster
    num_cpus = count_local_cpus(runs, config.max_concurrent_trials) if would_start_ray(cluster.address) else 1
    with connect_to_ray(cluster.address, num_cpus=num_cpus), work_folder(configs.dir.path / "data") as scratch:
        with _name_file_in_errors(source), hold_trial_node(runs):
            resources, concurrency = plan_resources(runs, config.resources, config.max_concurrent_trials, list_nodes())
            check_trial_nodes(runs, resources, scratch)
            machines = find_trial_machines(runs[0], resources)
            planner = TrialPlanner(configs, machines)
            data = SweepData(samples, scratch, planner.plan, configs.earlier.batch_size, always_on_ray=always_on_ray)
            configs.note_batch_size(data.batch_size)
            logger.info("%s", format_labeled([("sweep", describe_search(configs))]))
            fitted = [configs.build(0, settings) for settings, _ in samples]
            if max(run.cluster.max_workers for run in fitted) != resources.num_workers:
                resources, concurrency = plan_resources(
                    fitted, config.resources, config.max_concurrent_trials, list_nodes()
                )
            if not all(map(trains_in_actor, fitted)):
                concurrency = limit_to_driver_node(concurrency, find_driver_node())
            load_trials = partial(
                TrialRecorder, configs, cluster, data.compute_fingerprint(), retry_failed=retry_failed
            )
            planner.check_disk(load_trials(), concurrency)
            if is_new:
                configs.dir.check_unused()  # object storage has no lock
            configs.dir.take_over()  # only now that all checks have passed
            recorder = load_trials()
        write_sweep_file(configs.dir, config, configs.metric)
        logger.info("%s: ranking trials by %s, running %d at a time", configs.dir.store, configs.metric, concurrency)
        warn_if_stop_is_short()
        try:
            with (
                closing(recorder),
                on_first_signal(recorder.interrupt) as stop,
                show_progress(recorder.describe_progress),
            ):
                run_on_tune(recorder, data, resources, machines, concurrency)
            if recorder.storage_fault:
                raise recorder.storage_fault
        except Exception:  # also a user's searcher or scheduler, which can raise anything; save the results so far
            finish_sweep(configs, recorder.trials.values(), interrupted=True)
            raise
        result = finish_sweep(configs, recorder.trials.values(), interrupted=recorder.is_interrupted)
    return replace(result, seconds=round(time.monotonic() - started, 1), signal=stop.signal)

"""Runs a sweep from its configuration to its best model: the driver's side of `raylm.sweep`."""

import logging
import os
import time
from collections.abc import Iterator, Sequence
from contextlib import chdir, closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from raylm.config.load import Overrides, load_config, to_yaml
from raylm.config.sweep import SweepConfig, TuneObject
from raylm.config.train import TrainConfig
from raylm.data.sources.copies import COPIES_FOLDER, CopyFolder, count_needed_rows
from raylm.data.sources.objects import DataObject, LoadedConfig, load_with_objects
from raylm.errors import ConfigError, RaylmError, RunDirError
from raylm.runs.control import on_first_signal, warn_if_stop_is_short
from raylm.runs.progress import show_progress
from raylm.training.resolve import resolve
from raylm.tuning.controller import SweepController
from raylm.tuning.journal import JOURNAL_FILE, Journal, SweepState, read_journal
from raylm.tuning.progress import SweepProgress
from raylm.tuning.resources import count_local_cpus, plan_resources
from raylm.tuning.results import SweepResult, finish_sweep
from raylm.tuning.resume import check_functions, check_same_sweep
from raylm.tuning.search import Search
from raylm.tuning.trial_configs import TrialConfigs, compute_data_key
from raylm.utils.cluster import connect_to_ray, is_local
from raylm.utils.files import write_atomically
from raylm.utils.locks import lock_file, work_folder
from raylm.utils.placement import list_nodes
from raylm.utils.ray_jobs import check_shared_folder, make_job_paths_relative
from raylm.utils.urls import hide_secrets, to_local_path

if TYPE_CHECKING:
    from raylm.training.datasets import PreparedData

logger = logging.getLogger(__name__)

SWEEP_FILE = "sweep.yaml"
MARKER = ".raylm-sweep"
"""File that marks the folder of a sweep, because other tools also write a `sweep.yaml`. The driver locks it."""
_MAX_DATASETS = 16
"""Maximum number of datasets that are prepared before the first trial. Trials prepare others themselves."""
_DATE = "data.date"


@dataclass(frozen=True, slots=True)
class SweepOutline:
    """Result of a dry run.

    trials: number of trials; None if it depends on time or tokens.
    first: settings of the first trials. With search.name=optuna, those after the startup trials depend on results.
    """

    sweep_dir: str
    metric: str
    mode: str
    trials: int | None
    first: list[dict[str, Any]]


@dataclass(frozen=True, slots=True)
class _CheckedSweep:
    """A sweep that has passed all checks that need no Ray.

    configs: the training configurations that were checked: all points of a grid, or else a sample of the search space.
    """

    trial_configs: TrialConfigs
    search: Search
    configs: list[TrainConfig]


def outline_sweep(config: SweepConfig, source: str = "") -> SweepOutline:
    """Makes all checks of a sweep without starting it. source: file of the configuration, for error messages. Raises
    RaylmError."""
    sweep_dir = _resolve_sweep_dir(config)
    _check_unused(sweep_dir)
    checked = _check(config, sweep_dir, source)
    trials = checked.search.num_trials
    suggestions = [checked.search.suggest(number, SweepState()) for number in range(min(trials or 8, 8))]
    settings = [suggestion for suggestion in suggestions if suggestion is not None]
    return SweepOutline(str(sweep_dir), checked.trial_configs.metric, config.mode, trials, settings)


def run_sweep(config: SweepConfig, source: str = "") -> SweepResult:
    """Runs a new sweep. source: file of the configuration, for error messages. Raises RaylmError; errors in the
    configuration are found before Ray starts."""
    sweep_dir = _resolve_sweep_dir(config)
    _check_unused(sweep_dir)
    checked = _check(config, sweep_dir, source)
    with lock_file(sweep_dir / MARKER):
        _check_unused(sweep_dir)  # another sweep may have started there meanwhile
        # A sweep that ended before its first trial left a journal with its own working directory.
        (sweep_dir / JOURNAL_FILE).unlink(missing_ok=True)
        _write_config(sweep_dir, checked.trial_configs.config)
        return _run(checked, source, retry_failed=False)


@contextmanager
def copy_into_sweep(loaded: LoadedConfig[SweepConfig], source: str = "") -> Iterator[SweepConfig]:
    """Yields the configuration of a new sweep with copies of its objects, which all trials read. Raises RaylmError."""
    config = loaded.config
    if not loaded.objects:
        yield config
        return
    loaded.check_without_rows(lambda checked: outline_sweep(checked, source))
    sweep_dir = _resolve_sweep_dir(config)
    folder = CopyFolder(sweep_dir / COPIES_FOLDER)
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
                    paths[data_object] = folder.copy_object(data_object, max_rows=max_rows).path
        yield loaded.with_paths(paths)
    finally:
        # Other copies are from a start that was refused, or from a sweep that has ended before its first trial.
        with suppress(RunDirError), lock_file(sweep_dir / MARKER):
            file = sweep_dir / SWEEP_FILE
            settings_text = file.read_text() if file.is_file() else ""
            folder.delete_copies(unless_named_in=settings_text + repr(config))


def _check_unused(sweep_dir: Path) -> None:
    """Raises RunDirError if the folder is not empty, unless it belongs to a sweep that ended before its first trial."""
    if not sweep_dir.exists():
        return
    if not (sweep_dir / MARKER).is_file():
        if not sweep_dir.is_dir() or any(sweep_dir.iterdir()):
            raise RunDirError(str(sweep_dir), "is not empty and contains no sweep.", "Choose another dir.")
    elif read_journal(sweep_dir).trials:
        raise RunDirError(
            str(sweep_dir),
            "contains another sweep.",
            f"Choose another dir, or continue it with raylm sweep --resume {sweep_dir}.",
        )


def resume_sweep(sweep_dir: str | Path, overrides: Overrides = (), *, retry_failed: bool = False) -> SweepResult:
    """Continues a sweep. Trials that have ended do not run again; others continue from their newest checkpoints.

    overrides: new values of settings that may change, such as `budget.trials`.
    retry_failed: whether failed trials continue too.
    Raises RaylmError.
    """
    folder = to_local_path(sweep_dir).resolve()
    file = folder / SWEEP_FILE
    if not file.is_file() or not (folder / MARKER).is_file():
        raise RunDirError(str(folder), "contains no sweep.", "Use the dir of a sweep.")
    read_journal(folder)  # refuses a sweep of another format, whose settings may have other names
    original = load_config(SweepConfig, file)
    resumed = load_with_objects(SweepConfig, file, overrides).config  # an object differs from the path of its copy
    # The first start has added it to the base.
    if isinstance(original.base, dict) and isinstance(resumed.base, dict) and _DATE in original.base:
        resumed = resumed.model_copy(update={"base": {_DATE: original.base[_DATE], **resumed.base}})
    check_same_sweep(original, resumed, str(folder))
    check_functions(original, resumed)
    with lock_file(folder / MARKER):
        state = read_journal(folder)
        # Relative paths in the configuration belong to the folder where the sweep was started. That of a job is `.`.
        # It is empty if the sweep has ended before its first attempt.
        with chdir(state.folder if os.path.isdir(state.folder) else "."):
            checked = _check(resumed, folder, str(file))
            _write_config(folder, resumed)
            return _run(checked, str(file), retry_failed=retry_failed)


def _write_config(sweep_dir: Path, config: SweepConfig) -> None:
    tree = config.model_dump(mode="json", exclude_unset=True)
    write_atomically(sweep_dir / SWEEP_FILE, to_yaml(make_job_paths_relative(tree)))


def _resolve_sweep_dir(config: SweepConfig) -> Path:
    check_shared_folder(config.dir, "dir")
    return Path(os.path.abspath(Path(config.dir).expanduser()))


def _check(config: SweepConfig, sweep_dir: Path, source: str) -> _CheckedSweep:
    """Makes all checks of a sweep that are possible before Ray starts."""
    with _name_file_in_errors(source):
        trial_configs = TrialConfigs(config, sweep_dir)
        _check_urls(trial_configs.config)
        if isinstance(config.scheduler, TuneObject):
            from raylm.tuning.tune_scheduler import check_scheduler

            check_scheduler(trial_configs)
        configs = trial_configs.check()
        return _CheckedSweep(trial_configs, Search(trial_configs), configs)


def _check_urls(config: SweepConfig) -> None:
    """Raises ConfigError for URLs that may contain credentials, because the sweep writes them to files."""
    for name, value in config.model_dump(mode="json").items():
        if hide_secrets(value) != value:
            raise ConfigError(
                name,
                "has a URL with a query, such as the signature of a presigned URL, which no file may contain.",
                "Download the data, or remove the query.",
            )


@contextmanager
def _name_file_in_errors(source: str) -> Iterator[None]:
    """Adds the configuration file to the errors raised in the block."""
    try:
        yield
    except RaylmError as error:
        if not source or error.where.startswith(source):
            raise
        raise type(error)(f"{source}: {error.where}", error.problem, error.remedy) from None


def _run(checked: _CheckedSweep, source: str, *, retry_failed: bool) -> SweepResult:
    started = time.monotonic()
    trial_configs = checked.trial_configs
    config = trial_configs.config
    address = checked.configs[0].cluster.address
    num_cpus = count_local_cpus(checked.configs, config.max_concurrent_trials) if is_local(address) else 1
    with (
        closing(Journal(trial_configs.sweep_dir)) as journal,
        connect_to_ray(address, num_cpus=num_cpus),
        work_folder(trial_configs.sweep_dir / "copied-rows") as scratch,
    ):
        nodes = list_nodes()
        with _name_file_in_errors(source):
            resources, concurrency = plan_resources(
                checked.configs, config.resources, config.max_concurrent_trials, nodes
            )
        controller = SweepController(trial_configs, checked.search, journal, resources, retry_failed=retry_failed)
        if controller.has_more_trials():
            from raylm.tuning.ray_tune import run_on_tune

            warn_if_stop_is_short()
            data = _prepare_datasets(trial_configs, checked.configs, scratch)
            with (
                closing(controller),
                on_first_signal(controller.interrupt),
                show_progress(SweepProgress(controller).format_lines),
            ):
                run_on_tune(controller, data, concurrency=concurrency)
        else:
            logger.info("there are no more trials to run")
        result = finish_sweep(trial_configs, journal.state, interrupted=controller.interrupted, started=started)
    if controller.error is not None:  # after the results, which are those of the trials so far
        raise controller.error
    return result


def _prepare_datasets(
    trial_configs: TrialConfigs, configs: Sequence[TrainConfig], scratch: Path
) -> dict[str, "PreparedData"]:
    """Prepares each dataset of the trials once, and returns them by key. scratch: see `prepare_data`."""
    from raylm.training.checks.run import check_before_start
    from raylm.training.datasets import prepare_data

    data = {}
    for config in list({compute_data_key(config): config for config in configs}.values())[:_MAX_DATASETS]:
        resolved = check_before_start(resolve(config))
        key = compute_data_key(resolved.config)
        folder = trial_configs.sweep_dir / "data" / key
        folder.mkdir(parents=True, exist_ok=True)
        data[key] = prepare_data(resolved, folder, scratch)
    return data

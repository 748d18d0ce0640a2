"""Saves datasets passed as Python objects to the run's `datasets` folder before training starts.

A resumed run needs the same rows, and a `ray.data.Dataset` may be random, so the run continues with its own snapshot.
A new run always reads the objects it's given, even if it starts from another run's checkpoint.

A snapshot has only the columns that the run uses, which the checks decide from the object's first rows. The snapshots
survive any later check that fails, because the error may name their rows. `begin_run` deletes them later.
"""

import logging
import sys
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial

from raylm.config.base import ConfigT
from raylm.config.data import DataConfig
from raylm.config.train import TrainConfig
from raylm.data.copies.columns import RowReader
from raylm.data.dataset import FileDataset
from raylm.data.detection.resolve import read_first_raw_rows
from raylm.data.prompts import PromptOptions
from raylm.data.snapshots.first_rows import FindReaders
from raylm.data.snapshots.folders import count_needed_rows, find_digest, has_all_columns, has_rows_of, is_complete
from raylm.data.snapshots.objects import DataObject, LoadedConfig
from raylm.errors import CheckpointError
from raylm.runs.opening import open_run_dir
from raylm.runs.run_dir import RunDir
from raylm.storage.endpoints import is_named
from raylm.storage.filesystem import format_path
from raylm.storage.paths import to_location
from raylm.training.resolve import ResolvedRun, make_paths_absolute
from raylm.training.resume.point import find_resumed_attempt, starts_from_other_run

logger = logging.getLogger(__name__)

ResolveRuns = Callable[[ConfigT], Iterable[ResolvedRun]]
"""Checks a command's settings and first rows, and returns its run, or samples of its trials."""

_OTHER_ROWS_REMEDY = (
    "Pass the same rows, or the path of this snapshot. To train on different rows, start a new run with "
    "resume=null and a new output. Its model can be the earlier run."
)


def snapshot_into_run(loaded: LoadedConfig[TrainConfig], resolve_runs: ResolveRuns[TrainConfig]) -> TrainConfig:
    """Saves the datasets passed as Python objects, and returns the configuration with their snapshots' paths.

    A resumed run doesn't execute lazy objects again. Its other objects must have the same rows as before, in any order.
    A run that starts from another run's checkpoint needs the same order too, because it continues at the same position.

    Raises:
        RaylmError: An object can't be saved, or its rows have changed.
    """
    if not loaded.objects:
        return loaded.config
    config = make_paths_absolute(loaded.config)
    max_rows = count_needed_rows(config.data.max_rows, config.data.sample)
    paths: dict[DataObject, str] = {}
    with open_run_dir(config) as run:
        attempt = find_resumed_attempt(config, run)
        earlier = attempt.load_config().data if attempt else None
        is_new_run = starts_from_other_run(config, run)
        for given in loaded.objects:
            data_object = replace(given, plain=earlier.plain_values) if earlier else given
            earlier_path = None
            if earlier and not (is_new_run and data_object.setting == "data.eval"):
                earlier_path = _find_earlier_snapshot(data_object, earlier, config.data)
            saved = _find_complete_snapshot(earlier_path, run) if earlier_path and not is_new_run else None
            find_readers = partial(list_readers, loaded, given, resolve_runs)
            if saved and data_object.is_lazy:
                where = data_object.where
                logger.warning("%s: any further steps use the rows saved in %s", where, format_path(saved))
            elif saved:
                _check_same_rows(data_object, saved, max_rows)
            paths[data_object] = saved or _save_rows(data_object, earlier_path, run, max_rows, find_readers)
    return loaded.with_paths(paths)


def list_readers(
    loaded: LoadedConfig[ConfigT], data_object: DataObject, resolve_runs: ResolveRuns[ConfigT], file: str
) -> list[RowReader]:
    """Returns every way in which a run, or a sweep's trials, would read a file in place of an object.

    Raises:
        RaylmError: They couldn't use the file's rows.
    """
    readers = {}
    for run in loaded.check_with_files(resolve_runs, {data_object: file}):
        for dataset in _open_datasets(run):
            for number in (number for number, source in enumerate(dataset.files) if source.path == file):
                reader = dataset.make_reader(number)
                if dataset.prompts:  # the errors list columns that the snapshot won't have
                    _check_prompts(run.config, dataset, number)
                readers[reader.compute_key()] = reader
    return list(readers.values())


def check_lazy_objects(objects: Sequence[DataObject], config: TrainConfig, run: RunDir) -> None:
    """Executes the lazy objects that `snapshot_into_run` skipped, to check that a finished run trained on their rows.

    Raises:
        CheckpointError: An object's rows differ from the run's snapshot.
    """
    lazy_objects = [data_object for data_object in objects if data_object.is_lazy]
    if not lazy_objects or starts_from_other_run(config, run) or not (attempt := find_resumed_attempt(config, run)):
        return
    max_rows = count_needed_rows(config.data.max_rows, config.data.sample)
    for data_object in lazy_objects:
        earlier_path = _find_earlier_snapshot(data_object, attempt.load_config().data, config.data)
        if earlier_path and (saved := _find_complete_snapshot(earlier_path, run)):
            _check_same_rows(replace(data_object, plain=config.data.plain_values), saved, max_rows)


def _open_datasets(run: ResolvedRun) -> list[FileDataset]:
    config = run.config
    datasets = [] if config.objective.is_online else [run.open_train(), run.open_eval()]
    if config.rollout:
        from raylm.rollouts.checks import find_prompt_use

        use = find_prompt_use(config.rollout, agent_ignores_columns=run.agent_ignores_columns)
        prompts = PromptOptions(sys.maxsize, use)
        datasets.append(run.open_eval(prompts))
        if config.objective.is_online:
            datasets.append(run.open_train(prompts))
    return datasets


def _check_prompts(config: TrainConfig, dataset: FileDataset, file: int) -> None:
    from raylm.rollouts.checks import check_reward_arguments

    assert config.rollout is not None
    if config.objective.is_online:
        dataset.check_first_rows(config.objective)
    identities = map(dataset.make_reader(file).identify_prompt, read_first_raw_rows(dataset.files[file]))
    if first := next(filter(None, identities), None):
        check_reward_arguments(config.rollout, first[0])


def _find_earlier_snapshot(data_object: DataObject, earlier: DataConfig, current: DataConfig) -> str | None:
    """Returns the path of the resumed run's snapshot at this object's position in the dataset list.

    Returns None if that position had a file or nothing, or if the list of validation sets has changed.
    """
    is_evaluated = data_object.setting == "data.eval"
    if is_evaluated and [source.name for source in earlier.eval] != [source.name for source in current.eval]:
        return None
    sources = earlier.eval if is_evaluated else earlier.train
    if data_object.index >= len(sources) or not find_digest(sources[data_object.index].path):
        return None
    had_same_limit = count_needed_rows(current.max_rows, current.sample) == count_needed_rows(
        earlier.max_rows, earlier.sample
    )
    if data_object.is_lazy and not had_same_limit:
        problem = f"was saved with max_rows={earlier.max_rows or 'null'} and sample={earlier.sample:g}."
        raise CheckpointError(data_object.where, problem, "Restore these settings to resume the run.")
    return sources[data_object.index].path


def _find_complete_snapshot(earlier_path: str, run: RunDir) -> str | None:
    own_path = to_location(run.snapshots.locate(earlier_path))  # the run directory may have moved
    paths = [path for path in (own_path, earlier_path) if is_named(path, own_path)]
    return next(filter(is_complete, paths), None)


def _check_same_rows(data_object: DataObject, saved: str, max_rows: int | None) -> None:
    """Raises CheckpointError unless an object has a snapshot's rows, in any order."""
    if not has_rows_of(saved, data_object, max_rows):
        problem = f"differs in rows from the resumed run's snapshot, {format_path(saved)}."
        raise CheckpointError(data_object.where, problem, _OTHER_ROWS_REMEDY)


def _save_rows(
    data_object: DataObject, earlier_path: str | None, run: RunDir, max_rows: int | None, find_readers: FindReaders
) -> str:
    """Returns the path of an object's new snapshot. Raises CheckpointError if it can't stand in for the earlier one."""
    is_whole = earlier_path and has_all_columns(earlier_path)  # a checkpoint's position depends on the rows' sizes
    snapshot = run.snapshots.save_object(
        data_object, max_rows=max_rows, find_readers=None if is_whole else find_readers
    )
    if earlier_path and find_digest(snapshot.path) != find_digest(earlier_path):
        if snapshot.is_new:
            run.snapshots.delete(snapshot.path)
        problem = f"differs in rows or row order from the resumed run's snapshot, {format_path(earlier_path)}."
        raise CheckpointError(data_object.where, problem, _OTHER_ROWS_REMEDY)
    return snapshot.path

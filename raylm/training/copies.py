"""Saves datasets passed as Python objects to the run's `datasets` folder before training starts.

A resumed run needs the same rows, and a `ray.data.Dataset` may be random, so the run continues with its own copy. A new
run always reads the objects it's given, even if it starts from another run's checkpoint.

The copies survive a failed check, because the error may name their rows. `begin_run` deletes them later.
"""

import logging

from raylm.config.data import DataConfig
from raylm.config.train import TrainConfig
from raylm.data.sources.copies import Copy, count_needed_rows, find_digest, is_complete
from raylm.data.sources.objects import DataObject, LoadedConfig
from raylm.errors import CheckpointError
from raylm.runs.run_dir import RunDir, open_run_dir
from raylm.storage.filesystem import format_path, get_basename
from raylm.training.resolve import make_paths_absolute
from raylm.training.resume import find_resumed_attempt, starts_from_other_run

logger = logging.getLogger(__name__)


def copy_into_run(loaded: LoadedConfig[TrainConfig]) -> TrainConfig:
    """Returns the configuration with the paths of copies. Raises RaylmError.

    A resumed run does not execute a lazy object again, and requires the same rows from all others. Another
    run's checkpoint has a position in the training data, so it requires the same training rows too.
    """
    if not loaded.objects:
        return loaded.config
    config = make_paths_absolute(loaded.config)
    max_rows = count_needed_rows(config.data.max_rows, config.data.sample)
    copies: dict[DataObject, Copy] = {}
    with open_run_dir(config) as run:
        attempt = find_resumed_attempt(config, run)
        earlier = attempt.load_config().data if attempt else None
        is_new_run = starts_from_other_run(config, run)
        for data_object in loaded.objects:
            earlier_path = None
            if earlier and not (is_new_run and data_object.setting == "data.eval"):
                earlier_path = _find_earlier_copy(data_object, earlier, config.data)
            copy = _reuse_copy(data_object, earlier_path, run) if earlier_path and not is_new_run else None
            copies[data_object] = copy or run.copies.copy_object(data_object, max_rows=max_rows)
            if earlier_path:
                _check_same_rows(data_object, copies[data_object], earlier_path, run)
    return loaded.with_paths({data_object: copy.path for data_object, copy in copies.items()})


def _find_earlier_copy(data_object: DataObject, earlier: DataConfig, current: DataConfig) -> str | None:
    """Returns the copy that the resumed run had in the place of an object. None if it had a file or nothing there, or
    other evaluation sets, whose positions then mean nothing."""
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
        problem = f"was copied with data.max_rows={earlier.max_rows or 'null'} and data.sample={earlier.sample:g}."
        raise CheckpointError(data_object.where, problem, "Restore these settings to resume the run.")
    return sources[data_object.index].path


def _reuse_copy(data_object: DataObject, earlier_path: str, run: RunDir) -> Copy | None:
    """Returns the earlier copy of a lazy object, or None if the object has to be read."""
    if not data_object.is_lazy:
        return None
    own_path = run.copies.locate(get_basename(earlier_path))  # the run directory may have moved
    path = next(filter(is_complete, (own_path, earlier_path)), None)
    if path is None:
        logger.warning(
            "%s will be re-executed: %s is missing or incomplete", data_object.where, format_path(earlier_path)
        )
        return None
    logger.warning("%s won't be re-executed: resuming with its rows in %s", data_object.where, format_path(path))
    return Copy(path, is_new=False)


def _check_same_rows(data_object: DataObject, copy: Copy, earlier_path: str, run: RunDir) -> None:
    if find_digest(copy.path) != find_digest(earlier_path):
        if copy.is_new:
            run.copies.delete(get_basename(copy.path))
        problem = f"differs in rows or row order from the resumed run's copy, {format_path(earlier_path)}."
        remedy = (
            "Pass the same rows, or the path of this copy. To train on different rows, start a new run without "
            "training.resume, and use the earlier run as the model."
        )
        raise CheckpointError(data_object.where, problem, remedy)

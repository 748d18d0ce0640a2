"""Checks, locks and begins a run directory.

A `.raylm-run` file marks the directory, because other programs also write files like `config.yaml`. The training
process locks the marker.

Startup has two stages so that a failed check changes nothing: `open_run_dir` locks the directory, and `begin_run`
replaces the earlier run once all checks pass. In between, files go to the `raylm-start` folder.
"""

import fnmatch
import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

from raylm.cluster.ray_jobs import exclude_from_uploads
from raylm.config.train import TrainConfig
from raylm.config.yaml_files import to_yaml
from raylm.data.snapshots.folders import SNAPSHOTS_FOLDER, find_digest
from raylm.errors import RunDirError
from raylm.runs.attempts import read_attempts
from raylm.runs.control import STOP_FILE
from raylm.runs.deletion import delete_paths, delete_run
from raylm.runs.events import EVENTS_FILE
from raylm.runs.recording import dump_stored_settings
from raylm.runs.run_dir import (
    CONFIG_FILE,
    DELETING_FILE,
    MARKER,
    NEEDED_BY_START,
    OWN_NAMES,
    REJECTED_FILE,
    RESULTS,
    RunDir,
    locate_run,
)
from raylm.storage.cache import CACHE_FOLDER
from raylm.storage.files import write_atomically
from raylm.storage.filesystem import format_path, make_comparable
from raylm.storage.locks import is_locked, lock_file
from raylm.storage.paths import AnyPath, delete_path


def is_unused(run: RunDir) -> bool:
    """Returns whether a folder is missing, empty, or left over from a start that failed before its first step."""
    if run.store.is_file() or is_locked(run.path / MARKER):
        return False
    names = {entry.name for entry in run.store.glob("*")}
    return not names or (MARKER in names and names.isdisjoint(RESULTS))


def check_run_dir(config: TrainConfig) -> RunDir:
    """Checks that a run may use its run directory, and returns it. Changes no files.

    Raises:
        RunDirError: The folder was not created by raylm, has results of another run, or has a file that this run reads
            and would delete.
    """
    run = locate_run(config)
    path = run.store
    if path.is_file():
        raise RunDirError(str(path), "is a file.", "Choose another output.")
    names = {entry.name for entry in path.glob("*") if not entry.name.startswith(CACHE_FOLDER)}
    if not names:
        return run
    if MARKER not in names:
        raise RunDirError(
            str(path),
            "is not empty and not a raylm run directory.",
            "Choose another output.",
        )
    if DELETING_FILE in names:
        return run
    if config.training.resume:
        check_run_format(path)
        return run
    if not config.run.overwrite and names.intersection(RESULTS):
        raise RunDirError(
            str(path),
            "contains another run.",
            "Choose another output, continue it with resume=auto, or replace it with overwrite=true.",
        )
    _check_inputs(config, path)
    return run


def check_run_format(run_dir: AnyPath) -> None:
    """Raises FormatError if this release can't read the run."""
    read_attempts(run_dir)  # which checks the format of each


def _check_inputs(config: TrainConfig, run_dir: AnyPath) -> None:
    """Raises RunDirError if the start of the run would delete its base model, adapter or data."""
    sources = [*config.data.train, *config.data.eval]
    inputs: list[str | None] = [config.model.path, config.data.template]
    inputs += [source.path for source in sources]
    inputs.append(config.lora.adapter)
    root = make_comparable(str(run_dir))
    for name in filter(None, inputs):
        path = make_comparable(name)
        if path.is_relative_to(root):
            first = next(iter(path.relative_to(root).parts), "rollouts")
            if first != SNAPSHOTS_FOLDER and fnmatch.filter(
                OWN_NAMES, first
            ):  # `begin_run` keeps the ones that it reads
                raise RunDirError(
                    str(run_dir),
                    f"contains {format_path(name)}, which this run reads and would delete.",
                    "Choose another output, or move the file.",
                )


def describe_existing_result(run: RunDir) -> str | None:
    """Describes evidence that a run once had a checkpoint, such as an exported model, or returns None."""
    results = {"export/config.json": "an exported model", "adapter/adapter_config.json": "an exported adapter"}
    if run.saved_step.is_file():
        results[run.saved_step.name] = f"trained to at least step {run.saved_step.read_text()}"
    return next((text for name, text in results.items() if (run.store / name).is_file()), None)


@contextmanager
def open_run_dir(config: TrainConfig, *, wait_s: float = 0.0) -> Iterator[RunDir]:
    """Creates or reopens the run directory and locks it until the block ends. An earlier run stays as it is.

    Args:
        wait_s: Seconds to wait for another process that holds the lock.

    Raises:
        RunDirError: The directory cannot be written, is in use, or fails `check_run_dir`.
    """
    run = replace(check_run_dir(config), token=secrets.token_hex(8))
    with lock_file(run.path / MARKER, wait_s=wait_s) as lock:
        check_run_dir(config)  # again, because another process may have used it before the lock
        exclude_from_uploads(run.path)
        store = run.store
        if not (store / MARKER).is_file():
            (store / MARKER).write_bytes(b"")
        if (store / DELETING_FILE).is_file():
            delete_run(store, keep=[SNAPSHOTS_FOLDER])
        delete_paths([run.start, *run.ranks.glob("attempt-*")])
        run.start.mkdir()
        run.ranks.mkdir(exist_ok=True)
        run.attempt_marker.touch()
        try:
            yield run
        finally:
            delete_path(run.attempt_marker)
            lock.truncate(0)


def begin_run(config: TrainConfig, run: RunDir) -> None:
    """Deletes the earlier run, unless this one resumes it, and removes an old request to stop. Writes config.yaml.
    Called after all checks."""
    if not config.training.resume:
        for place in {run.store, run.path}:
            delete_run(place, keep=NEEDED_BY_START)
    if not read_attempts(run.path):  # no earlier attempt needs a snapshot
        _delete_unread_snapshots(config, run)
    run.snapshots.delete_kept_rows()  # each attempt keeps its own
    outdated = [run.path / name for name in (STOP_FILE, REJECTED_FILE)]  # each attempt lists these rows
    for file in (run.failure, run.stuck, run.stepped, *outdated):
        file.unlink(missing_ok=True)
    for file in run.start.iterdir():
        with (run.path / file.name).open("ab" if file.name == EVENTS_FILE else "wb") as target:
            target.write(file.read_bytes())
    delete_paths([run.start])
    write_atomically(run.path / CONFIG_FILE, to_yaml(dump_stored_settings(config)))


def _delete_unread_snapshots(config: TrainConfig, run: RunDir) -> None:
    """Deletes the snapshots of objects that this run does not read. Keeps all if it reads their folder or a pattern."""
    paths = [source.path for source in (*config.data.train, *config.data.eval)]
    folder = str(make_comparable(str(run.snapshots.path)))
    if not any(str(make_comparable(path)).startswith(folder) for path in paths if not find_digest(path)):
        run.snapshots.delete_snapshots(unless_named_in=" ".join(paths))

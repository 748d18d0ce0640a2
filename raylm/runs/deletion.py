"""Deletes a run or its model. raylm only deletes its own files, and only in folders that it has marked."""

import fnmatch
from collections.abc import Iterable

from raylm.data.snapshots.folders import SNAPSHOTS_FOLDER, SnapshotFolder
from raylm.models.files.download import MODEL_CONFIGS
from raylm.models.files.folder import list_model_files
from raylm.runs.checkpoints.layout import list_checkpoint_folders
from raylm.runs.ownership import cancel_uploads
from raylm.runs.run_dir import CHECKPOINTS_FOLDER, DELETING_FILE, MODEL_FOLDERS, NEEDED_BY_START, OWN_NAMES, RunDir
from raylm.storage.paths import AnyPath, delete_path


def delete_run(path: AnyPath, *, keep: Iterable[str] = ()) -> None:
    """Deletes everything raylm wrote to a run directory. The user's files are kept, even next to exported models and
    checkpoints.

    Args:
        keep: Additional file names to keep.
    """
    (path / DELETING_FILE).write_bytes(b"")
    present = {entry.name for entry in path.glob("*")}
    for name in OWN_NAMES:
        if name in keep:
            continue
        if name in present:
            _delete_entry(path / name)
        delete_paths(
            path / partial for partial in fnmatch.filter(present, f".{name}.*[0-9]")
        )  # left by a killed process
    delete_path(path / DELETING_FILE)


def clear_working_copy(run: RunDir) -> None:
    """Deletes raylm's files in the local folder, except for what the starting attempt needs."""
    delete_run(run.path, keep=NEEDED_BY_START)


def delete_model(folder: AnyPath) -> None:
    """Deletes an exported model or adapter. Its configuration goes first, so the rest can't be loaded."""
    cancel_uploads(folder)
    delete_paths(sorted(list_model_files(folder), key=lambda path: path.name not in MODEL_CONFIGS))


def _delete_entry(entry: AnyPath) -> None:
    if entry.name == CHECKPOINTS_FOLDER:
        delete_paths([*list_checkpoint_folders(entry), *entry.glob(".step-*")])
    elif entry.name in MODEL_FOLDERS and entry.is_dir():
        delete_model(entry)
    elif entry.name == SNAPSHOTS_FOLDER:
        SnapshotFolder(entry).delete_snapshots()
    else:
        delete_path(entry)
    if entry.is_dir() and not entry.is_symlink() and not any(entry.glob("*")):  # a link can lead to a larger disk
        delete_path(entry)


def delete_paths(paths: Iterable[AnyPath]) -> None:
    for path in paths:
        delete_path(path)

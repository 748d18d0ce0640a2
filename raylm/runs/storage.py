"""Syncs a run with object storage (`run.storage_path=s3://…`).

Checkpoints are written and read there directly. The run's history (metrics, events, attempts and its other small files)
grows line by line, which object storage doesn't allow, so the driver has a working copy in a local folder. Each attempt
starts by replacing that copy with the stored files. Changes are uploaded before every checkpoint counts, once a minute,
and at the end. For a run in a folder, there's nothing to copy.
"""

import json
import logging
import math
import threading
import time
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

from raylm.errors import RunDirError
from raylm.runs.best import follow_best
from raylm.runs.deletion import clear_working_copy
from raylm.runs.events import EVENTS_FILE
from raylm.runs.outputs import upload_folder
from raylm.runs.ownership import check_claim, write_as_owner
from raylm.runs.run_dir import HISTORY_NAMES, MARKER, RunDir
from raylm.storage.files import get_user_cache, write_atomically
from raylm.storage.locks import lock_file, work_folder
from raylm.storage.paths import AnyPath, copy_file, delete_path, parse_path, read_file_version, to_location
from raylm.storage.remote_path import RemotePath
from raylm.storage.retries import check_before_writes, fail_fast
from raylm.utils.threads import map_in_threads

logger = logging.getLogger(__name__)

_INTERVAL_S = 60.0
_MISSED_UPLOADS = 3
_VERSIONS_FILE = ".raylm-stored"
"""Records which version of each local file is in storage."""


@contextmanager
def open_existing_run(location: str | AnyPath, names: Collection[str] = HISTORY_NAMES) -> Iterator[RunDir]:
    """Yields the run in a folder or at a URI, without locking it. A URI gets a temporary working copy.

    Args:
        names: The files and folders that the copy needs.
    """
    store = follow_best(parse_path(location))
    if isinstance(store, Path):
        if store.is_file():
            raise RunDirError(str(store), "is a file.", "Use a run directory, whose model is in RUN/export.")
        yield RunDir(store)
        return
    with work_folder(get_user_cache("runs") / "copy") as folder:
        run = RunDir(folder / (store.name.strip(".") or "run"), uri=store.url)
        run.path.mkdir()
        restore_history(run, names)
        yield run


def is_working_copy(folder: Path) -> bool:
    """Returns whether a folder is a local copy of a run in object storage."""
    return (folder / _VERSIONS_FILE).is_file()


def is_alive(folder: Path) -> bool:
    """Returns whether a working copy's run has recently uploaded a sign of life. Object storage has no locks."""
    file = RunDir(folder).alive
    return file.is_file() and time.time() - float(file.read_text() or 0) < _MISSED_UPLOADS * _INTERVAL_S


def restore_history(run: RunDir, names: Collection[str] = HISTORY_NAMES) -> None:
    """Replaces the working copy with the stored history. Raises StorageError if the remote files can't be read."""
    store = run.store
    if not isinstance(store, RemotePath):
        return
    delete_path(run.path / _VERSIONS_FILE)  # so a leftover worker can't upload a half-restored copy
    clear_working_copy(run)
    wanted = [name for name in store.list_sizes() if name.partition("/")[0] in names and ".." not in name.split("/")]
    for name in wanted:
        (run.path / name).parent.mkdir(parents=True, exist_ok=True)
    list(map_in_threads(lambda name: copy_file(store / name, run.path / name), wanted))
    write_atomically(run.path / _VERSIONS_FILE, json.dumps(_list_versions(run)))


def check_ownership(run: RunDir) -> None:
    """Raises TakenOverError if a newer attempt has taken over from this one."""
    if run.uri and run.token:
        check_claim(run.store / MARKER, run.token)


@contextmanager
def keep_history_stored(run: RunDir) -> Iterator[None]:
    """Keeps uploading the run's history until the block exits, even on an error."""
    if not run.uri:
        yield
        return
    store = run.store
    with check_before_writes(partial(check_ownership, run)):
        for name in json.loads((run.path / _VERSIONS_FILE).read_text()).keys() - _list_versions(run).keys():
            delete_path(store / name)  # this attempt has removed it, such as the previous one's failure.txt
    ended = threading.Event()

    def upload() -> None:
        write_atomically(run.alive, str(0 if ended.is_set() else time.time()))
        upload_history(run)

    @fail_fast()
    def try_upload() -> None:
        try:
            upload()
        except (RunDirError, OSError) as error:
            logger.warning("The latest metrics and events couldn't be uploaded: %s", error)

    def repeat() -> None:
        while not ended.wait(_INTERVAL_S):
            try_upload()

    upload()
    thread = threading.Thread(target=repeat, name="raylm-history", daemon=True)
    thread.start()
    finish = try_upload
    try:
        yield
        finish = upload
    finally:
        ended.set()
        thread.join()
        finish()


def upload_history(run: RunDir) -> None:
    """Uploads what has changed in the driver's working copy. Any process on the driver's node may call it.

    Raises:
        StorageError: The storage is unreachable or rejects a request.
        TakenOverError: The run was started again elsewhere.
    """
    store = run.store
    if not isinstance(store, RemotePath):
        return
    with lock_file(run.path / f"{_VERSIONS_FILE}.lock", wait_s=math.inf):
        stored = json.loads((run.path / _VERSIONS_FILE).read_text())
        current = _list_versions(run)
        changed = {name for name in current if current[name] != stored.get(name)}
        contents = {}
        for name in sorted(changed, key=lambda name: name == EVENTS_FILE):  # last, since it says that the run is done
            with suppress(FileNotFoundError):  # it was just deleted
                contents[name] = (run.path / name).read_bytes()
        write_as_owner(store, contents, partial(check_ownership, run))
        write_atomically(run.path / _VERSIONS_FILE, json.dumps(current))


def store_model(run: RunDir, folder: Path) -> str:
    """Moves an exported model or adapter to the run's storage, and returns where it is."""
    target = run.store / folder.name
    if isinstance(target, RemotePath):
        upload_folder(folder, target, check=partial(check_ownership, run))
        delete_path(folder)
    return to_location(target)


def _list_versions(run: RunDir) -> dict[str, str]:
    versions = {}
    for name in HISTORY_NAMES:
        for path in (run.path / name, *(run.path / name).rglob("[!.]*")):
            if path.is_file() and not path.is_symlink():
                with suppress(FileNotFoundError):
                    versions[path.relative_to(run.path).as_posix()] = read_file_version(path)
    return versions

"""Syncs files between nodes through Ray, for runs without a shared folder (`run.storage_path=s3://…`).

Each node has its own working copy of the run, at the same path. One worker per node sends its small files (metrics,
events, heartbeats) to the driver every second, and fetches the user's requests to stop. The driver shows them as usual,
and uploads them (runs/storage.py). Checkpoints don't pass through here.
"""

import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from raylm.cluster.node_calls import get_results, start_actor
from raylm.errors import RunDirError
from raylm.runs.control import PAUSE_FILE, STOP_FILE
from raylm.runs.metrics import EVENTS_FILE, METRICS_FILE
from raylm.runs.run_dir import RunDir
from raylm.runs.storage import upload_history
from raylm.storage.files import write_atomically

if TYPE_CHECKING:
    from ray.actor import ActorHandle

_INTERVAL_S = 1.0
_REQUESTS = (PAUSE_FILE, STOP_FILE)


class FileChange(NamedTuple):
    """An update to a file in the run directory.

    Attributes:
        name: The file's path relative to the run directory.
        appends: Whether `data` is added to the existing content instead of replacing it.
    """

    name: str
    appends: bool
    data: bytes


class FileState(NamedTuple):
    """The version of a file that was sent."""

    inode: int
    size: int
    changed_ns: int


class Receiver:
    """An actor that writes files from other nodes into its local run directory."""

    def __init__(self, run: RunDir) -> None:
        self._run = run
        self._path = run.path

    def write(self, changes: list[FileChange]) -> dict[str, bytes]:
        """Applies the changes. Returns the user's requests to pause or stop, by file name."""
        for name, appends, data in changes:
            file = self._path / name
            file.parent.mkdir(parents=True, exist_ok=True)
            if appends:
                with file.open("ab") as target:
                    target.write(data)
            else:
                write_atomically(file, data)
        return {name: (self._path / name).read_bytes() for name in _REQUESTS if (self._path / name).is_file()}

    def read(self, name: str) -> bytes:
        """Returns a file's content, or empty bytes if it doesn't exist."""
        file = self._path / name
        return file.read_bytes() if file.is_file() else b""

    def upload(self) -> None:
        """Uploads the run's history to object storage."""
        upload_history(self._run)


def start_receiver(run: RunDir) -> "ActorHandle":
    """Starts a Receiver on this node."""
    import ray

    return start_actor(ray.get_runtime_context().get_node_id(), Receiver, run)


def create_working_copy(run: RunDir) -> None:
    """Creates this node's private folder for the run, or raises RunDirError if it can't use the driver's path."""
    try:
        run.path.mkdir(mode=0o700, parents=True, exist_ok=True)
    except OSError as error:
        problem = f"cannot be created on {socket.gethostname()}: {error.strerror}."
        raise RunDirError(str(run.path), problem, "Set HF_HOME to a path that every node can write to.") from None


@contextmanager
def send_small_files(run: RunDir, driver: "ActorHandle") -> Iterator[Callable[[], None]]:
    """Sends changes to this node's small files to the driver until the block ends.

    Yields a function that blocks until the changes so far are in object storage.
    """
    import ray

    create_working_copy(run)
    for name in (METRICS_FILE, EVENTS_FILE, run.saved_step.name, *_REQUESTS):
        if content := ray.get(driver.read.remote(name)):
            write_atomically(run.path / name, content)
        else:
            (run.path / name).unlink(missing_ok=True)
    sent = read_states(run.path)  # files that an earlier attempt left on this node are never sent
    stop = threading.Event()
    lock = threading.Lock()

    def exchange() -> None:
        with lock:
            requests = ray.get(driver.write.remote(list(list_changes(run.path, sent))))
        for name in _REQUESTS:
            if name in requests:
                write_atomically(run.path / name, requests[name])
            else:
                (run.path / name).unlink(missing_ok=True)

    def store() -> None:
        exchange()
        get_results([driver.upload.remote()])

    def repeat() -> None:
        while not stop.wait(_INTERVAL_S):
            exchange()

    thread = threading.Thread(target=repeat, name="raylm-file-sync", daemon=True)
    thread.start()
    try:
        yield store
    except BaseException:
        with suppress(Exception):  # the first error is the important one
            exchange()
        raise
    finally:
        stop.set()
        thread.join()
    exchange()


def read_states(root: Path) -> dict[str, FileState]:
    """Returns the version of each file that a worker may write."""
    states = {}
    for path in [*root.iterdir(), *root.glob("hosts/*"), *root.glob("ranks/*"), *root.glob("rows/*/*")]:
        if path.is_file() and not path.name.startswith(".") and path.name not in _REQUESTS:
            with suppress(FileNotFoundError):  # the worker has just deleted it
                status = path.stat()
                states[str(path.relative_to(root))] = FileState(status.st_ino, status.st_size, status.st_mtime_ns)
    return states


def list_changes(root: Path, sent: dict[str, FileState]) -> Iterator[FileChange]:
    """Yields the files that have changed since the last call, as `Receiver.write` needs them. Updates `sent`."""
    for name, current in read_states(root).items():
        previous = sent.get(name)
        if current == previous:
            continue
        appends = previous is not None and current.inode == previous.inode and current.size > previous.size
        offset = previous.size if previous and appends else 0
        with (root / name).open("rb") as file:
            file.seek(offset)
            data = file.read()
        sent[name] = current._replace(size=offset + len(data))
        yield FileChange(name, appends, data)

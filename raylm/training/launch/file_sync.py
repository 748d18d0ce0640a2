"""Runs without a shared folder (`run.storage_path=s3://…`): sends files between the nodes of a run through Ray.

Each node has a run directory of its own, at the same path. One worker per node sends its small files (metrics, events,
heartbeats) to the driver every second, where progress display, trackers and report read them as usual, and fetches the
user's requests to stop. Ranks send their pieces of a checkpoint to the node of rank 0, which copies the complete
checkpoint to the object storage (runs/checkpoints/mirror.py). So no other code has to know where a file is needed. The
cost: the node of rank 0 needs space for one full checkpoint, and its network carries it. If each rank uploaded its own
pieces, completing, deleting and verifying checkpoints would need a second implementation.
"""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from raylm.runs.attempts import ATTEMPTS_FILE
from raylm.runs.control import PAUSE_FILE, STOP_FILE
from raylm.runs.metrics import EVENTS_FILE, METRICS_FILE
from raylm.runs.run_dir import CONFIG_FILE, RunDir
from raylm.utils.cluster import start_actor
from raylm.utils.files import write_atomically

if TYPE_CHECKING:
    from ray.actor import ActorHandle

_INTERVAL_S = 1.0
_REQUESTS = (PAUSE_FILE, STOP_FILE)
_FILES_OF_DRIVER = (ATTEMPTS_FILE, CONFIG_FILE, *_REQUESTS)
_CHUNK_BYTES = 64 * 2**20


class FileChange(NamedTuple):
    """New content of a file. name: its path in the run directory. appends: whether `data` follows the old content."""

    name: str
    appends: bool
    data: bytes


class FileState(NamedTuple):
    """The version of a file that was sent."""

    inode: int
    size: int
    changed_ns: int


class Receiver:
    """An actor that writes files of other nodes into the run directory of its own node."""

    def __init__(self, path: Path) -> None:
        self._path = path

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
        """Returns the content of a file, or nothing if it does not exist."""
        file = self._path / name
        return file.read_bytes() if file.is_file() else b""


def start_receiver(run: RunDir) -> "ActorHandle":
    """Starts a Receiver on this node."""
    import ray

    return start_actor(ray.get_runtime_context().get_node_id(), Receiver, run.path)


@contextmanager
def send_small_files(run: RunDir, driver: "ActorHandle") -> Iterator[None]:
    """Keeps the small files of this node's run directory on the driver up to date until the block ends."""
    import ray

    run.path.mkdir(parents=True, exist_ok=True)
    for name in (METRICS_FILE, EVENTS_FILE):
        (run.path / name).write_bytes(ray.get(driver.read.remote(name)))
    sent = {name: _read_state(run.path / name) for name in (METRICS_FILE, EVENTS_FILE)}
    stop = threading.Event()

    def exchange() -> None:
        requests = ray.get(driver.write.remote(list(list_changes(run.path, sent))))
        for name in _REQUESTS:
            if name in requests:
                write_atomically(run.path / name, requests[name])
            else:
                (run.path / name).unlink(missing_ok=True)

    def repeat() -> None:
        while not stop.wait(_INTERVAL_S):
            exchange()

    thread = threading.Thread(target=repeat, name="raylm-file-sync", daemon=True)
    thread.start()
    try:
        yield
    except BaseException:
        with suppress(Exception):  # the first error is the important one
            exchange()
        raise
    finally:
        stop.set()
        thread.join()
    exchange()


def _read_state(path: Path) -> FileState:
    status = path.stat()
    return FileState(status.st_ino, status.st_size, status.st_mtime_ns)


def list_changes(root: Path, sent: dict[str, FileState]) -> Iterator[FileChange]:
    """Yields the files that have changed since the last call, as `Receiver.write` needs them. Updates `sent`."""
    for path in [*root.iterdir(), *root.glob("hosts/*"), *root.glob("ranks/*"), *root.glob("rows/*/*")]:
        if not path.is_file() or path.name.startswith(".") or path.name in _FILES_OF_DRIVER:
            continue
        name = str(path.relative_to(root))
        current = _read_state(path)
        previous = sent.get(name)
        if current == previous:
            continue
        appends = previous is not None and current.inode == previous.inode and current.size > previous.size
        offset = previous.size if previous and appends else 0
        with path.open("rb") as file:
            file.seek(offset)
            data = file.read()
        sent[name] = current._replace(size=offset + len(data))
        yield FileChange(name, appends, data)


def send_files_to(receiver: "ActorHandle", run: RunDir) -> Callable[[Path], None]:
    """Returns a function that moves a file, which is not empty, to the run directory of another node."""
    import ray

    def send(path: Path) -> None:
        name = str(path.relative_to(run.path))
        with path.open("rb") as file:
            for number, chunk in enumerate(iter(partial(file.read, _CHUNK_BYTES), b"")):
                ray.get(receiver.write.remote([FileChange(name, number > 0, chunk)]))
        path.unlink()

    return send

"""The supervisor: while workers run, it alone writes the run's history, and it tells them when to stop.

It's a plain object if the run has a single process, and otherwise an actor on the driver's node, whether or not the
nodes share a folder. All that it must remember is in the run's files, so Ray can restart it. Senders then repeat their
last batch, and since every line has the sender's timestamp, a line that's already in its file is a repeat.
"""

import functools
import json
import os
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar, cast

from raylm.cluster.connection import require_ray
from raylm.cluster.node_calls import get_results, start_actor
from raylm.errors import RunDirError
from raylm.runs.attempts import record_measured
from raylm.runs.control import STOP_FILE
from raylm.runs.environment import write_host
from raylm.runs.events import EVENTS_FILE, Event
from raylm.runs.metrics import METRICS_FILE, JsonLine, append_line, read_metrics
from raylm.runs.run_dir import RunDir
from raylm.runs.storage import upload_history
from raylm.storage.files import write_atomically
from raylm.trainer.supervisor import (
    Batch,
    CheckpointSaved,
    Decision,
    FirstStepDone,
    HostFound,
    Measured,
    RankEvent,
    RankStatus,
    Request,
    RowLosses,
    ScoreReport,
    StepMetrics,
)

if TYPE_CHECKING:
    from ray.actor import ActorHandle

_MAX_CALLS = 8
"""Calls that the actor handles at once, so that it still answers during an upload or while a trial waits."""


class RunSupervisor:
    """Implements `Supervisor` (trainer/supervisor.py) on a run directory."""

    is_remote = False

    def __init__(self, run: RunDir) -> None:
        self._run = run
        self._lock = threading.RLock()
        self._group = max((folder.name for folder in run.rows.glob("*-*-*")), default="")
        self._row_file = str(time.time_ns())
        self._received: dict[str, int] = {}
        """Sender -> the number of its last batch."""
        self._statuses: dict[int, tuple[RankStatus, float]] = {}

    def receive(self, batch: Batch) -> Request:
        """See `Supervisor`."""
        with self._lock:
            if batch.group and batch.group < self._group:
                return Request.EXIT
            last_number = self._received.pop(batch.sender, None)  # unknown again if writing fails halfway
            read_written = functools.cache(_read_newest) if last_number is None else lambda path: b""
            if last_number is None or batch.number > last_number:
                for event in batch.events:
                    self._write(event, batch.group, read_written)
            self._received[batch.sender] = max(batch.number, last_number or 0)
        return Request.STOP if (self._run.path / STOP_FILE).exists() else Request.CONTINUE

    def begin_group(self, step: int, attempt: int) -> str:
        """See `Supervisor`. The name is the group's folder in the row log (runs/row_log.py), and sorts by age."""
        run = self._run
        with self._lock:
            previous_ns = int(self._group.partition("-")[0] or 0)  # perhaps by another machine's clock
            self._group = f"{max(time.time_ns(), previous_ns + 1)}-{step}-{attempt}"
            (run.rows / self._group).mkdir(parents=True)
            kept = [line for line in read_metrics(run.path) if step and line["step"] <= step]
            write_atomically(run.path / METRICS_FILE, "".join(json.dumps(line) + "\n" for line in kept))
            run.stuck.unlink(missing_ok=True)  # or an old hang would be blamed for this group's failure
            return self._group

    def read_metrics(self) -> list[JsonLine]:
        """See `Supervisor`."""
        return read_metrics(self._run.path)

    def store_history(self, group: str) -> None:
        """See `Supervisor`. Later rows go to a new file, so the stored ones are never uploaded again."""
        with self._lock:
            if group < self._group:
                raise RunDirError(str(self._run.store), "was taken over by newer workers.")
            self._row_file = str(time.time_ns())
        upload_history(self._run)

    def describe_hang(self, world_size: int, timeout_s: float) -> str:
        """See `Supervisor`."""
        with self._lock:
            if not self._run.stuck.is_file():  # ranks that have exited by now would look unresponsive
                write_atomically(self._run.stuck, describe_stuck_ranks(self._statuses, world_size, timeout_s))
            return self._run.stuck.read_text()

    def report(self, report: ScoreReport) -> Decision | None:
        """See `Supervisor`. Outside a sweep, there's no other trial to beat."""
        return Decision(report.id, saves=True)

    def _write(self, event: RankEvent, group: str, read_written: Callable[[Path], bytes]) -> None:
        run = self._run
        match event:
            case Event() | StepMetrics():
                file = run.path / (EVENTS_FILE if isinstance(event, Event) else METRICS_FILE)
                line = event.line
                if line.encode() not in read_written(file):
                    append_line(file, line)
            case RowLosses(records):
                if records not in read_written(run.rows / group):
                    _append_whole(run.rows / group / self._row_file, records)
            case RankStatus(rank):
                self._statuses[rank] = (event, time.monotonic())
            case HostFound(host):
                write_host(run.path, host)
            case Measured(settings):
                record_measured(run.path, settings)
            case FirstStepDone():
                run.stepped.touch()
            case CheckpointSaved(step):
                write_atomically(run.saved_step, str(step))


SupervisorT = TypeVar("SupervisorT", bound=RunSupervisor)


@contextmanager
def open_supervisor(kind: type[SupervisorT], run: RunDir, *, is_actor: bool) -> Iterator[SupervisorT]:
    """Yields a run's supervisor, or with `is_actor`, a stand-in for an actor that any process can call."""
    if not is_actor:
        yield kind(run)
        return
    import ray

    require_ray()
    node = ray.get_runtime_context().get_node_id()
    actor = start_actor(node, kind, run, max_concurrency=_MAX_CALLS, max_restarts=-1, max_task_retries=-1)
    try:
        yield cast(SupervisorT, _RemoteSupervisor(actor))
    finally:
        ray.kill(actor)


class _RemoteSupervisor:
    """Calls an actor's methods and waits for the results. Ray repeats a call if the actor restarts."""

    is_remote = True

    def __init__(self, actor: "ActorHandle") -> None:
        self._actor = actor

    def __getattr__(self, name: str) -> Callable[..., Any]:
        if name.startswith("_"):  # pickle looks for hooks before there's an actor
            raise AttributeError(name)
        return lambda *arguments: get_results([getattr(self._actor, name).remote(*arguments)])[0]


def describe_stuck_ranks(statuses: Mapping[int, tuple[RankStatus, float]], world_size: int, timeout_s: float) -> str:
    """Describes the stuck ranks: any that are unresponsive, or else the ranks furthest behind.

    Args:
        statuses: Each rank's latest status, and when it arrived, in seconds.
    """
    newest_s = max((arrived_s for _, arrived_s in statuses.values()), default=0.0)
    current = [statuses[rank] for rank in range(world_size) if rank in statuses]  # an earlier group may have had more
    ages_s = {status: newest_s - arrived_s for status, arrived_s in current}
    silent = [status for status, age_s in ages_s.items() if age_s > max(10.0, timeout_s / 2)]
    minimum = min((status.progress for status in ages_s), default=0)
    behind = silent or [status for status in ages_s if status.progress == minimum]
    lines = [f"rank {rank} never reported its status" for rank in range(world_size) if rank not in statuses]
    for status in behind:
        line = f"rank {status.rank} (process {status.pid} on {status.host}) is stuck: it {status.doing}"
        if status in silent:
            line += f"; its process has been unresponsive for {ages_s[status]:.0f} s"
        lines.append(line)
    description = f"no progress for {timeout_s:.0f} s; {', '.join(lines)}"
    others = sorted({status.doing for status in ages_s if status not in behind})
    if others:
        description += f". Each remaining rank {' or '.join(others)}"
    return description


def _append_whole(file: Path, records: bytes) -> None:
    """Appends all the records or none, since a partial one would shift those that follow it."""
    file.touch()
    size = file.stat().st_size
    try:
        with file.open("ab") as stream:
            stream.write(records)
    except OSError:
        os.truncate(file, size)
        raise


def _read_newest(path: Path) -> bytes:
    """Reads a file, or a folder's last two files, since a checkpoint may have begun a new one."""
    files = sorted(path.iterdir())[-2:] if path.is_dir() else [path]
    return b"".join(file.read_bytes() for file in files if file.is_file())

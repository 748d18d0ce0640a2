"""Detects stuck ranks and restarts the workers.

When a rank misses a collective, the others hang without knowing which rank is missing. So each rank has a thread that
writes its current operation and progress to the run directory, such as `ranks/00003.json`. After
`cluster.stuck_timeout_s` without progress, a rank reads these files, logs which ranks are behind, and exits. Ray Train
then restarts the workers from the latest checkpoint, up to `cluster.max_failures` times.

Workers on a lost node may keep running, because Ray can't reach them. Worker groups are therefore numbered, and a
worker exits once it sees a higher number in the run directory.
"""

import contextlib
import json
import logging
import os
import socket
import threading
import time
from dataclasses import asdict, dataclass
from pathlib import Path

from raylm.storage.files import write_atomically
from raylm.trainer.callbacks.base import Callback, Run, StepResult

logger = logging.getLogger(__name__)

EXIT_CODE = 75
"""Exit code of a process that ends because a rank is stuck (EX_TEMPFAIL)."""

GROUP_FILE = "group"
"""The file that holds the newest worker group's number."""


@dataclass(frozen=True, slots=True)
class RankStatus:
    """Content of a rank's file."""

    rank: int
    progress: int
    """Number of heartbeats so far."""
    doing: str
    """Description of the current operation."""
    renewed_s: float
    """Unix time of the last write."""
    host: str
    pid: int


class Heartbeat(Callback):
    """Provides `run.heartbeat`, which only sets variables. A thread writes them to the file."""

    def start(self, run: Run) -> None:
        """Registers this group of workers, and starts the watchdog thread."""
        self._progress = 0
        self._has_stepped = False
        self._activity = "is starting"
        self._last_heartbeat_s = time.monotonic()
        run.job.run_dir.ranks.mkdir(parents=True, exist_ok=True)
        group = run.strategy.broadcast(read_newest_group(run.job.run_dir.ranks) + 1)
        # Every rank writes it, because nodes may share no folder.
        write_atomically(run.job.run_dir.ranks / GROUP_FILE, str(group))
        run.job.run_dir.stuck.unlink(missing_ok=True)  # or an old hang would be blamed for this group's failure
        self._group = group
        self._write_status(run)
        run.heartbeat = self._record_heartbeat
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._watch, args=(run,), name="raylm-heartbeat", daemon=True)
        self._thread.start()

    def after_step(self, run: Run, result: StepResult) -> None:
        """Records that a step has completed. From then on, a crash restarts the workers (launch/failures.py)."""
        if not self._has_stepped:
            run.job.run_dir.stepped.touch()
            self._has_stepped = True

    def close(self, run: Run) -> None:
        """Stops the thread."""
        self._stop.set()
        self._thread.join()

    def _record_heartbeat(self, activity: str) -> None:
        self._progress += 1
        self._activity = activity
        self._last_heartbeat_s = time.monotonic()

    def _watch(self, run: Run) -> None:
        timeout_s = run.config.cluster.stuck_timeout_s
        while not self._stop.wait(min(5.0, timeout_s / 5)):
            if read_newest_group(run.job.run_dir.ranks) > self._group:
                self.end_process(run, "")
                return
            self._write_status(run)
            if time.monotonic() - self._last_heartbeat_s > timeout_s:
                statuses = read_statuses(run.job.run_dir.ranks, run.strategy.world_size)
                self.end_process(run, describe_stuck_ranks(statuses, timeout_s))
                return

    def end_process(self, run: Run, problem: str) -> None:
        """Ends the process from this thread, because the main thread may wait forever.

        Args:
            problem: The explanation shown to the user. Empty if newer workers have taken over the run.
        """
        logger.error("%s", problem or "newer workers have taken over this run; exiting")
        with contextlib.suppress(OSError):
            if problem:
                run.job.run_dir.stuck.write_text(problem)
        os._exit(EXIT_CODE)

    def _write_status(self, run: Run) -> None:
        rank = run.strategy.rank
        status = RankStatus(rank, self._progress, self._activity, time.time(), socket.gethostname(), os.getpid())
        with contextlib.suppress(OSError):  # a full disk is reported when a checkpoint is written
            write_atomically(run.job.run_dir.ranks / f"{rank:05d}.json", json.dumps(asdict(status)))


def read_newest_group(folder: Path) -> int:
    """Returns the number of the newest group of workers, or 0."""
    try:
        return int((folder / GROUP_FILE).read_text())
    except (OSError, ValueError):
        return 0


def read_statuses(folder: Path, world_size: int) -> list[RankStatus | None]:
    """Reads the files of all ranks. None for a rank without a readable file."""
    statuses: list[RankStatus | None] = []
    for rank in range(world_size):
        try:
            statuses.append(RankStatus(**json.loads((folder / f"{rank:05d}.json").read_text())))
        except (OSError, ValueError, TypeError):
            statuses.append(None)
    return statuses


def describe_stuck_ranks(statuses: list[RankStatus | None], timeout_s: float) -> str:
    """Describes the stuck ranks: any that are unresponsive, or else the ranks furthest behind."""
    now = time.time()
    silent_s = max(10.0, timeout_s / 2)
    known = [status for status in statuses if status is not None]
    silent = [status for status in known if now - status.renewed_s > silent_s]
    minimum = min((status.progress for status in known), default=0)
    behind = silent or [status for status in known if status.progress == minimum]
    lines = [f"rank {rank} never reported its status" for rank, status in enumerate(statuses) if status is None]
    for status in behind:
        line = f"rank {status.rank} (process {status.pid} on {status.host}) is stuck: it {status.doing}"
        if status in silent:
            line += f"; its process has been unresponsive for {now - status.renewed_s:.0f} s"
        lines.append(line)
    description = f"no progress for {timeout_s:.0f} s; {', '.join(lines)}"
    others = sorted({status.doing for status in known if status not in behind})
    if others:
        description += f". Each remaining rank {' or '.join(others)}"
    return description

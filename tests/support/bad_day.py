"""A clock and a disk that a test shares with its Ray workers, through the folder in RAYLM_TEST_DAY.

Storage retries note their waits instead of sleeping, so an outage of minutes takes none. Arrow's own retries can't be
sped up, so they're off, and raylm sees every fault. tests/startup/sitecustomize.py calls `join_day` in each worker.
"""

import builtins
import io
import json
import os
import threading
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path
from types import SimpleNamespace
from typing import IO, Any

from pyarrow import fs

from raylm.storage import retries

DAY_VARIABLE = "RAYLM_TEST_DAY"
_DELAYS_S = retries.RETRY_DELAYS_S  # before conftest.py shortens them
_RETRY_STRATEGY = fs.AwsStandardS3RetryStrategy
_open = open


@dataclass(frozen=True)
class Day:
    folder: Path

    def reset(self) -> None:
        """Restarts the clock, frees the disk, and forgets what was written."""
        for file in self.folder.iterdir():
            file.unlink()

    def wait(self, seconds: float) -> None:
        with _open(self.folder / "waits", "a") as file:
            file.write(f"{os.getpid()}-{threading.get_ident()} {seconds}\n")

    def restart_clock(self) -> None:
        (self.folder / "waits").write_text("")

    def read_clock_s(self) -> float:
        """Returns the longest that one thread has waited, since threads wait at the same time."""
        totals: defaultdict[str, float] = defaultdict(float)
        for line in (self.folder / "waits").read_text().splitlines():
            thread, seconds = line.split()
            totals[thread] += float(seconds)
        return max(totals.values(), default=0.0)

    def reach(self, moment: Sequence[str], written: str) -> bool:
        """Notes a write, and returns whether there have been writes that match the moment's patterns, in that order."""
        for number, pattern in enumerate(moment):
            reached = self.folder / f"reached-{number}"
            if not reached.exists():
                if not fnmatchcase(written, pattern):
                    return False
                reached.touch()
                return number == len(moment) - 1
        return True

    def fill_disk(self, disk: Path, moment: Sequence[str]) -> None:
        """From that moment on, files below `disk` can still be created, but take no bytes."""
        (self.folder / "disk.json").write_text(json.dumps([f"{disk}/", moment]))

    @property
    def has_full_disk(self) -> bool:
        return (self.folder / "full").exists()

    def open(self, path: Any, mode: str = "r", *arguments: Any, **options: Any) -> IO[Any]:
        file = _open(path, mode, *arguments, **options)
        plan = self.folder / "disk.json"
        if mode[0] in "wax" and not str(path).startswith(str(self.folder)) and plan.exists():
            disk, moment = json.loads(plan.read_text())
            name = os.readlink(f"/proc/self/fd/{file.fileno()}")
            if name.startswith(disk) and self.reach(moment, name):
                (self.folder / "full").touch()
                with _open("/dev/full", "wb") as full:
                    os.dup2(full.fileno(), file.fileno(), inheritable=False)
        return file


def join_day(patch: Callable[[object, str, object], None]) -> Day:
    """Gives this process the shared clock and disk. `patch` works like `setattr`."""
    day = Day(Path(os.environ[DAY_VARIABLE]))
    patch(retries, "time", SimpleNamespace(sleep=day.wait))
    patch(retries, "RETRY_DELAYS_S", _DELAYS_S)
    patch(fs, "AwsStandardS3RetryStrategy", lambda max_attempts: _RETRY_STRATEGY(max_attempts=1))
    patch(io, "open", day.open)
    patch(builtins, "open", day.open)
    return day

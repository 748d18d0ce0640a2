"""Tells a test where a run's ranks are. Workers load this file by its path, so it imports nothing from `tests`."""

import json
import os
import socket
from pathlib import Path
from typing import Any

from raylm.runs.run_dir import RunDir
from raylm.storage.files import write_atomically
from raylm.training.callbacks import Callback, Run

NOTE_PROCESS = f"{__file__}:NoteProcess"
"""An entry of `training.callbacks`."""


class NoteProcess(Callback):
    def start(self, run: Run) -> None:
        note = {"host": socket.gethostname(), "pid": os.getpid()}
        write_atomically(run.job.run_dir.ranks / f"{run.strategy.rank}.json", json.dumps(note))


def read_process(run_dir: Path, rank: int) -> dict[str, Any]:
    """Returns the `host` and `pid` of a rank in the latest group of workers."""
    return json.loads((RunDir(run_dir).ranks / f"{rank}.json").read_text())

"""Locks exclude writers, and readers that only look at them exclude no one."""

import fcntl
import threading
from pathlib import Path

import pytest

from raylm.errors import RunDirError
from raylm.storage.locks import lock_file


def test_a_start_is_not_refused_because_another_process_looks_at_the_lock(tmp_path: Path) -> None:
    reader = (tmp_path / "lock").open("w")
    fcntl.flock(reader, fcntl.LOCK_SH)
    threading.Timer(0.05, reader.close).start()
    with lock_file(tmp_path / "lock"), pytest.raises(RunDirError, match="is in use by process"):
        lock_file(tmp_path / "lock")

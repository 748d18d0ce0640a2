"""Runs for commands, and the commands' processes."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import psutil

from tests.support.waiting import wait_until
from tests.ui.folders import write_run


def write_exported_run(path: Path, settings: Mapping[str, object] = {}) -> Path:
    """Writes a run whose export has no weights."""
    (write_run(path, [1.0], settings) / "export").mkdir()
    (path / "export" / "config.json").write_text("{}")
    return path


def find_workers(folder: Path) -> list[psutil.Process]:
    """Returns the processes of the commands for a folder's runs."""
    lines = {process: " ".join(process.info["cmdline"] or ()) for process in psutil.process_iter(["cmdline", "ppid"])}
    matches = {
        process.pid: process
        for process, line in lines.items()
        if "-m raylm.ui.commands.worker" in line and str(folder) in line
    }
    return [process for process in matches.values() if process.info["ppid"] not in matches]  # without their forks


def wait_for_exit(processes: Sequence[psutil.Process]) -> None:
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            wait_until(lambda each=process: each.status() == psutil.STATUS_ZOMBIE, f"{process} has ended")

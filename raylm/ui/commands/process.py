"""A command's process, as the web UI sees it.

The process ends when its stdin closes (worker.py), which the kernel also does if the web UI is killed. Its log and its
report are files without a name, so nothing is left behind.
"""

import subprocess
import tempfile
import time
from pathlib import Path
from typing import Literal

from raylm.errors import ErrorReport
from raylm.ui.commands.spec import CommandReport, CommandSpec, describe_export_lag, read_export_time
from raylm.ui.process import read_error, read_output, read_tail, start_command
from raylm.utils.formatting import format_duration
from raylm.utils.keys import compute_key

CommandState = Literal["running", "ready", "stopping", "done", "failed"]


class RunCommand:
    """A command that has been started."""

    def __init__(self, spec: CommandSpec) -> None:
        self.spec = spec
        self._export_time = read_export_time(spec.run)
        self._is_stopping = False
        # Requests may still read these files after the command has stopped, so they close with this object.
        self._log = tempfile.TemporaryFile()  # noqa: SIM115
        self._reports = tempfile.TemporaryFile()  # noqa: SIM115
        self._started = time.monotonic()
        self._process = start_command(
            ["raylm.ui.commands.worker", spec.model_dump_json()],
            stdin=subprocess.PIPE,
            stdout=self._reports,
            log=self._log,
            cwd=Path("/"),  # Python and Ray's workers import from the working directory, which could be a run
            is_detached=True,
        )

    def __del__(self) -> None:
        self._log.close()
        self._reports.close()

    @property
    def state(self) -> CommandState:
        """The current state. Only a chat becomes `ready`."""
        exit_code = self._process.poll()
        if self._is_stopping:
            return "stopping"
        if exit_code is not None:
            return "failed" if exit_code else "done"
        return "ready" if self.report.chat else "running"

    @property
    def is_active(self) -> bool:
        """Whether the process still exists."""
        return self._process.poll() is None

    @property
    def is_outdated(self) -> bool:
        """Whether the run has exported a newer model since the command started."""
        return read_export_time(self.spec.run) != self._export_time

    @property
    def model_key(self) -> str:
        """Identifies the run and the export that the command started with."""
        return compute_key(self.spec.run_name, self._export_time)

    @property
    def export_lag(self) -> str:
        """A notice if the run has trained past its exported model."""
        return describe_export_lag(self.spec.run)

    @property
    def report(self) -> CommandReport:
        """The latest report."""
        return CommandReport.model_validate(read_output(self._reports))

    @property
    def log(self) -> str:
        """The end of the command's output."""
        return read_tail(self._log)

    @property
    def progress(self) -> str:
        """What the command is doing, and how long ago it started."""
        return f"{self.report.progress} · {format_duration(time.monotonic() - self._started)} elapsed"

    @property
    def error(self) -> ErrorReport:
        """Why the command failed."""
        return read_error(f"raylm {self.spec.name}", self._process.returncode, self._reports, self.log)

    def stop(self) -> None:
        """Ends the process, and waits until it has released its memory."""
        self._is_stopping = True
        assert self._process.stdin
        self._process.stdin.close()
        self._process.wait()

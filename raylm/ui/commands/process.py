"""A command's process, as the web UI sees it.

The process ends when its stdin closes (worker.py), which the kernel also does if the web UI is killed. Its log and its
report are files without a name, so nothing is left behind.
"""

import os
import re
import secrets
import signal
import subprocess
import sys
import tempfile
from typing import IO, Literal

from raylm.errors import last_line
from raylm.serving.middleware.api_keys import KEY_VARIABLE
from raylm.ui.commands.spec import CommandReport, CommandSpec, describe_export_lag, read_export_time
from raylm.ui.fine_tuning.advice import adapt_for_page

CommandState = Literal["running", "ready", "stopping", "done", "failed"]

_LOG_BYTES = 2**15


class RunCommand:
    """A command that has been started."""

    def __init__(self, spec: CommandSpec) -> None:
        self.spec = spec
        self._export_time = read_export_time(spec.run)
        self.api_key = secrets.token_urlsafe(32)
        self._is_stopping = False
        # Requests may still read these files after the command has stopped, so they close with this object.
        self._log = tempfile.TemporaryFile()  # noqa: SIM115
        self._reports = tempfile.TemporaryFile()  # noqa: SIM115
        self._process = subprocess.Popen(
            [sys.executable, "-m", "raylm.ui.commands.worker", spec.model_dump_json(), str(self._reports.fileno())],
            stdin=subprocess.PIPE,
            stdout=self._log,
            stderr=self._log,
            pass_fds=[self._reports.fileno()],
            env={**os.environ, KEY_VARIABLE: self.api_key},
            cwd="/",  # Python and Ray's workers import from the working directory, which could be a run
            start_new_session=True,
        )

    def __del__(self) -> None:
        self._log.close()
        self._reports.close()

    @property
    def state(self) -> CommandState:
        """The current state. Only a server becomes `ready`."""
        exit_code = self._process.poll()
        if self._is_stopping:
            return "stopping"
        if exit_code is not None:
            return "failed" if exit_code else "done"
        return "ready" if self.report.url else "running"

    @property
    def is_active(self) -> bool:
        """Whether the process still exists."""
        return self._process.poll() is None

    @property
    def is_outdated(self) -> bool:
        """Whether the run has exported a newer model since the command started."""
        return read_export_time(self.spec.run) != self._export_time

    @property
    def export_lag(self) -> str:
        """A notice if the run has trained past its exported model."""
        return describe_export_lag(self.spec.run)

    @property
    def report(self) -> CommandReport:
        """The latest report."""
        *lines, _ = _read_tail(self._reports, sys.maxsize).split("\n")
        return CommandReport.model_validate_json(lines[-1]) if lines else CommandReport()

    @property
    def log(self) -> str:
        """The end of the command's output."""
        return _read_tail(self._log, _LOG_BYTES).replace(self.api_key, "***")

    @property
    def progress(self) -> str:
        """The latest progress message, without the terminal's progress bar."""
        messages: list[str] = re.findall(r"^[\d-]+ [\d:]+ INFO (.+)", self.log, re.MULTILINE)
        return re.sub(r"  (\[[#-]+\] )?", " · ", messages[-1]) if messages else "starting"

    @property
    def error(self) -> str:
        """Why the command failed. Command-line advice appears only in the log."""
        if self._process.returncode == -signal.SIGKILL:
            return "The process was killed, most likely because the machine ran out of memory."
        if error := self.report.error:
            return adapt_for_page(error)
        return f"The process exited with code {self._process.returncode}: {last_line(self.log)}"

    def stop(self) -> None:
        """Ends the process, and waits until it has released its memory."""
        self._is_stopping = True
        assert self._process.stdin
        self._process.stdin.close()
        self._process.wait()


def _read_tail(file: IO[bytes], max_bytes: int) -> str:
    """Reads without moving the file position, which the writing process shares."""
    size = os.fstat(file.fileno()).st_size
    start = max(0, size - max_bytes)
    return os.pread(file.fileno(), size - start, start).decode(errors="replace")

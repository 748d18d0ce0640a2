"""Runs a command for the web UI: a plan, a job, a chat, an export or an evaluation.

Each one behaves like `raylm … --json`: stdout has JSON objects, one per line, and stderr is a log for people. Both go
to files rather than pipes, so a command never waits for the web UI and can outlive it.
"""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import IO

from pydantic import JsonValue, TypeAdapter, ValidationError

from raylm.errors import ErrorReport, last_line

_LOG_BYTES = 2**15
_STDOUT_BYTES = 2**24


def start_command(
    arguments: Sequence[str],
    *,
    stdout: IO[bytes],
    log: IO[bytes],
    cwd: Path,
    stdin: int = subprocess.DEVNULL,
    variables: Mapping[str, str] = {},
    lock: int | None = None,
    is_detached: bool = False,
) -> subprocess.Popen[bytes]:
    """Starts `python -m` with these arguments. The process inherits `lock`, the descriptor of a locked file. If it's
    detached, Ctrl-C in the web UI's terminal doesn't reach it."""
    return subprocess.Popen(
        [sys.executable, "-m", *arguments],
        stdin=stdin,
        stdout=stdout,
        stderr=log,
        cwd=cwd,
        env={**os.environ, **variables},
        pass_fds=[] if lock is None else [lock],
        start_new_session=is_detached,
    )


def read_tail(file: IO[bytes] | Path, max_bytes: int = _LOG_BYTES) -> str:
    """Returns the end of a file, or "" if it's missing. Doesn't move the file position, which the command shares."""
    if isinstance(file, Path):
        with suppress(FileNotFoundError), file.open("rb") as opened:
            return read_tail(opened, max_bytes)
        return ""
    size = os.fstat(file.fileno()).st_size
    start = max(0, size - max_bytes)
    return os.pread(file.fileno(), size - start, start).decode(errors="replace")


def read_output(stdout: IO[bytes] | Path) -> dict[str, JsonValue]:
    """Returns the latest value of each key that a command has printed."""
    output: dict[str, JsonValue] = {}
    for line in read_tail(stdout, _STDOUT_BYTES).split("\n"):
        with suppress(ValueError, TypeError):  # the line is incomplete, or a library printed it
            output.update(json.loads(line))
    return output


def read_error(name: str, exit_code: int | None, stdout: IO[bytes] | Path, log: str) -> ErrorReport:
    """Returns a failed command's error, or how it ended if it couldn't report one. No exit code means it was killed."""
    with suppress(ValidationError):
        return TypeAdapter(ErrorReport).validate_python(read_output(stdout).get("error"))
    if exit_code in (None, -signal.SIGKILL):
        return ErrorReport("Killed", name, "the process was killed, possibly because it ran out of memory.")
    return ErrorReport("Crashed", name, f"the process failed with exit code {exit_code}: {last_line(log)}")

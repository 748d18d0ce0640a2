"""Runs programs that a model has written, in a process with limits and with the isolation that the system allows.

A program succeeds only if its last line has run (program_runner.py). An exit code would not show this, because
`exit()` before the tests gives 0. The answer and its tests share a process, so an answer that attacks the tests on
purpose can still pass. docs/evaluation.md lists the limits.
"""

import functools
import logging
import os
import re
import secrets
import shutil
import signal
import subprocess
import sys
import tempfile
from contextlib import suppress
from dataclasses import dataclass

from raylm.errors import ConfigError, last_line
from raylm.evaluation import program_runner

logger = logging.getLogger(__name__)

TIMEOUT_S = 10
_EXIT = re.compile(r"((sys|os)\.)?(_?exit|quit)\(|raise SystemExit|unittest\.main\((?!.*exit *= *False)")


@dataclass(frozen=True, slots=True)
class Isolation:
    """How a program is separated from the system. description: for the log. namespaces: options of `unshare`."""

    description: str
    namespaces: tuple[str, ...] = ()
    is_read_only: bool = False


ISOLATIONS = (
    Isolation(
        "have no network, see no other processes and cannot change your files, but they can read them",
        ("--user", "--map-root-user", "--net", "--ipc", "--pid", "--kill-child", "--mount-proc"),
        is_read_only=True,
    ),
    Isolation("have no network, but they can read, change and delete your files", ("--user", "--net")),
    Isolation(
        "are not isolated, because `unshare --user` does not work here: they can read, change and delete your files, "
        "use the network, and read the environment variables of your processes"
    ),
)
"""The strongest first."""


def runs(program: str) -> bool:
    """Returns whether a Python program reaches the end of its last line within the limits. Raises ConfigError if no
    program can run on this system."""
    return _run(program, select_isolation())


def check_program(program: str) -> None:
    """Raises ValueError if the last line of a program exits, so that it could never succeed."""
    if _EXIT.match(last_line(program)):
        raise ValueError(
            "its program exits in its last line, so no answer could be correct. End it with an assertion, such as "
            "`assert unittest.main(exit=False).result.wasSuccessful()`"
        )


@functools.cache
def select_isolation() -> Isolation:
    """Returns the strongest isolation that works on this system, and logs it once. Raises ConfigError if no program can
    run."""
    for isolation in ISOLATIONS:
        if _run("pass", isolation):
            level = logging.INFO if isolation.is_read_only else logging.WARNING
            logger.log(level, "Programs of the model %s (docs/evaluation.md).", isolation.description)
            return isolation
    problem = f"{sys.executable} cannot run a program with limits and without environment variables."
    raise ConfigError("allow_code", problem, "Use Linux, and a Python that does not need LD_LIBRARY_PATH.")


def _run(program: str, isolation: Isolation) -> bool:
    command = [sys.executable, "-I", program_runner.__file__]
    if isolation.namespaces:
        unshare = shutil.which("unshare")
        if unshare is None:
            return False
        command = [unshare, *isolation.namespaces, *command]
    token = secrets.token_bytes(program_runner.TOKEN_BYTES)
    reader, writer = os.pipe()
    os.set_blocking(reader, False)
    with (
        open(reader, "rb", buffering=0) as report,
        open(writer, "wb"),
        tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder,
        subprocess.Popen(
            [*command, str(writer), str(TIMEOUT_S), *(["read-only"] if isolation.is_read_only else [])],
            cwd=folder,
            env={},
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            pass_fds=[writer],
            start_new_session=True,
        ) as process,
    ):
        try:
            process.communicate(token + program.encode(errors="replace"), TIMEOUT_S)
        except subprocess.TimeoutExpired:
            return False
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)  # also processes that the program has started
        return report.read(len(token)) == token

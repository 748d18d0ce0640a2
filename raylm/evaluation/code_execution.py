"""Runs generated code in a sandbox: a resource-limited process with as much isolation as the system allows.

A program is the generated code together with the tests of its task. It succeeds only if its last line has run
(code_runner.py). An exit code would not show this, because `exit()` before the tests gives 0. The generated code and
its tests share a process, so code that attacks the tests on purpose can still pass. docs/evaluation.md lists the
limits.
"""

import ast
import functools
import logging
import os
import secrets
import shutil
import signal
import subprocess
import sys
import tempfile
import warnings
from contextlib import suppress
from dataclasses import dataclass

from raylm.errors import ConfigError
from raylm.evaluation import code_runner

logger = logging.getLogger(__name__)

TIMEOUT_S = 10
END_WITH_ASSERTION = "End it with an assertion, such as `assert unittest.main(exit=False).result.wasSuccessful()`"
_EXITS = ("exit", "quit", "sys.exit", "os._exit", "SystemExit")


@dataclass(frozen=True, slots=True)
class Isolation:
    """How a program is separated from the system.

    Attributes:
        description: What generated code can and cannot do, for the log.
        namespaces: Options of `unshare`.
    """

    description: str
    namespaces: tuple[str, ...] = ()
    is_read_only: bool = False


ISOLATIONS = (
    Isolation(
        "has no network, sees no other processes and cannot change your files, but it can read them",
        ("--user", "--map-root-user", "--net", "--ipc", "--pid", "--kill-child", "--mount-proc"),
        is_read_only=True,
    ),
    Isolation("has no network, but it can read, change and delete your files", ("--user", "--net")),
    Isolation(
        "is not isolated, because `unshare --user` does not work here: it can read, change and delete your files, "
        "use the network, and read the environment variables of your processes"
    ),
)
"""Strongest first."""


def execute_program(program: str) -> bool:
    """Returns whether a Python program runs through its last line within the limits.

    Raises:
        ConfigError: This system can't run any program.
    """
    return _run(program, select_isolation())


def check_program(program: str) -> None:
    """Raises ValueError if a program signals success by exiting, which would count as a failure. This check is static
    and ignores syntax errors."""
    try:
        with warnings.catch_warnings(action="ignore"):  # such as invalid escapes
            tree = ast.parse(program)
    except SyntaxError:
        return
    for node in ast.walk(tree):
        if _may_exit_with_success(node):
            raise ValueError(
                f"its program exits with `{ast.unparse(node)}`, so no completion could be correct. {END_WITH_ASSERTION}"
            )


def _may_exit_with_success(node: ast.AST) -> bool:
    """`exit(1)` and `exit("message")` report a failure, so tests can use them."""
    if isinstance(node, ast.Raise):
        return isinstance(node.exc, ast.Name) and node.exc.id == "SystemExit"
    if not isinstance(node, ast.Call):
        return False
    function = ast.unparse(node.func)
    if function == "unittest.main":
        return "exit=False" not in map(ast.unparse, node.keywords)
    if function not in _EXITS:
        return False
    status = node.args[0] if node.args else ast.Constant(0)
    if isinstance(status, ast.Constant):
        return not status.value
    return not ast.unparse(status).startswith(("-", "f'", 'f"'))


@functools.cache
def select_isolation() -> Isolation:
    """Returns the strongest isolation that works on this system, and logs it once.

    Raises:
        ConfigError: No program can run.
    """
    for isolation in ISOLATIONS:
        if _run("pass", isolation):
            level = logging.INFO if isolation.is_read_only else logging.WARNING
            logger.log(level, "Generated code %s (docs/evaluation.md).", isolation.description)
            return isolation
    problem = f"{sys.executable} cannot run a program with resource limits and no environment variables."
    raise ConfigError("allow_code", problem, "Use Linux, and a Python that does not need LD_LIBRARY_PATH.")


def _run(program: str, isolation: Isolation) -> bool:
    command = [sys.executable, "-I", code_runner.__file__]
    if isolation.namespaces:
        unshare = shutil.which("unshare")
        if unshare is None:
            return False
        command = [unshare, *isolation.namespaces, *command]
    token = secrets.token_bytes(code_runner.TOKEN_BYTES)
    reader, writer = os.pipe()
    os.set_blocking(reader, False)
    command += [str(writer), str(TIMEOUT_S)]
    if isolation.is_read_only:
        command.append("read-only")
    with (
        open(reader, "rb", buffering=0) as report,
        open(writer, "wb"),
        tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder,
        subprocess.Popen(
            command,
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

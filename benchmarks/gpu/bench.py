"""What the cases share: a scratch folder, a deadline, and a way to run commands that leaves no process behind."""

import json
import os
import shutil
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import psutil

from benchmarks.rounds import ROOT

Command = Sequence[object]
Figures = dict[str, Any]

RAYLM = Path(sys.executable).with_name("raylm")
_STOP_S = 15
_LOG_CHARACTERS = 5000


class CommandError(Exception):
    """A command failed, or didn't finish in time."""


@dataclass(frozen=True)
class Result:
    """One line of the report."""

    name: str
    figures: Figures = field(default_factory=dict)
    error: str = ""


@dataclass(frozen=True)
class Process:
    """A running command. `started` is on the clock of `time.time`, like the steps in a run's metrics."""

    handle: psutil.Popen
    started: float
    stdout: Path
    stderr: Path

    def describe_failure(self, problem: str) -> CommandError:
        """Returns an error with the command and the end of its output."""
        output = (self.stdout.read_text() + self.stderr.read_text())[-_LOG_CHARACTERS:]
        return CommandError(f"{' '.join(self.handle.args)} {problem}:\n{output}")


@dataclass(frozen=True)
class Outcome:
    """A finished command, and the JSON on the last line of its output."""

    started: float
    seconds: float
    result: Any


@dataclass(frozen=True)
class Bench:
    """The place where cases run. `deadline` is on the clock of `time.monotonic`."""

    scratch: Path
    models: Path
    deadline: float
    is_rehearsal: bool

    def locate_output(self, name: str) -> Path:
        """Returns a path that's deleted after the case."""
        folder = self.scratch / "outputs"
        folder.mkdir(exist_ok=True)
        return folder / name

    def remove_outputs(self) -> None:
        shutil.rmtree(self.scratch / "outputs", ignore_errors=True)

    def check_time(self) -> None:
        """Raises TimeoutError after the deadline."""
        if time.monotonic() > self.deadline:
            raise TimeoutError("the time is up")

    def run_raylm(self, *arguments: object, variables: Mapping[str, str] | None = None) -> Outcome:
        return self.run([RAYLM, *arguments, "--json"], variables)

    def run_module(self, name: str, *arguments: object, variables: Mapping[str, str] | None = None) -> Outcome:
        """Runs one of this package's programs."""
        return self.run([sys.executable, "-m", f"{__package__}.{name}", *arguments], variables)

    def run(self, command: Command, variables: Mapping[str, str] | None = None) -> Outcome:
        """Runs a command to its end. Raises CommandError if it fails."""
        with self.start(command, variables) as process:
            while process.handle.poll() is None:
                self._pause(process)
            seconds = time.time() - process.started
            if process.handle.returncode:
                raise process.describe_failure(f"exited with {process.handle.returncode}")
            return Outcome(process.started, seconds, json.loads(process.stdout.read_text().splitlines()[-1]))

    @contextmanager
    def start(self, command: Command, variables: Mapping[str, str] | None = None) -> Iterator[Process]:
        """Runs a command during the block, and then stops it and its descendants."""
        self.check_time()
        environment = os.environ | dict(variables or {})
        with tempfile.NamedTemporaryFile() as stdout, tempfile.NamedTemporaryFile() as stderr:
            started = time.time()
            handle = psutil.Popen(list(map(str, command)), stdout=stdout, stderr=stderr, env=environment, cwd=ROOT)
            try:
                yield Process(handle, started, Path(stdout.name), Path(stderr.name))
            finally:
                _stop(handle)

    def wait_for(self, process: Process) -> None:
        """Waits a moment for a command that should keep running. Raises CommandError if it has exited."""
        if process.handle.poll() is not None:
            raise process.describe_failure(f"exited with {process.handle.returncode}")
        self._pause(process)

    def _pause(self, process: Process) -> None:
        if time.monotonic() > self.deadline:
            raise process.describe_failure("ran out of time")
        time.sleep(0.05)


def _stop(handle: psutil.Popen) -> None:
    if handle.poll() is not None:
        return
    family = [handle, *handle.children(recursive=True)]
    handle.terminate()
    with suppress(psutil.TimeoutExpired):
        handle.wait(_STOP_S)
    for member in family:
        with suppress(psutil.NoSuchProcess):
            member.kill()
    psutil.wait_procs(family, timeout=3)

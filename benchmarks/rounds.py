"""Rounds in which the sides of a comparison take turns. Not a benchmark: the scripts of headlines.py use it.

A side that trains has a process of its own, which loads its model once and then takes one step whenever it has the
turn. New processes in each round would also show the variation between processes, but their start takes longer than
the steps.
"""

import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any, TextIO, TypeVar

T = TypeVar("T")
Step = dict[str, float]
"""Measurements of one step, by name."""

ROOT = Path(__file__).parents[1]
NUM_ROUNDS = 3
_SOCKET_VARIABLE = "BENCHMARK_SOCKET"
_EXIT_TIMEOUT_S = 120
_KEEP_FREED_MEMORY = {"MALLOC_ARENA_MAX": "1", "MALLOC_MMAP_MAX_": "0", "MALLOC_TRIM_THRESHOLD_": str(10**12)}


@dataclass(frozen=True)
class Program:
    """A Python script with its arguments, which calls `end_turn` after each step.

    Attributes:
        has_passive_threads: Waiting OpenMP threads release their core, as in raylm's workers.
        keeps_memory: glibc reuses freed memory, as PyTorch does on a GPU. By default it returns large tensors to the
            system, and the page faults slow down the side that allocates more.
    """

    arguments: Sequence[str]
    has_passive_threads: bool = False
    keeps_memory: bool = False


def take_turns(
    sides: Mapping[str, Callable[[], T]], num_rounds: int, limits: Mapping[str, int] | None = None
) -> dict[str, list[T]]:
    """Calls each side once per round, and returns its results in the order of the rounds.

    Every second round has the reverse order, so that a machine that becomes slower or faster favors no side.

    Args:
        limits: The number of rounds for sides that should have fewer.
    """
    results: dict[str, list[T]] = {name: [] for name in sides}
    for number in range(num_rounds):
        for name in reversed(results) if number % 2 else results:
            if limits and number >= limits.get(name, num_rounds):
                continue
            results[name].append(sides[name]())
            print(f"round {number + 1}, {name}: {results[name][-1]}", flush=True)
    return results


def summarize_rounds(results: Mapping[str, Sequence[T]], quantity: Callable[[T], float]) -> dict[str, list[float]]:
    """Returns one number for each side and round. A script prints it as `{"rounds": {NAME OF THE QUANTITY: …}}`."""
    return {name: [quantity(result) for result in rounds] for name, rounds in results.items()}


def compute_rate(steps: Sequence[Step], amount: str) -> float:
    """Returns the sum of `amount` per second of the steps."""
    return sum(step[amount] for step in steps) / sum(step["seconds"] for step in steps)


class Side:
    """A running program that waits for its turn. `steps` has all its steps, including the first, which warms up."""

    def __init__(self, name: str, process: subprocess.Popen[bytes], channel: TextIO, log: Path) -> None:
        """Waits until the program has taken its first step."""
        self._name = name
        self._process = process
        self._channel = channel
        self._log = log
        self.steps = [self._receive()]

    def take_steps(self, count: int) -> list[Step]:
        """Lets the program take steps, and returns their measurements. Exits with its log if it fails."""
        for _ in range(count):
            print(file=self._channel, flush=True)
            self.steps.append(self._receive())
        return self.steps[-count:]

    def ask(self, request: Mapping[str, Any]) -> dict[str, Any]:
        """Gives the program one turn, in which `end_turn` returns the request. Returns its reply, and suspends it."""
        self._process.send_signal(signal.SIGCONT)
        print(json.dumps(request), file=self._channel, flush=True)
        reply = self._receive()
        self.suspend()
        return reply

    def suspend(self) -> None:
        """Stops the process until the next `ask`, so that its spinning threads can't slow down another side."""
        self._process.send_signal(signal.SIGSTOP)

    def _receive(self) -> Step:
        line = self._channel.readline()
        if not line:
            raise _describe_failure(self._name, self._log)
        return json.loads(line)


@contextmanager
def start_sides(programs: Mapping[str, Program]) -> Iterator[dict[str, Side]]:
    """Starts the programs at the same time, and yields them when all have taken their first step and wait.

    The block must take all their steps. Exits with the log of a program that fails.
    """
    with tempfile.TemporaryDirectory() as scratch, ExitStack() as stack:
        connectors = {
            name: stack.enter_context(_run_program(name, program, Path(scratch, str(number))))
            for number, (name, program) in enumerate(programs.items())
        }
        yield {name: connect() for name, connect in connectors.items()}


def end_turn(step: Mapping[str, Any]) -> dict[str, Any]:
    """Reports a step, and waits for the next turn or the end of the comparison. Returns the turn's request, if any.

    One process of a program calls it. That can be a Ray worker, which is why a socket is used and not stdin.
    """
    channel = _connect()
    print(json.dumps(step), file=channel, flush=True)
    return json.loads(channel.readline().strip() or "{}")


@cache
def _connect() -> TextIO:
    connection = socket.socket(socket.AF_UNIX)
    connection.connect(os.environ[_SOCKET_VARIABLE])
    with connection:  # the file keeps it open
        return connection.makefile("rw")


@contextmanager
def _run_program(name: str, program: Program, address: Path) -> Iterator[Callable[[], Side]]:
    """Starts a program. Yields a function that waits for its first step."""
    log = address.with_suffix(".log")
    environment = {**os.environ, _SOCKET_VARIABLE: str(address), "PYTHONPATH": str(ROOT)}
    if program.has_passive_threads:
        environment["OMP_WAIT_POLICY"] = "PASSIVE"
    if program.keeps_memory:
        environment |= _KEEP_FREED_MEMORY
    with socket.socket(socket.AF_UNIX) as listener, log.open("w") as output, ExitStack() as connections:
        listener.bind(str(address))
        listener.listen()
        listener.settimeout(1)
        process = subprocess.Popen([sys.executable, *program.arguments], stdout=output, stderr=output, env=environment)

        def connect() -> Side:
            while process.poll() is None:
                with suppress(TimeoutError):
                    connection = connections.enter_context(listener.accept()[0])
                    return Side(name, process, connections.enter_context(connection.makefile("rw")), log)
            raise _describe_failure(name, log)

        try:
            yield connect
            connections.close()
            process.send_signal(signal.SIGCONT)
            if process.wait(_EXIT_TIMEOUT_S):
                raise _describe_failure(name, log)
        finally:
            process.terminate()
            process.send_signal(signal.SIGCONT)
            connections.close()
            process.wait()


def _describe_failure(name: str, log: Path) -> SystemExit:
    return SystemExit(f"{name} failed:\n{log.read_text()[-3000:]}")

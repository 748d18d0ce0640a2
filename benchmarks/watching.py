"""Runs a command while recording its memory and the times at which it prints."""

import subprocess
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import NamedTuple

import psutil

SAMPLE_S = 0.25


@dataclass(frozen=True)
class Usage:
    """A phase's duration, its peak anonymous memory, and the longest time since the command last printed a line."""

    seconds: float
    peak_gib: float
    silence_s: float


class _Sample(NamedTuple):
    time: float
    usage: Usage


class Watched:
    """A command that `watch` has started."""

    def __init__(self, command: Sequence[str]) -> None:
        self.process = psutil.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
        self.stdout = ""
        self._started = time.time()
        self._printed = self._started
        self._samples: list[_Sample] = []
        self._threads = [threading.Thread(target=work) for work in (self._read_stdout, self._read_stderr, self._sample)]
        for thread in self._threads:
            thread.start()

    def wait(self) -> None:
        """Waits for the command to end, and raises CalledProcessError if it failed."""
        while self.process.poll() is None:
            time.sleep(SAMPLE_S)
        if self.process.returncode:
            raise subprocess.CalledProcessError(self.process.returncode, self.process.args)

    def wait_until(self, condition: Callable[[], bool]) -> None:
        """Waits for the condition, and raises CalledProcessError if the command ends first."""
        while not condition():
            if self.process.poll() is not None:
                raise subprocess.CalledProcessError(self.process.returncode, self.process.args)
            time.sleep(SAMPLE_S)

    def stop(self) -> None:
        """Ends the command if it's still running, and reads the rest of its output."""
        with self.process:
            with suppress(psutil.NoSuchProcess):
                self.process.terminate()
            for thread in self._threads:
                thread.join()

    def measure(self) -> Usage:
        """Returns the usage of the whole command."""
        return _combine([sample.usage for sample in self._samples])

    def split(self, first: str, starts: Iterable[tuple[float, str]]) -> dict[str, Usage]:
        """Returns each phase's usage, given the Unix times at which the phases after the first one started."""
        ordered = [(self._started, first), *(start for start in starts if start[0] > self._started)]
        phases = defaultdict(list)
        for sample in self._samples:
            phase = next(name for start, name in reversed(ordered) if start <= sample.time)
            phases[phase].append(sample.usage)
        return {phase: _combine(usages) for phase, usages in phases.items()}

    def _read_stdout(self) -> None:
        for line in self.process.stdout:
            print(line, end="", flush=True)
            self.stdout += line
            self._printed = time.time()

    def _read_stderr(self) -> None:
        for line in self.process.stderr:
            print(f"{self._measure_gib():5.1f} GiB  {line}", end="", flush=True)
            self._printed = time.time()

    def _sample(self) -> None:
        previous = self._started
        while self.process.poll() is None:
            time.sleep(SAMPLE_S)
            now = time.time()
            self._samples.append(_Sample(now, Usage(now - previous, self._measure_gib(), now - self._printed)))
            previous = now

    def _measure_gib(self) -> float:
        total = 0
        with suppress(psutil.NoSuchProcess):
            for process in (self.process, *self.process.children(recursive=True)):
                with suppress(psutil.NoSuchProcess):
                    memory = process.memory_info()
                    total += memory.rss - memory.shared
        return total / 2**30


@contextmanager
def watch(command: Sequence[str]) -> Iterator[Watched]:
    """Starts a command, shows its output, and stops it at the end of the block."""
    watched = Watched(command)
    try:
        yield watched
    finally:
        watched.stop()


def _combine(usages: Sequence[Usage]) -> Usage:
    return Usage(
        seconds=round(sum(usage.seconds for usage in usages), 1),
        peak_gib=round(max(usage.peak_gib for usage in usages), 2),
        silence_s=round(max(usage.silence_s for usage in usages), 1),
    )

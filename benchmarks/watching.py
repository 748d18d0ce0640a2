"""Runs a command while recording its memory, its CPU time and the times at which it prints."""

import math
import subprocess
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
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
    cpu_s: float


class _ProcessReading(NamedTuple):
    pid: int
    cpu_s: float
    anonymous_bytes: int
    shared_bytes: int


class Watched:
    """A command that `watch` has started.

    Attributes:
        peak_resident_bytes: The peak of all processes' anonymous memory, plus the most mapped files and shared memory
            that any of them has. For a single process, that's its RSS.
    """

    def __init__(self, command: Sequence[str]) -> None:
        self._earlier_cpu_s = _read_ended_cpu_s()
        self.process = psutil.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
        self.stdout = ""
        self.peak_resident_bytes = 0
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

    def measure_cpu_s(self, until: float = math.inf) -> float:
        """Returns the process tree's CPU seconds up to a Unix time. No other subprocess may end while it runs."""
        times = [self._started, *(sample.time for sample in self._samples)]
        return float(np.interp(until, times, [0, *(sample.cpu_s for sample in self._samples)]))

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
        cpu_s: dict[int, float] = {}
        is_running = True
        while is_running:
            time.sleep(SAMPLE_S)
            is_running = self.process.poll() is None
            now = time.time()
            readings = self._read_processes()
            cpu_s |= {reading.pid: reading.cpu_s for reading in readings}
            anonymous = sum(reading.anonymous_bytes for reading in readings)
            shared = max((reading.shared_bytes for reading in readings), default=0)
            self.peak_resident_bytes = max(self.peak_resident_bytes, anonymous + shared)
            # Samples miss each process's last moments, and the kernel's total misses orphans, such as Ray's workers.
            total_cpu_s = max(sum(cpu_s.values()), _read_ended_cpu_s() - self._earlier_cpu_s)
            usage = Usage(now - previous, anonymous / 2**30, now - self._printed)
            self._samples.append(_Sample(now, usage, total_cpu_s))
            previous = now

    def _measure_gib(self) -> float:
        return sum(reading.anonymous_bytes for reading in self._read_processes()) / 2**30

    def _read_processes(self) -> list[_ProcessReading]:
        readings = []
        with suppress(psutil.NoSuchProcess):
            for process in (self.process, *self.process.children(recursive=True)):
                with suppress(psutil.NoSuchProcess):
                    memory = process.memory_info()
                    cpu_s = sum(process.cpu_times()[:2])
                    readings.append(_ProcessReading(process.pid, cpu_s, memory.rss - memory.shared, memory.shared))
        return readings


@contextmanager
def watch(command: Sequence[str]) -> Iterator[Watched]:
    """Starts a command, shows its output, and stops it at the end of the block."""
    watched = Watched(command)
    try:
        yield watched
    finally:
        watched.stop()


def _read_ended_cpu_s() -> float:
    """Returns the CPU seconds of this process's descendants that have ended and been waited for."""
    times = psutil.Process().cpu_times()
    return times.children_user + times.children_system


def _combine(usages: Sequence[Usage]) -> Usage:
    return Usage(
        seconds=round(sum(usage.seconds for usage in usages), 1),
        peak_gib=round(max(usage.peak_gib for usage in usages), 2),
        silence_s=round(max(usage.silence_s for usage in usages), 1),
    )

"""Runs programs that use vLLM as forks of one process that has imported it, because the import takes four seconds.

This file is also the program of that process. It reads jobs as lines of JSON, and answers with the id and the exit
status of each fork.
"""

import json
import multiprocessing
import os
import runpy
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path
from typing import Any

from raylm.engines.vllm_engine import make_cpu_environment

IMPORTED = ("vllm.entrypoints.llm", "vllm.entrypoints.launchers.api_server.entry", "vllm.v1.worker.cpu_worker")
ALL_INSTRUCTIONS = {"ONEDNN_MAX_CPU_ISA": "ALL"}
"""Environment of an engine that computes with less than 32 bits. vLLM chooses its kernels by what the CPU has, and
those for AMX fail under the limit that conftest.py sets."""


class VllmPrograms:
    """Runs one program at a time."""

    def __init__(self) -> None:
        self._process: subprocess.Popen[str] | None = None

    def run(self, program: Path | str, folder: Path, *arguments: str, **variables: str) -> str:
        """Runs a program, a file or Python code, which must succeed. Returns its output. folder: for its files."""
        with self.running(program, folder, arguments, variables) as pid:
            assert pid
        assert self.status == 0, (folder / "log").read_text()[-4000:]
        return (folder / "log").read_text()

    @contextmanager
    def running(
        self, program: Path | str, folder: Path, arguments: Sequence[str], variables: Mapping[str, str]
    ) -> Iterator[int]:
        """Yields the process id of a program that writes to `folder/log`. After the block, its exit status is in
        `status`."""
        if self._process is None:
            environment = os.environ | make_cpu_environment({}) | {"VLLM_NO_USAGE_STATS": "1"}
            command = [sys.executable, "-m", __name__]
            self._process = subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=environment
            )
        if isinstance(program, str):
            (folder / "program.py").write_text(program)
            program = folder / "program.py"
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        job = {"command": [str(program), *arguments], "log": str(folder / "log"), "variables": dict(variables)}
        print(json.dumps(job), file=self._process.stdin, flush=True)
        try:
            yield int(self._process.stdout.readline())
        finally:
            self.status = int(self._process.stdout.readline())

    def close(self) -> None:
        """Ends the process."""
        if self._process is not None:
            self._process.communicate()


def _main() -> None:
    answers = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)  # vLLM writes its log there
    for name in IMPORTED:
        import_module(name)
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    for line in sys.stdin:
        job = json.loads(line)
        child = os.fork()
        if child == 0:
            _run(**job)
            return
        print(child, file=answers, flush=True)
        print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), file=answers, flush=True)


def _run(command: list[str], log: str, variables: dict[str, Any]) -> None:
    signal.signal(signal.SIGINT, signal.default_int_handler)
    for number, place in ((0, os.devnull), (1, log)):
        os.dup2(os.open(place, os.O_RDWR | os.O_CREAT | os.O_TRUNC), number)
    os.dup2(1, 2)
    os.environ.update(variables)
    fork = multiprocessing.get_context("fork")
    multiprocessing.get_context = lambda method=None: fork  # type: ignore  # vLLM would import itself for the engine
    sys.argv = command
    runpy.run_path(command[0], run_name="__main__")


if __name__ == "__main__":
    _main()

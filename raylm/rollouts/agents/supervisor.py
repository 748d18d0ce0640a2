"""Runs an agent in a child process, enforces its time limits, and cleans up every process it starts.

The parent tracks time, because an agent can replace timers and catch exceptions. On a timeout, a signal raises an
exception in the child so that `finally` blocks and `close` still run. An unresponsive child is killed. At the cost of a
second fork, each conversation gets its own parent, which adopts orphans and so catches daemons too.
"""

import asyncio
import ctypes
import faulthandler
import inspect
import math
import os
import re
import signal
import socket
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from multiprocessing.connection import Connection, Pipe, wait
from types import FrameType
from typing import IO, Generic, NoReturn, TypeVar

import psutil

from raylm.config.rollout import RolloutConfig
from raylm.user_code.code_files import is_user_file
from raylm.user_code.imports import describe_error

T = TypeVar("T")

_GRACE_S = 5.0
"""Time in which a process must react to a signal."""
_POLL_S = 1.0
_INTERRUPT_CALL = signal.SIGUSR1
_INTERRUPT_AGENT = signal.SIGUSR2
_PR_SET_PDEATHSIG = 1
_PR_SET_CHILD_SUBREAPER = 36
_FRAME = re.compile(r'File "(.*)", line (\d+) in (.*)')


class AgentFailure(Exception):
    """A self-explanatory failure, logged without a source location."""


class Interrupted(KeyboardInterrupt):
    """Stops an agent. `except Exception` does not catch a KeyboardInterrupt, and event loops pass it on."""


class _CallInterrupted(KeyboardInterrupt):
    """Stops one call of an agent, such as a tool call."""


@dataclass
class SupervisedResult(Generic[T]):
    """The result of a supervised function."""

    value: T | None = None
    failure: str = ""
    """Reason why there is no value."""
    problems: list[str] = field(default_factory=list)
    """Errors that did not make the function fail."""
    is_truncated: bool = False


@dataclass(frozen=True)
class _CallStart:
    """Message from the child: a call with a time limit of its own begins."""

    name: str
    deadline: float


class _LimitReached(str):
    """Message from the child: a problem that has cut the conversation short."""


class _CallEnd:
    """Message from the child: the call has returned."""


def supervise(
    work: "Callable[[AgentContext], T]", config: RolloutConfig, caller: socket.socket | None
) -> SupervisedResult[T]:
    """Calls `work` in a child process. Returns when all descendants of this process have ended.

    Args:
        caller: The work is stopped if the other side closes this socket.
    """
    _set_process_option(_PR_SET_CHILD_SUBREAPER, 1)
    reader, writer = Pipe(duplex=False)
    with reader, tempfile.TemporaryFile() as trace:
        process_id = os.fork()
        if process_id == 0:
            if caller:
                caller.close()
            reader.close()
            AgentContext(writer, config.tool_timeout_s).run(work, trace)
        writer.close()
        return _Supervisor[T](process_id, reader, caller, trace, config).watch()


class AgentContext:
    """Manages an agent's event loop, time limits and cleanup in the child process."""

    def __init__(self, writer: Connection, call_timeout_s: float) -> None:
        self._writer = writer
        self._call_timeout_s = call_timeout_s
        self._call_deadline = math.inf
        self._is_working = True
        self._cleanups: list[tuple[str, Callable[[], object]]] = []
        self._loop = asyncio.new_event_loop()
        asyncio.set_event_loop(self._loop)

    def wait(self, value: Awaitable[T] | T) -> T:
        """Awaits a value in the conversation's event loop, or returns it unchanged if it isn't awaitable."""
        if not inspect.isawaitable(value):
            return value
        if self._loop.is_closed():  # by the agent
            self._loop = asyncio.new_event_loop()
        asyncio.set_event_loop(self._loop)  # asyncio.run in the agent removes it
        task = asyncio.ensure_future(value, loop=self._loop)
        try:
            return self._loop.run_until_complete(task)
        finally:
            if task.cancel():  # it was interrupted, and its `finally` blocks have not run
                self._loop.run_until_complete(asyncio.wait([task]))

    def call(self, name: str, function: Callable[[], Awaitable[T] | T]) -> T:
        """Calls a sync or async function, which messages refer to as `name`.

        Raises:
            TimeoutError: The call takes longer than `rollout.tool_timeout_s`.
        """
        try:
            try:
                self._call_deadline = time.monotonic() + self._call_timeout_s
                self._writer.send(_CallStart(name, self._call_deadline))
                return self.wait(function())
            finally:
                self._call_deadline = math.inf
        except _CallInterrupted as interruption:
            error = TimeoutError(f"no result after {self._call_timeout_s:g} s")
            raise error.with_traceback(interruption.__traceback__) from None
        finally:
            self._writer.send(_CallEnd())

    def report(self, problem: str) -> None:
        """Records a nonfatal problem."""
        self._writer.send(problem)

    def report_limit(self, setting: str) -> None:
        """Records that a setting has cut the conversation short."""
        self.report(_LimitReached(f"the conversation ended because it has reached {setting}"))

    def call_at_end(self, name: str, function: Callable[[], object]) -> None:
        """Registers a sync or async cleanup function, which messages refer to as `name`."""
        self._cleanups.append((name, function))

    def run(self, work: "Callable[[AgentContext], T]", trace: IO[bytes]) -> NoReturn:
        """Runs `work`, sends its result, cleans up and exits. On a timeout, the stack is dumped to `trace`."""
        try:
            os.setsid()
            _set_process_option(_PR_SET_PDEATHSIG, signal.SIGKILL)
            os.register_at_fork(after_in_child=self._writer.close)
            signal.signal(_INTERRUPT_CALL, self._interrupt_call)
            signal.signal(_INTERRUPT_AGENT, self._interrupt_agent)
            faulthandler.register(_INTERRUPT_AGENT, trace, all_threads=False, chain=True)  # works in C code too
            self._writer.send(self._try(work))
            self._clean_up()
            sys.stdout.flush()
            sys.stderr.flush()
        finally:
            os._exit(0)  # Python's own exit would wait for threads, and is slow with PyTorch

    def _try(self, work: "Callable[[AgentContext], T]") -> SupervisedResult[T]:
        try:
            return SupervisedResult(work(self))
        except AgentFailure as failure:
            return SupervisedResult(failure=str(failure))
        except BaseException as error:  # the user's code may raise anything
            return SupervisedResult(failure=describe_error(error))
        finally:
            self._is_working = False

    def _clean_up(self) -> None:
        self._cleanups.insert(0, ("a task", self._cancel_tasks))
        while self._cleanups:
            name, function = self._cleanups.pop()
            try:
                self.wait(function())
            except BaseException as error:
                self.report(f"{name} {describe_error(error)}")

    async def _cancel_tasks(self) -> None:
        tasks = asyncio.all_tasks() - {asyncio.current_task()}
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await self._loop.shutdown_asyncgens()

    def _interrupt_call(self, number: int, frame: FrameType | None) -> None:
        if time.monotonic() >= self._call_deadline:  # else the call has ended in the meantime
            raise _CallInterrupted

    def _interrupt_agent(self, number: int, frame: FrameType | None) -> None:
        if self._is_working:
            raise Interrupted


class _Supervisor(Generic[T]):
    """The parent's side of `supervise`."""

    def __init__(
        self,
        process_id: int,
        reader: Connection,
        caller: socket.socket | None,
        trace: IO[bytes],
        config: RolloutConfig,
    ) -> None:
        self._process_id = process_id
        self._reader = reader
        self._sources: list[Connection | socket.socket] = [reader, caller] if caller else [reader]
        self._trace = trace
        self._config = config
        self._problems: list[str] = []
        self._exit_code: int | None = None

    def watch(self) -> SupervisedResult[T]:
        try:
            result = self._wait_for_result()
            self._wait_for_cleanup()
        except TimeoutError as error:
            self._interrupt()
            result = SupervisedResult(failure=f"{error}{self._describe_location()}")
        except EOFError:
            result = SupervisedResult(failure=f"exited with code {self._kill()}")
        self._kill()
        _end_descendants()
        if sys.platform != "linux":  # orphans were not adopted
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(self._process_id, signal.SIGKILL)
        result.problems = list(map(str, self._problems))
        result.is_truncated = any(isinstance(problem, _LimitReached) for problem in self._problems)
        return result

    def _wait_for_result(self) -> SupervisedResult[T]:
        deadline = time.monotonic() + self._config.timeout_s
        while True:
            message = self._receive(deadline)
            if isinstance(message, SupervisedResult):
                return message
            if isinstance(message, _CallStart):
                self._wait_for_call(message, deadline)

    def _wait_for_call(self, call: _CallStart, deadline: float) -> None:
        try:
            self._receive(min(deadline, call.deadline))
            return
        except TimeoutError:
            if time.monotonic() < call.deadline:
                raise
        os.kill(self._process_id, _INTERRUPT_CALL)
        try:
            self._receive(time.monotonic() + _GRACE_S)
        except TimeoutError:
            limit_s = self._config.tool_timeout_s
            raise TimeoutError(f"{call.name} could not be interrupted after {limit_s:g} s") from None

    def _interrupt(self) -> None:
        os.kill(self._process_id, _INTERRUPT_AGENT)
        deadline = time.monotonic() + _GRACE_S
        with suppress(TimeoutError, EOFError):
            while not isinstance(self._receive(deadline), SupervisedResult):
                pass
            self._wait_for_cleanup()

    def _wait_for_cleanup(self) -> None:
        limit_s = min(self._config.tool_timeout_s, self._config.timeout_s) + _GRACE_S
        deadline = time.monotonic() + limit_s
        with suppress(EOFError):
            while time.monotonic() < deadline:  # also if the caller has gone
                with suppress(TimeoutError):
                    self._receive(deadline)
            self._problems.append(f"did not finish its cleanup within {limit_s:g} s")

    def _receive(self, deadline: float) -> SupervisedResult[T] | _CallStart | _CallEnd:
        """Returns the next message that is not a problem.

        Raises:
            EOFError: The child has ended.
            TimeoutError: The deadline has passed, or the caller has gone (raised only once).
        """
        while True:
            remaining_s = deadline - time.monotonic()
            ready = wait(self._sources, min(max(remaining_s, 0), _POLL_S))
            if self._reader in ready:
                message = self._reader.recv()
                if not isinstance(message, str):
                    return message
                self._problems.append(message)
            elif self._has_ended(os.WNOHANG):  # a process that it has started can keep the pipe open
                if not self._reader.poll():
                    raise EOFError
            elif ready:
                self._sources = [self._reader]
                raise TimeoutError("was stopped")
            elif remaining_s <= 0:
                raise TimeoutError(f"did not finish within {self._config.timeout_s:g} s")

    def _has_ended(self, options: int) -> bool:
        if self._exit_code is None:
            process_id, status = os.waitpid(self._process_id, options)
            if process_id:
                self._exit_code = os.waitstatus_to_exitcode(status)
        return self._exit_code is not None

    def _kill(self) -> int | None:
        """Kills the child if it runs. Returns its exit code."""
        if not self._has_ended(os.WNOHANG):
            os.kill(self._process_id, signal.SIGKILL)
            self._has_ended(0)
        return self._exit_code

    def _describe_location(self) -> str:
        """Returns the line of the user's code at which the child was interrupted, or an empty text."""
        self._trace.seek(0)
        for file, line, name in _FRAME.findall(self._trace.read().decode(errors="replace")):
            if is_user_file(file) and not file.startswith("<"):
                return f" ({file}, line {line}, in {name})"
        return ""


def _end_descendants() -> None:
    """Sends SIGTERM to all descendants, and later SIGKILL. Does not wait for processes that cannot be killed.

    A process that starts in between may clean up for its parent, so it gets SIGTERM only after that parent has ended.
    """
    started = time.monotonic()
    terminated: set[int] = set()
    is_first_scan = True
    while _has_children() and time.monotonic() < started + 2 * _GRACE_S:
        for process in psutil.Process().children(recursive=True):
            with suppress(psutil.Error):
                if time.monotonic() > started + _GRACE_S:
                    process.kill()
                elif process.pid not in terminated and (is_first_scan or process.ppid() == os.getpid()):
                    process.terminate()
                    terminated.add(process.pid)
        is_first_scan = False
        time.sleep(max(0.01, (time.monotonic() - started) / 10))


def _has_children() -> bool:
    """Returns whether a child process runs. Removes those that have ended from the process table."""
    try:
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass
    except ChildProcessError:
        return False
    return True


def _set_process_option(option: int, value: int) -> None:
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(option, *map(ctypes.c_ulong, (value, 0, 0, 0)))

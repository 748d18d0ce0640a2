"""Calls a conversation's sync and async code, with time limits and cleanup.

Time limits are signals that raise an exception in the main thread, so `finally` blocks and `close` still run.
"""

import asyncio
import inspect
import signal
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import TypeVar

from raylm.errors import ConfigError
from raylm.rollouts.agents.protocol import AgentOutcome
from raylm.rollouts.scores import Status, read_score
from raylm.user_code.imports import describe_error

T = TypeVar("T")

STOP_SIGNAL = signal.SIGUSR2
"""Interrupts `AgentContext.run`."""


class Interrupted(KeyboardInterrupt):
    """Stops a conversation. `except Exception` doesn't catch a KeyboardInterrupt, and event loops pass it on."""


class _CallInterrupted(KeyboardInterrupt):
    """Stops one call, such as a tool call."""


class AgentContext:
    """Runs one conversation in the main thread, and collects its problems."""

    def __init__(self, loop: asyncio.AbstractEventLoop, call_timeout_s: float) -> None:
        self._loop = loop
        self._call_timeout_s = call_timeout_s
        self._problems: list[str] = []
        self._is_truncated = False
        self._cleanups: list[tuple[str, Callable[[], object]]] = [("a task", _cancel_tasks)]

    def run(self, converse: Callable[[], float | None]) -> AgentOutcome:
        """Calls a function that returns the conversation's reward, then cleans up."""
        asyncio.set_event_loop(self._loop)
        reward = None
        failure = ""
        try:
            with _raise_on_signal(STOP_SIGNAL, Interrupted("stopped by raylm")):
                value = converse()
            score = read_score(value)
            if score.status == Status.FAILED:
                failure = score.problem
            elif value is not None:
                reward = float(value)
        except ConfigError as error:
            failure = error.problem.rstrip(".")
        except BaseException as error:  # the user's code may raise anything
            failure = describe_error(error)
        for name, function in reversed(self._cleanups):
            try:
                self.call(function)
            except BaseException as error:
                self.report(f"{name} {describe_error(error)}")
        problem = "; ".join(filter(None, [failure, *self._problems]))
        return AgentOutcome(reward, problem, has_failed=bool(failure), is_truncated=self._is_truncated)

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

    def call(self, function: Callable[[], Awaitable[T] | T]) -> T:
        """Calls a sync or async function. Raises TimeoutError after `rollout.tool_timeout_s`."""
        try:
            with _raise_on_signal(signal.SIGALRM, _CallInterrupted()):
                signal.setitimer(signal.ITIMER_REAL, self._call_timeout_s)
                try:
                    return self.wait(function())
                finally:
                    signal.setitimer(signal.ITIMER_REAL, 0)
        except _CallInterrupted as interruption:
            error = TimeoutError(f"no result after {self._call_timeout_s:g} s")
            raise error.with_traceback(interruption.__traceback__) from None

    def report(self, problem: str) -> None:
        """Records a nonfatal problem."""
        self._problems.append(problem)

    def report_limit(self, setting: str) -> None:
        """Records that a setting has cut the conversation short."""
        self._is_truncated = True
        self.report(f"the conversation ended because it has reached {setting}")

    def call_at_end(self, name: str, function: Callable[[], object]) -> None:
        """Registers a sync or async cleanup function, which messages refer to as `name`."""
        self._cleanups.append((name, function))


@contextmanager
def _raise_on_signal(number: int, error: BaseException) -> Iterator[None]:
    def interrupt(number: int, frame: FrameType | None) -> None:
        raise error

    previous = signal.signal(number, interrupt)
    try:
        yield
    finally:
        signal.signal(number, previous)


async def _cancel_tasks() -> None:
    tasks = asyncio.all_tasks() - {asyncio.current_task()}
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)

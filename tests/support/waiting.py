"""Waiting for a condition, and an event loop in which waiting takes no time."""

import asyncio
import selectors
import time
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

T = TypeVar("T")


def wait_until(condition: Callable[[], T | None], what: str, *, timeout_s: float = 300, interval_s: float = 0.1) -> T:
    """Calls `condition` until its result is true, and returns the result. Fails the test after `timeout_s`.

    The limit only ends a test that hangs, so it is long enough for a busy machine.

    Args:
        what: The condition in words, for the error.
    """
    deadline = time.monotonic() + timeout_s
    while not (result := condition()):
        assert time.monotonic() < deadline, f"waited {timeout_s:g} s until {what}"
        time.sleep(interval_s)
    return result


def run_in_virtual_time(coroutine: Coroutine[Any, Any, T]) -> T:
    """Runs a coroutine that uses neither threads nor sockets, with a limit of 20 virtual seconds.

    The clock stands still while any task can run, and then jumps to the next timer. So sleeps and timeouts end in the
    same order on every machine, and after `asyncio.sleep`, all other tasks have run as far as they could.
    """

    async def limited() -> T:
        async with asyncio.timeout(20):
            return await coroutine

    with asyncio.Runner(loop_factory=_VirtualTimeLoop) as runner:
        return runner.run(limited())


class _VirtualTimeLoop(asyncio.SelectorEventLoop):
    def __init__(self) -> None:
        self._clock = _ClockSelector()
        super().__init__(self._clock)

    def time(self) -> float:
        return self._clock.now_s


class _ClockSelector(selectors.DefaultSelector):
    """Advances a clock instead of waiting."""

    now_s = 0.0

    def select(self, timeout: float | None = None) -> Any:
        if timeout is None:  # the loop has no timer
            return super().select()
        self.now_s += timeout
        return super().select(0)

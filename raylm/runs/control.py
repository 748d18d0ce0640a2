"""Asks a training run to stop. The request is a file in the run directory, which the supervisor passes on."""

import logging
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from types import FrameType

from raylm.cluster.ray_jobs import DEFAULT_STOP_WAIT_S, STOP_WAIT_VARIABLE, read_stop_wait_s

logger = logging.getLogger(__name__)

STOP_FILE = "stop"

TIME_LIMIT = "training.max_time_s is over"
REQUESTED = "it was asked to stop"
"""A run stopped for this reason skips the export, because the user doesn't want to wait."""
NO_IMPROVEMENT = "the evaluation no longer improves"


@dataclass(slots=True)
class Interruption:
    """Records which signal `on_first_signal` has caught, if any."""

    signal: int | None = None


@contextmanager
def on_first_signal(action: Callable[[], None]) -> Iterator[Interruption]:
    """Within the block, the first SIGTERM or Ctrl-C calls `action`, and a second one ends the process. Outside the main
    thread, signals keep their handlers."""
    interruption = Interruption()
    if threading.current_thread() is not threading.main_thread():
        yield interruption
        return
    previous_handlers = {number: signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT)}

    def handle(number: int, frame: FrameType | None) -> None:
        for signal_number in previous_handlers:
            signal.signal(signal_number, lambda number, frame: None)
        interruption.signal = number
        action()
        time.sleep(0.5)  # `timeout` sends a signal to the process and to its group, so it arrives twice
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        signal.signal(signal.SIGINT, signal.default_int_handler)

    for number in previous_handlers:
        signal.signal(number, handle)
    try:
        yield interruption
    finally:
        for number, handler in previous_handlers.items():
            signal.signal(number, handler or signal.SIG_DFL)


@contextmanager
def stop_on_signals(run_dir: Path) -> Iterator[Interruption]:
    """Within the block, the first SIGTERM or Ctrl-C asks the run to stop after the current step, with a checkpoint."""

    def stop() -> None:
        (run_dir / STOP_FILE).touch()
        logger.info("stopping after the current step. %s", describe_stop_limit())

    warn_if_stop_is_short()
    with on_first_signal(stop) as interruption:
        yield interruption


def describe_stop_limit() -> str:
    """Explains whether a run that was asked to stop will get to save a checkpoint."""
    wait_s = read_stop_wait_s()
    if wait_s is None:
        return "A checkpoint will be saved, unless a second signal kills the process first"
    return (
        f"`ray job stop` kills the job after {wait_s} s ({STOP_WAIT_VARIABLE}): if the step and its checkpoint take "
        "longer, the steps since the last checkpoint are lost"
    )


def warn_if_stop_is_short() -> None:
    """Warns if `ray job stop` would kill this Ray job before it can save a checkpoint."""
    wait_s = read_stop_wait_s()
    if wait_s is not None and wait_s <= DEFAULT_STOP_WAIT_S:
        logger.warning(
            "`ray job stop` would kill this job after %d s, usually before it can save a checkpoint. Set %s=600 on "
            "the cluster or in the job's runtime_env env_vars (docs/cluster.md).",
            wait_s,
            STOP_WAIT_VARIABLE,
        )

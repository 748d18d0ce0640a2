"""Detects stuck ranks and restarts the workers.

When a rank misses a collective, the others hang without knowing which rank is missing. So each rank has a thread that
tells the supervisor its current operation and progress. After `cluster.stuck_timeout_s` without progress, a rank asks
which ranks are behind, and exits. Ray Train then restarts the workers from the latest checkpoint, within
`cluster.max_failures`.

Workers on a lost node may keep running, so a rank also exits if newer workers have taken over, or if the supervisor
hasn't answered for that long.
"""

import logging
import os
import socket
import threading
import time
from contextlib import suppress

from raylm.trainer.callbacks.base import Callback, Run
from raylm.trainer.channel import LAST_WORDS_S, Channel, call_with_timeout
from raylm.trainer.supervisor import RankStatus, Request

logger = logging.getLogger(__name__)

EXIT_CODE = 75
"""Exit code of a process that ends because a rank is stuck (EX_TEMPFAIL)."""


class Heartbeat(Callback):
    """Provides `run.heartbeat`, which only sets variables. A thread sends them."""

    def __init__(self, channel: Channel) -> None:
        self._channel = channel
        self._progress = 0
        self._activity = "is starting"
        self._stop = threading.Event()

    def start(self, run: Run) -> None:
        """Starts the watchdog thread."""
        self._last_heartbeat_s = time.monotonic()
        run.heartbeat = self._record_heartbeat
        self._send_status()  # so that even a rank that freezes at once can be named
        self._thread = threading.Thread(target=self._watch, args=(run,), name="raylm-heartbeat", daemon=True)
        self._thread.start()

    def close(self, run: Run) -> None:
        """Stops the thread."""
        self._stop.set()
        self._thread.join()

    def end_process(self) -> None:
        """Ends the process from this thread, because the main thread may wait forever."""
        os._exit(EXIT_CODE)

    def _record_heartbeat(self, activity: str) -> None:
        self._progress += 1
        self._activity = activity
        self._last_heartbeat_s = time.monotonic()

    def _send_status(self) -> None:
        channel = self._channel
        channel.send(RankStatus(channel.rank, self._progress, self._activity, socket.gethostname(), os.getpid()))

    def _watch(self, run: Run) -> None:
        timeout_s = run.config.cluster.stuck_timeout_s
        while not self._stop.wait(min(5.0, timeout_s / 5)):
            request = Request.CONTINUE
            with suppress(OSError):  # a full disk is reported by the step that writes to it
                self._send_status()
                request = self._channel.poll()
            if request is Request.EXIT:
                logger.error("newer workers have taken over this run; exiting")
            elif self._channel.silent_s > timeout_s:
                logger.error("the run's supervisor hasn't answered for %.0f s; exiting", timeout_s)
            elif time.monotonic() - self._last_heartbeat_s > timeout_s:
                call_with_timeout(lambda: self._log_hang(run.strategy.world_size, timeout_s), LAST_WORDS_S)
            else:
                continue
            self.end_process()
            return

    def _log_hang(self, world_size: int, timeout_s: float) -> None:
        self._channel.flush()
        logger.error("%s", self._channel.supervisor.describe_hang(world_size, timeout_s))
        self._channel.flush()

"""A process's connection to the run's supervisor.

If the supervisor is in another process, a thread sends the events in batches, so a step never waits for a busy head
node. The cost: a killed worker loses the last few seconds of events, though never any from before its last checkpoint.
"""

import itertools
import secrets
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from raylm.runs.events import Message, Phase, PhaseStart
from raylm.runs.metrics import JsonLine
from raylm.trainer.supervisor import Batch, RankEvent, RankStatus, Request, Supervisor

LAST_WORDS_S = 10.0
"""How long a failing process waits for the supervisor."""
_FIRST_RANK_INTERVAL_S = 0.5
_OTHER_RANK_INTERVAL_S = 5.0
"""Longer, so that hundreds of ranks don't keep the supervisor busy."""


class Channel:
    """Sends events in order, and keeps the supervisor's latest answer. Any thread may use it.

    A pickled copy is a new connection, so `send` can be passed to actors. It's idle until it's used.
    """

    def __init__(self, supervisor: Supervisor, rank: int = 0) -> None:
        self.supervisor = supervisor
        self.rank = rank
        self.group = ""
        """See `Batch.group`."""
        self.phase = Phase.STARTING
        """This rank's latest phase. Only rank 0's phases are sent."""
        self._request = Request.CONTINUE
        self._name = secrets.token_hex(8)
        self._numbers = itertools.count()
        self._pending = deque[RankEvent]()
        self._unanswered: Batch | None = None
        self._answered_s = time.monotonic()
        self._lock = threading.Lock()
        self._is_due = threading.Event()
        self._is_closed = False
        self._sender: threading.Thread | None = None
        self._write_error: OSError | None = None

    def __reduce__(self) -> tuple[type["Channel"], tuple[Supervisor]]:
        return Channel, (self.supervisor,)

    @property
    def silent_s(self) -> float:
        """Seconds since the supervisor last answered."""
        return time.monotonic() - self._answered_s

    def send(self, event: RankEvent) -> None:
        """Sends an event without waiting for another process."""
        if isinstance(event, PhaseStart):
            if event.phase in list(Phase):  # callbacks can add their own
                self.phase = Phase(event.phase)
            if self.rank:
                return
        self._pending.append(event)
        if isinstance(event, Message | RankStatus):
            self._is_due.set()
        self.poll()

    def poll(self) -> Request:
        """Returns what the supervisor wants, without waiting for another process.

        Raises:
            OSError: The supervisor can't write the events, which are kept for later.
        """
        if not self.supervisor.is_remote:
            if not self._lock.locked():  # a signal handler may log in the middle of a flush
                self.flush()
        elif self._sender is None:
            self._sender = threading.Thread(target=self._keep_flushing, name="raylm-channel", daemon=True)
            self._sender.start()
        elif error := self._write_error:
            raise error
        return self._request

    def flush(self) -> None:
        """Waits until the supervisor has written all events so far."""
        with self._lock:
            if self._unanswered:
                self._deliver(self._unanswered)
            events = [self._pending.popleft() for _ in range(len(self._pending))]
            self._deliver(Batch(self._name, next(self._numbers), self.group, events))

    def read_metrics(self) -> list[JsonLine]:
        """Waits for the metrics from all the run's attempts."""
        self.flush()
        return self.supervisor.read_metrics()

    def close(self, timeout_s: float = LAST_WORDS_S) -> None:
        """Sends the remaining events, unless that takes too long."""
        self._is_closed = True
        self._is_due.set()
        call_with_timeout(self.flush, timeout_s)

    def _deliver(self, batch: Batch) -> None:
        self._unanswered = batch
        self._request = self.supervisor.receive(batch)
        self._unanswered = None
        self._write_error = None
        self._answered_s = time.monotonic()

    def _keep_flushing(self) -> None:
        while not self._is_closed:
            with suppress(Exception):  # the watchdog notices a supervisor that stays unreachable
                try:
                    self.flush()
                except OSError as error:
                    self._write_error = error
            self._is_due.wait(_OTHER_RANK_INTERVAL_S if self.rank else _FIRST_RANK_INTERVAL_S)
            self._is_due.clear()


@contextmanager
def open_channel(supervisor: Supervisor, *, rank: int = 0, timeout_s: float = LAST_WORDS_S) -> Iterator[Channel]:
    """Yields a channel. If the block succeeds, waits up to `timeout_s` for the last events to be written."""
    channel = Channel(supervisor, rank)
    closing_s = LAST_WORDS_S
    try:
        yield channel
        closing_s = timeout_s
    finally:
        channel.close(closing_s)


def call_with_timeout(function: Callable[[], None], timeout_s: float) -> None:
    """Calls a function that may never return, and ignores its errors."""

    def call() -> None:
        with suppress(Exception):
            function()

    thread = threading.Thread(target=call, name="raylm-last-call", daemon=True)
    thread.start()
    thread.join(timeout_s)

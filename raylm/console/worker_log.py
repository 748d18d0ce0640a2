"""Forwards logs from training workers and their actors to events.jsonl and the driver's console.

Ray can forward all process output, but it's mostly noise and wouldn't be saved with the run. Instead, log records
become events, which the driver already reads (console/progress.py). The driver's own warnings are saved there too.
"""

import logging
import os
import socket
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import TextIO

from raylm.cluster.ray_jobs import make_job_paths_relative
from raylm.runs.events import Activity, Event, Message, Send, append_event
from raylm.runs.run_dir import RunDir
from raylm.storage.urls import redact_secrets
from raylm.utils.activity import listen_to_activity
from raylm.utils.display import InternalHandler, details
from raylm.utils.log_level import choose_log_level

logger = logging.getLogger(__name__)

_SEPARATE_LOGGERS = ("transformers",)
"""Loggers that do not pass their records on to the root logger."""


@contextmanager
def log_to_events(send: Send, *, rank: int, is_driver: bool) -> Iterator[None]:
    """Within the block, sends the warnings of this process, and on rank 0 raylm's other messages and activity.
    Messages to `details` go nowhere else.

    Args:
        is_driver: Whether the worker runs in the driver, which prints them itself.
    """
    handler = _EventsHandler(send, rank)
    separate = [log for log in map(logging.getLogger, _SEPARATE_LOGGERS) if not log.propagate]
    loggers = [logging.root, details, *separate]
    details.propagate = False
    for log in loggers:
        log.addHandler(handler)
    if not is_driver:
        set_up_worker_logging()
    try:
        with warnings.catch_warnings(), listen_to_activity(handler.write_activity):
            warnings.showwarning = _log_warning  # until `catch_warnings` restores it
            yield
    finally:
        for log in loggers:
            log.removeHandler(handler)
        details.propagate = not any(isinstance(other, _EventsHandler) for other in details.handlers)


def set_up_worker_logging() -> None:
    """Turns on raylm's INFO messages in one of Ray's processes, but keeps them off its console. If the user has
    connected to Ray, it forwards that console, and each message would appear twice."""
    logging.getLogger("raylm").setLevel(choose_log_level(logging.INFO))
    for console in logging.root.handlers:
        if isinstance(console, logging.StreamHandler):
            console.addFilter(_is_of_other_package)


def log_actor_to_events(send: Send, actor: str) -> None:
    """Sends raylm's warnings, labeled with the actor's name, until this process ends."""
    handler = _EventsHandler(send, 0, make_job_paths_relative(actor))
    handler.setLevel(logging.WARNING)
    logging.getLogger("raylm").addHandler(handler)


@contextmanager
def record_driver_warnings() -> Iterator[Callable[[RunDir], None]]:
    """Within the block, adds raylm's warnings in this process to a run's events.

    Yields a function to call once the run directory is open. Earlier warnings are held until then.
    """
    held: list[Event] = []
    run: RunDir | None = None

    def send(event: Event) -> None:
        if run is None:
            held.append(event)
        else:
            append_event(run.start if run.start.is_dir() else run.path, event)

    def write_to(opened: RunDir) -> None:
        nonlocal run
        run = opened
        for event in held:
            send(event)

    handler = _DriverHandler(send, 0)
    handler.setLevel(logging.WARNING)
    logging.getLogger("raylm").addHandler(handler)
    try:
        yield write_to
    finally:
        logging.getLogger("raylm").removeHandler(handler)


class WorkerLog:
    """Logs worker records on the driver, deduplicating warnings across ranks and actors.

    Args:
        prefix: Text to put before each message, such as `trial 3: `.
    """

    def __init__(self, prefix: str = "") -> None:
        self._prefix = prefix
        self._first_writer: dict[str, int | str] = {}

    def show(self, message: Message) -> None:
        """Logs a message if it comes from another process."""
        if message.process == _get_process_name():
            return
        if message.debug:
            logger.debug("%s%s", self._prefix, message.debug)
        if message.info and not message.is_detail:
            logger.info("%s%s", self._prefix, message.info)
        writer = message.process if message.actor else message.rank
        if message.warning and self._first_writer.setdefault(message.warning, writer) == writer:
            name = f"rank {message.rank}" if message.rank else message.actor
            logger.warning("%s%s%s", self._prefix, f"{name}: " if name else "", message.warning)


class _EventsHandler(InternalHandler):
    def __init__(self, send: Send, rank: int, actor: str = "") -> None:
        super().__init__()
        self._send = send
        self._rank = rank
        self._actor = actor

    def write_activity(self, text: str) -> None:
        if self._rank == 0:
            self._send(Activity(text))

    def emit(self, record: logging.LogRecord) -> None:
        is_warning = record.levelno >= logging.WARNING
        is_info = self._rank == 0 and record.name.startswith("raylm.") and record.name != "raylm.console.progress"
        if record.name == logger.name or not (is_warning or is_info):
            return
        with suppress(OSError, TypeError, ValueError):  # a full disk, or arguments that do not fit the message
            text = self.format(record)
            is_debug = record.levelno < logging.INFO
            message = Message(
                warning=text if is_warning else "",
                info="" if is_warning or is_debug else text,
                debug=text if is_debug else "",
                is_detail=record.name == details.name,
                rank=self._rank,
                actor=self._actor,
                process=_get_process_name(),
            )
            self._send(message)


class _DriverHandler(_EventsHandler):
    def emit(self, record: logging.LogRecord) -> None:
        has_worker = any(isinstance(handler, _EventsHandler) for handler in logging.root.handlers)
        if not has_worker:  # a worker in this process sends them itself
            super().emit(record)

    def format(self, record: logging.LogRecord) -> str:
        """Unlike workers, the driver sees the credentials in a dataset's URL."""
        return str(make_job_paths_relative(redact_secrets(super().format(record))))


def _is_of_other_package(record: logging.LogRecord) -> bool:
    return not record.name.startswith("raylm.")


def _log_warning(
    message: Warning | str,
    category: type[Warning],
    filename: str,
    lineno: int,
    file: TextIO | None = None,
    line: str | None = None,
) -> None:
    """Replaces `warnings.showwarning`."""
    logging.getLogger("py.warnings").warning("%s: %s", category.__name__, message)


def _get_process_name() -> str:
    return f"{socket.gethostname()}:{os.getpid()}"

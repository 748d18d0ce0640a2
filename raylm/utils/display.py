"""Shows raylm's log and results to users of the Python API: in scripts, Ray jobs and notebooks."""

import dataclasses
import functools
import logging
import os
import re
import sys
from collections.abc import Callable, Sequence
from typing import Any, ClassVar

from raylm.utils.formatting import align_columns, escape_controls, format_duration, unwrap_labeled

details = logging.getLogger("raylm.details")
"""For messages that need no attention. During a run, they only go to its events.jsonl (console/worker_log.py)."""
_NOTEBOOK_LOGS: list[list[str]] = []
"""The log lines above each progress display that is still being updated in a notebook."""


@dataclasses.dataclass(frozen=True, slots=True)
class ProgressLine:
    """How far some work has come. A terminal draws it as a bar (console/progress.py), and a log gets it as text.

    Attributes:
        label: The work and its count, such as `step 3/8`.
        details: Anything else worth knowing, such as the loss. A narrow terminal cuts this off first.
        done_ratio: From 0 to 1, or None for work of unknown length, which gets no bar.
        remaining_s: The estimated time left, if there's an estimate yet.
    """

    label: str
    details: str = ""
    done_ratio: float | None = None
    remaining_s: float | None = None

    @property
    def time_left(self) -> str:
        """Such as `1:12 left`, or empty."""
        return "" if self.remaining_s is None else f"{format_duration(self.remaining_s)} left"

    def __str__(self) -> str:
        return "  ".join(filter(None, (self.label, self.details, self.time_left)))


ShowProgress = Callable[[ProgressLine], None]


class ReadableResult:
    """Base class for the Python API's result dataclasses. `print` and notebooks show one field per line."""

    __slots__ = ()
    __dataclass_fields__: ClassVar[dict[str, dataclasses.Field[Any]]]

    def __str__(self) -> str:
        values = {field.name: getattr(self, field.name) for field in dataclasses.fields(self) if field.repr}
        rows = [(name, f"{value:.4g}" if isinstance(value, float) else str(value)) for name, value in values.items()]
        return "\n".join(align_columns(rows))

    def _repr_mimebundle_(self, **options: object) -> dict[str, str]:
        """Returns what IPython shows for the value of a cell."""
        return {"text/plain": str(self)}


def add_default_handler(level: int) -> None:
    """Prints raylm's log from now on, unless the program has configured logging.

    Python's default prints only warnings, so a run of hours would be silent. By default, this isn't done on
    import, because workers also import raylm, and their driver already shows their messages.
    """
    logger = logging.getLogger("raylm")
    _default_handler.setLevel(level)
    if not logger.hasHandlers():
        _default_handler.setFormatter(make_log_formatter())
        logger.addHandler(_default_handler)
        logger.setLevel(logger.level or logging.INFO)


@functools.cache
def warn_once(logger: logging.Logger, message: str) -> None:
    """Logs a warning once per command or API call, however often its cause is checked."""
    logger.warning("%s", message)


def make_log_formatter() -> logging.Formatter:
    """Returns raylm's log formatter. Lines include a time and level unless the output is interactive."""
    if sys.stderr.isatty() or is_notebook():
        return _Formatter("%(message)s")
    return _Formatter("%(asctime)s %(levelname)s %(message)s", "%Y-%m-%d %H:%M:%S")


def shorten_paths(text: str) -> str:
    """Returns a text whose paths inside the working directory are relative to it. They stay absolute in a Ray job,
    which refuses relative outputs."""
    if is_ray_job():
        return text
    try:
        folder = os.getcwd()
    except FileNotFoundError:  # it was deleted
        return text
    return re.sub(rf"(?<![\w./:~-]){re.escape(folder)}/(?=[\w.])", "", text)


def escape_log(text: str) -> str:
    """Spells out the control characters of a log message or traceback. Drops the color that Ray gives a failed task."""
    return escape_controls(re.sub(r"\x1b\[36m(ray::.*?)\x1b\[39m", r"\1", text))


class _Formatter(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        return escape_log(super().format(record))

    def formatMessage(self, record: logging.LogRecord) -> str:
        text = shorten_paths(super().formatMessage(record))
        return unwrap_labeled(text) if self.usesTime() else text  # a wrapped line would have no timestamp


class InternalHandler(logging.Handler):
    """Base class of the handlers that raylm adds. They don't mean that the program has configured logging."""


class _DefaultHandler(InternalHandler):
    """Prints log lines until the program adds a handler of its own."""

    def emit(self, record: logging.LogRecord) -> None:
        handlers = [*logging.root.handlers, *logging.getLogger("raylm").handlers]
        if not all(isinstance(handler, InternalHandler) for handler in handlers):
            return
        is_information = record.levelno < logging.WARNING
        if is_information and _NOTEBOOK_LOGS:
            _NOTEBOOK_LOGS[-1].append(self.format(record))
            return
        stream = sys.stdout if is_information and is_notebook() else sys.stderr  # notebooks show stderr in red
        stream.write(f"{self.format(record)}\n")
        stream.flush()


_default_handler = _DefaultHandler()


def is_ray_job() -> bool:
    """Returns whether this process is the driver of `ray job submit`."""
    return "RAY_JOB_CONFIG_JSON_ENV_VAR" in os.environ


def is_notebook() -> bool:
    """Returns whether this process is a notebook kernel, as in Jupyter, VS Code and Colab."""
    ipython = sys.modules.get("IPython")
    return ipython is not None and hasattr(ipython.get_ipython(), "kernel")


def draw_in_notebook() -> Callable[[Sequence[ProgressLine], bool], None]:
    """Adds an output to the current cell. Returns a function that replaces its lines, even from another thread.

    Until the last call, raylm's log goes above these lines. Printed, it would appear below them.
    """
    from IPython.display import display

    output = display({"text/plain": ""}, raw=True, display_id=True)
    shown: Sequence[str] = ()
    logged: list[str] = []
    _NOTEBOOK_LOGS.append(logged)

    def show(lines: Sequence[ProgressLine], is_last: bool) -> None:
        nonlocal shown
        if is_last:
            _NOTEBOOK_LOGS[:] = [other for other in _NOTEBOOK_LOGS if other is not logged]
        texts = [*logged, *map(str, lines)]
        if texts != shown:
            output.update({"text/plain": "\n".join(texts)}, raw=True)
            shown = texts

    return show

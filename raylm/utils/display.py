"""Shows raylm's log and results to users of the Python API: in scripts, Ray jobs and notebooks."""

import dataclasses
import functools
import logging
import sys
from collections.abc import Callable, Sequence
from typing import Any, ClassVar, ParamSpec, TypeVar

from raylm.utils.formatting import align_columns

Arguments = ParamSpec("Arguments")
ResultT = TypeVar("ResultT")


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


def shows_log(function: Callable[Arguments, ResultT]) -> Callable[Arguments, ResultT]:
    """Makes a function of the Python API print raylm's log, unless the program has configured logging.

    Python's default prints only warnings, so a run of hours would be silent. This is not done on import, because
    workers also import raylm, and their driver already shows their messages.
    """

    @functools.wraps(function)
    def call(*arguments: Arguments.args, **options: Arguments.kwargs) -> ResultT:
        logger = logging.getLogger("raylm")
        if not logger.hasHandlers():
            handler = _DefaultHandler()
            handler.setFormatter(make_log_formatter())
            logger.addHandler(handler)
            logger.setLevel(logger.level or logging.INFO)
        return function(*arguments, **options)

    return call


def make_log_formatter() -> logging.Formatter:
    """Returns raylm's log formatter. Lines include a time and level unless the output is interactive."""
    if sys.stderr.isatty() or is_notebook():
        return logging.Formatter("%(message)s")
    return logging.Formatter("%(asctime)s %(levelname)s %(message)s", "%Y-%m-%d %H:%M:%S")


class InternalHandler(logging.Handler):
    """Base class of the handlers that raylm adds. They don't mean that the program has configured logging."""


class _DefaultHandler(InternalHandler):
    """Prints log lines until the program adds a handler of its own."""

    def emit(self, record: logging.LogRecord) -> None:
        handlers = [*logging.root.handlers, *logging.getLogger("raylm").handlers]
        if not all(isinstance(handler, InternalHandler) for handler in handlers):
            return
        is_information = record.levelno < logging.WARNING
        stream = sys.stdout if is_information and is_notebook() else sys.stderr  # notebooks show stderr in red
        stream.write(f"{self.format(record)}\n")
        stream.flush()


def is_notebook() -> bool:
    """Returns whether this process is a notebook kernel, as in Jupyter, VS Code and Colab."""
    ipython = sys.modules.get("IPython")
    return ipython is not None and hasattr(ipython.get_ipython(), "kernel")


def draw_in_notebook() -> Callable[[Sequence[str], bool], None]:
    """Adds an output to the current cell. Returns a function that replaces its lines, even from another thread."""
    from IPython.display import display

    output = display({"text/plain": ""}, raw=True, display_id=True)
    shown: Sequence[str] = ()

    def show(lines: Sequence[str], is_last: bool) -> None:
        nonlocal shown
        if lines != shown:
            output.update({"text/plain": "\n".join(lines)}, raw=True)
            shown = lines

    return show

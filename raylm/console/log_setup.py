"""Applies RAYLM_LOG_LEVEL to this process. Levels above info only filter the console, so events.jsonl stays whole."""

import functools
import logging
from contextlib import suppress

from raylm.storage.urls import redact_secrets
from raylm.utils.display import add_default_handler, make_log_formatter
from raylm.utils.log_level import is_verbose, read_log_level


def set_up_logging() -> None:
    """Prints raylm's log, unless the program has its own handlers. Raises ConfigError for an unknown level."""
    add_default_handler(read_log_level())
    if is_verbose():
        _redact_records()
        logging.getLogger("raylm").setLevel(logging.DEBUG)


def set_up_command_logging(*handlers: logging.Handler) -> None:
    """Like `set_up_logging`, for a process that raylm owns. Also prints other libraries' warnings."""
    console = logging.StreamHandler()
    console.setFormatter(make_log_formatter())
    console.setLevel(read_log_level())
    logging.basicConfig(handlers=[console, *handlers])
    logging.getLogger("raylm").setLevel(logging.INFO)
    set_up_logging()


@functools.cache
def _redact_records() -> None:
    """Removes secrets from every logger's messages and tracebacks. A filter would miss handlers that Ray adds later."""
    make_record = logging.getLogRecordFactory()

    def make_redacted_record(*arguments: object, **options: object) -> logging.LogRecord:
        record = make_record(*arguments, **options)
        with suppress(Exception):  # handlers report a message that can't be formatted
            text = logging.Formatter().format(record)
            if (redacted := redact_secrets(text)) != text:
                vars(record).update(msg=redacted, args=(), exc_info=None, exc_text=None, stack_info=None)
        return record

    logging.setLogRecordFactory(make_redacted_record)

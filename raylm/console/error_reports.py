"""Turns any exception into the data that `--json` prints and the web UI reads."""

import errno

from raylm.errors import ErrorReport, RaylmError, first_line
from raylm.storage.urls import redact_secrets

BUG = "Bug"
"""The kind of an unexpected exception."""


def report_error(error: BaseException) -> ErrorReport:
    """Returns an exception as data. raylm's own messages have no secrets, but other libraries' messages may."""
    if isinstance(cause := getattr(error, "cause", None), Exception):  # a RayTaskError's first line only names the task
        return report_error(cause)
    if isinstance(error, RaylmError):
        return ErrorReport(type(error).__name__, error.where, error.problem, error.remedy, error.faults)
    if isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT):
        remedy = "Free up disk space and rerun the command."
        return ErrorReport("DiskFull", str(error.filename or ""), f"{error.strerror}.", remedy)
    message = redact_secrets(first_line(error))
    return ErrorReport(BUG, "raylm", f"{type(error).__name__}: {message.rstrip('.')}.", "See the traceback in the log.")

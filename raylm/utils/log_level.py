"""Reads RAYLM_LOG_LEVEL, which `--verbose` sets to debug. console/log_setup.py applies it."""

import logging
import os

from raylm.errors import ConfigError, suggest_name

LEVEL_VARIABLE = "RAYLM_LOG_LEVEL"
_LEVELS = {"debug": logging.DEBUG, "info": logging.INFO, "warning": logging.WARNING, "error": logging.ERROR}


def read_log_level() -> int:
    """Returns the console's log level, or NOTSET. Raises ConfigError for an unknown level."""
    name = os.environ.get(LEVEL_VARIABLE, "").lower()
    if name and name not in _LEVELS:
        raise ConfigError(LEVEL_VARIABLE, f"{name!r} is not a log level.", suggest_name(name, _LEVELS))
    return _LEVELS.get(name, logging.NOTSET)


def is_verbose() -> bool:
    """Returns whether the user has asked for debug messages."""
    return os.environ.get(LEVEL_VARIABLE, "").lower() == "debug"


def choose_log_level(usual: int) -> int:
    """Returns a logger's usual level, or DEBUG if the user has asked for it."""
    return logging.DEBUG if is_verbose() else usual

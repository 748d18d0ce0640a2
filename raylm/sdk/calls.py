"""What every function of the Python API does before its own work."""

import functools
import sys
from collections.abc import Callable
from typing import ParamSpec, TypeVar

from raylm.console.log_setup import set_up_logging
from raylm.utils.display import warn_once
from raylm.utils.silence import log_when_silent

Arguments = ParamSpec("Arguments")
ResultT = TypeVar("ResultT")


def shows_log(function: Callable[Arguments, ResultT]) -> Callable[Arguments, ResultT]:
    """Makes a function print raylm's log, and a line whenever it has been silent for a while."""

    @functools.wraps(function)
    def call(*arguments: Arguments.args, **options: Arguments.kwargs) -> ResultT:
        warn_once.cache_clear()
        set_up_logging()
        with log_when_silent():
            return function(*arguments, **options)

    return call


def api_function(function: Callable[Arguments, ResultT]) -> Callable[Arguments, ResultT]:
    """Makes a function show raylm's log, and first free the model that `raylm.chat` keeps loaded. Ray doesn't know
    about that model, so it would hand the same GPU memory to a worker or an engine."""

    @functools.wraps(function)
    def call(*arguments: Arguments.args, **options: Arguments.kwargs) -> ResultT:
        if chat := sys.modules.get("raylm.inference.chat"):  # importing it would slow down every command
            chat.free_chat_model()
        return function(*arguments, **options)

    return shows_log(call)

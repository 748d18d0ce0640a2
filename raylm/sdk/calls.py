"""What every function of the Python API does before its own work."""

import functools
import sys
from collections.abc import Callable

from raylm.utils.display import Arguments, ResultT, shows_log
from raylm.utils.heartbeat import log_heartbeats


def api_function(function: Callable[Arguments, ResultT]) -> Callable[Arguments, ResultT]:
    """Makes a function show raylm's log, and first free the model that `raylm.chat` keeps loaded. Ray doesn't know
    about that model, so it would hand the same GPU memory to a worker or an engine."""

    @functools.wraps(function)
    def call(*arguments: Arguments.args, **options: Arguments.kwargs) -> ResultT:
        if chat := sys.modules.get("raylm.inference.chat"):  # importing it would slow down every command
            chat.free_chat_model()
        with log_heartbeats():
            return function(*arguments, **options)

    return shows_log(call)

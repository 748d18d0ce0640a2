"""`raylm ui` without a cluster: uvicorn in a thread of this process.

With its own thread, the server also works in a notebook, whose event loop is already running, and uvicorn leaves the
handlers of signals unchanged.
"""

import asyncio
import logging
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import uvicorn

from raylm.config.ui import UiConfig
from raylm.errors import ServingError
from raylm.serving.middleware.api_keys import ApiKey
from raylm.ui.app import create_app
from raylm.ui.server.guard import AccessGuard
from raylm.utils.sockets import bind_port
from raylm.utils.urls import make_local_url

_GRACE_S = 2
"""Seconds that open requests, such as streams, have to finish when the server stops."""


@contextmanager
def run_locally(config: UiConfig, key: ApiKey) -> Iterator[tuple[str, Callable[[], bool]]]:
    """Yields the URL of the page, and a function that returns whether it still runs. Raises ServingError."""
    url = make_local_url(config.host, config.port, has_tls=config.tls_cert_file is not None)
    logging.getLogger("uvicorn.error").addFilter(_is_not_cancellation)
    with bind_port(config.host, config.port) as listener:
        settings = uvicorn.Config(
            AccessGuard(create_app(config), config, key),
            log_config=None,
            log_level=logging.WARNING,
            access_log=False,
            lifespan="on",
            ws="none",
            timeout_graceful_shutdown=_GRACE_S,
            ssl_certfile=config.tls_cert_file,
            ssl_keyfile=config.tls_key_file,
        )
        server = uvicorn.Server(settings)
        thread = threading.Thread(target=server.run, args=([listener],), name="raylm-ui", daemon=True)
        thread.start()
        try:
            while not server.started:
                if not thread.is_alive():
                    raise ServingError(url, "did not start.", "The log above has the reason.")
                time.sleep(0.01)
            yield url, thread.is_alive
        finally:
            server.should_exit = True
            thread.join()


def _is_not_cancellation(record: logging.LogRecord) -> bool:
    """Hides the tracebacks of the requests that uvicorn cancels when it stops. It also logs their number."""
    return not (record.exc_info and isinstance(record.exc_info[1], asyncio.CancelledError))

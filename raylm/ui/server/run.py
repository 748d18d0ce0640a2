"""Implements `raylm.serve_ui`, which runs the web UI in uvicorn inside a `with` block.

The server gets its own thread, so it works in notebooks, where an event loop is already running, and uvicorn leaves
signal handlers alone.
"""

import asyncio
import logging
import os
import re
import secrets
import stat
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import quote

import uvicorn

from raylm.cluster.connection import connect_to_ray, is_connected, would_start_ray
from raylm.cluster.ray_internals import has_started_ray
from raylm.cluster.ray_jobs import check_outlasts_job
from raylm.config.ui import UiConfig
from raylm.errors import ClusterError, ConfigError, ServingError
from raylm.serving.middleware.api_keys import make_single_key
from raylm.serving.processes import clean_up_processes
from raylm.storage.urls import LOOPBACK, make_local_url
from raylm.ui.app import create_app
from raylm.ui.server.guard import AccessGuard
from raylm.utils.display import ReadableResult
from raylm.utils.sockets import bind_port

logger = logging.getLogger(__name__)

_POLL_S = 2.0
_GRACE_S = 2
"""Seconds that open requests, such as streams, have to finish when the server stops."""
_MIN_LENGTH = 32
_MIN_DIFFERENT_CHARACTERS = 8
_BEARER_TOKEN = re.compile(r"[A-Za-z0-9._~+/-]+=*")  # RFC 6750, section 2.1


@dataclass(frozen=True, slots=True)
class UiEndpoint(ReadableResult):
    """A running web UI. Printing it doesn't reveal the token.

    Example:
        with raylm.serve_ui("runs") as page:
            print(page.login_url)
            page.wait()
    """

    url: str
    """`http://HOST:PORT`. OpenAI clients use `url + "/v1"`."""
    folder: str
    """Absolute path of the runs folder."""
    token: str = field(repr=False)
    """The access token, which OpenAI clients use as their API key."""
    _is_running: Callable[[], bool] = field(repr=False)

    @property
    def login_url(self) -> str:
        """URL to open in a browser. It carries the token in the fragment, which browsers never send."""
        return f"{self.url}/#token={quote(self.token, safe='')}"

    def wait(self) -> None:
        """Blocks until interrupted. Raises ServingError if the server ends."""
        while self._is_running():
            time.sleep(_POLL_S)
        raise ServingError(self.url, "is no longer served: the server has stopped.")


@contextmanager
def run_ui(config: UiConfig) -> Iterator[UiEndpoint]:
    """Serves the web UI until the block exits, including on Ctrl-C or SIGTERM. Training runs keep going.

    Raises:
        ConfigError: The folder or the token can't be used.
        RunDirError: The run directory can't be used.
        ClusterError: The cluster is unreachable.
        ServingError: The server can't start.
    """
    _prepare_folder(config)
    if config.tls_cert_file and config.tls_key_file:
        from raylm.serving.checks import check_tls

        check_tls(config.tls_cert_file, config.tls_key_file)
    elif config.host not in LOOPBACK:
        logger.warning(
            "host %s has no TLS, so anyone on the network can read the token: set tls_cert_file", config.host
        )
    token = load_token(config.token_file)
    # clean_up_processes is only for its handler of SIGTERM. No process is recorded, so none is killed.
    with (
        clean_up_processes(),
        _connect_to_cluster(config.cluster_address) as address,
        _run_uvicorn(config.replace({"cluster_address": address}), token) as endpoint,
    ):
        yield endpoint


def load_token(file: str | None) -> str:
    """Returns the token from a file, or a new one. A missing file is created with owner-only permissions.

    No environment variable sets it, because runs would inherit that, and Ray logs each job's variables.

    Raises:
        ConfigError: The file cannot be used or its token is weak. The message does not contain the token.
    """
    if file is None:
        return _generate_token()
    path = Path(file)
    where = f"token_file {file}"
    try:
        if not path.exists():
            with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as stream:
                stream.write(f"{_generate_token()}\n")
        token = path.read_text(encoding="utf-8-sig", errors="replace").strip()
    except OSError as error:
        raise ConfigError(where, f"cannot be used: {error.strerror}.", "Choose a file in an existing folder.") from None
    remedy = "Choose a new file name, and raylm will write a random token to it."
    if len(token) < _MIN_LENGTH or len(set(token)) < _MIN_DIFFERENT_CHARACTERS:
        raise ConfigError(where, f"has a weak token: it needs at least {_MIN_LENGTH} random characters.", remedy)
    if not _BEARER_TOKEN.fullmatch(token):
        raise ConfigError(where, "must contain only the token: letters, digits and . _ ~ + / -", remedy)
    if path.stat().st_mode & stat.S_IROTH:  # not an error, because Kubernetes mounts secrets with this mode
        logger.warning("%s can be read by all users. Run: chmod 600 %s", where, file)
    return token


@contextmanager
def _connect_to_cluster(address: str | None) -> Iterator[str | None]:
    """Yields the address of the cluster that runs are submitted to, or None if they are local processes."""
    if not _has_cluster(address):
        yield None
        return
    with connect_to_ray(address, num_cpus=0) as ray:
        yield ray.get_runtime_context().gcs_address


@contextmanager
def _run_uvicorn(config: UiConfig, token: str) -> Iterator[UiEndpoint]:
    """Runs the server in a thread and yields its endpoint once it accepts requests.

    Raises:
        ServingError: The address can't be bound, or uvicorn exits during startup.
    """
    url = make_local_url(config.host, config.port, has_tls=config.tls_cert_file is not None)
    logging.getLogger("uvicorn.error").addFilter(_is_not_cancellation)
    with bind_port(config.host, config.port) as listener:
        settings = uvicorn.Config(
            AccessGuard(create_app(config), config, make_single_key(token)),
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
                    raise ServingError(url, "did not start.", "See the log above for details.")
                time.sleep(0.01)
            yield UiEndpoint(url, config.folder, token, thread.is_alive)
        finally:
            server.should_exit = True
            thread.join()


def _is_not_cancellation(record: logging.LogRecord) -> bool:
    """Hides the tracebacks of requests that uvicorn 0.54 cancels when it stops, until it logs only their number."""
    return not (record.exc_info and isinstance(record.exc_info[1], asyncio.CancelledError))


def _prepare_folder(config: UiConfig) -> None:
    """Creates the folder unless `read_only` is set. Raises ConfigError or RunDirError if it cannot be used."""
    folder = Path(config.folder)
    remedy = "Pass the folder that contains your runs."
    if os.path.isfile(folder):
        raise ConfigError(config.folder, "is a file.", remedy)
    if not config.read_only:
        check_outlasts_job(folder, "folder")
        try:
            folder.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise ConfigError(config.folder, f"cannot be created: {error.strerror}.", remedy) from None
        if not os.access(folder, os.W_OK):
            raise ConfigError(config.folder, "cannot be written.", "Use --read-only, or another folder.")
    if not os.access(folder, os.R_OK | os.X_OK):
        raise ConfigError(config.folder, "does not exist, or cannot be read.", remedy)


def _has_cluster(address: str | None) -> bool:
    """Returns whether runs go to a cluster. A Ray that this process starts is none, because runs would end with this
    process.

    Raises:
        ClusterError: Such a Ray prevents the connection to the cluster at `address`.
    """
    if not is_connected():
        return not would_start_ray(address)
    if not has_started_ray():
        return address != "local"
    if address not in (None, "auto", "local"):
        problem = "cannot be used, because this process has already started its own Ray instance."
        raise ClusterError(f"Ray cluster {address}", problem, "Call raylm.connect(address) before other functions.")
    return False


def _generate_token() -> str:
    return secrets.token_urlsafe(32)

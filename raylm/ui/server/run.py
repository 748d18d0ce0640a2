"""`raylm.serve_ui`: runs the page for the duration of a block."""

import logging
import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import quote

from raylm.config.ui import UiConfig
from raylm.errors import ClusterError, ConfigError, ServingError
from raylm.serving.middleware.api_keys import make_single_key
from raylm.serving.processes import clean_up_processes
from raylm.ui.server.local import run_locally
from raylm.ui.server.tokens import load_token
from raylm.utils.cluster import is_local
from raylm.utils.display import ReadableResult
from raylm.utils.ray_internals import has_started_ray
from raylm.utils.ray_jobs import check_outlasts_job
from raylm.utils.urls import LOOPBACK

logger = logging.getLogger(__name__)

_POLL_S = 2.0


@dataclass(frozen=True, slots=True)
class UiEndpoint(ReadableResult):
    """A running `raylm ui`. `print` does not show its token.

    Example:
        with raylm.serve_ui("runs") as page:
            print(page.login_url)
            page.wait()
    """

    url: str
    """`http://HOST:PORT`, on a cluster followed by the route prefix. OpenAI clients use `url + "/v1"`."""
    folder: str
    """Absolute path of the folder with the runs."""
    token: str = field(repr=False)
    """The API key of OpenAI clients."""
    _is_running: Callable[[], bool] = field(repr=False)

    @property
    def login_url(self) -> str:
        """Address for a browser. It contains the token, in the part that a browser does not send."""
        return f"{self.url}/#token={quote(self.token, safe='')}"

    def wait(self) -> None:
        """Blocks until interrupted. Raises ServingError if the server ends, or its Serve application is deleted."""
        while self._is_running():
            time.sleep(_POLL_S)
        raise ServingError(self.url, "is no longer served: the application was deleted or has failed.")


@contextmanager
def run_ui(config: UiConfig) -> Iterator[UiEndpoint]:
    """Serves the page until the block ends, which ctrl-c and SIGTERM cause too. Runs that it has started continue.

    Raises ConfigError, RunDirError, ClusterError or ServingError.
    """
    _prepare_folder(config)
    if config.tls_cert_file and config.tls_key_file:
        from raylm.serving.checks import check_tls

        check_tls(config.tls_cert_file, config.tls_key_file)
    elif config.host not in LOOPBACK:
        logger.warning("host %s has no TLS, so the network can read the token: set tls_cert_file", config.host)
    token = load_token(config.token_file)
    key = make_single_key(token)
    if _has_cluster(config.cluster_address):
        from raylm.ui.server.on_cluster import run_on_cluster

        server = run_on_cluster(config, key)
    else:
        server = run_locally(config.model_copy(update={"cluster_address": None}), key)
    # Only for its handler of SIGTERM. No process is recorded, so none is killed.
    with clean_up_processes(), server as (url, is_running):
        yield UiEndpoint(url, config.folder, token, is_running)


def _prepare_folder(config: UiConfig) -> None:
    """Creates the folder unless `read_only` is set. Raises ConfigError or RunDirError if it cannot be used."""
    folder = Path(config.folder)
    remedy = "Name the folder that contains the runs."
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
    """Returns whether the page runs on a cluster. A Ray that this process starts is none, because runs would end with
    this process. Raises ClusterError if such a Ray prevents the connection to the cluster at `address`."""
    ray = sys.modules.get("ray")  # if it is not imported, it is not connected
    if not (ray and ray.is_initialized()):
        return not is_local(address) and (address or os.environ.get("RAY_ADDRESS")) != "local"
    if not has_started_ray():
        return True
    if address not in (None, "auto", "local"):
        problem = "cannot be used, because this process has already started a Ray of its own."
        raise ClusterError(f"Ray cluster {address}", problem, "Call raylm.connect(address) before other functions.")
    return False

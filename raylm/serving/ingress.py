"""Sets up admission control in the deployment that clients reach: the gateway, or else the model's replicas."""

import asyncio

from starlette.middleware.cors import CORSMiddleware

from raylm.serving.middleware.access_log import open_replica_access_log
from raylm.serving.middleware.admission import AdmissionMiddleware, AdmissionSettings
from raylm.serving.middleware.asgi import App
from raylm.serving.middleware.metrics import make_request_counter
from raylm.serving.plan import warn_if_open
from raylm.serving.proxy import find_proxy
from raylm.storage.urls import ALL_INTERFACES, LOOPBACK


async def add_admission(app: App, admission: AdmissionSettings) -> App:
    """Wraps an app in admission control, and warns if other machines can use it without an API key.

    The warning is issued here because `serve run` and `serve deploy` don't know the host or the node's key any earlier.
    """
    if admission.access_log:
        open_replica_access_log()
    host = await asyncio.to_thread(_find_host)
    warn_if_open(admission, host)
    app = AdmissionMiddleware(app, admission, observe=make_request_counter(), on_all_interfaces=host in ALL_INTERFACES)
    # CORS goes outermost: preflight requests have no API key, and web pages must be able to read error responses.
    return CORSMiddleware(app, **admission.cors)


def _find_host() -> str:
    """Returns the address that Serve listens on, whoever started it."""
    import ray

    proxy = find_proxy() if ray.is_initialized() else None
    return proxy.host if proxy else LOOPBACK[0]

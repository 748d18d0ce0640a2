"""Sets up admission control in the deployment that clients reach: the gateway, or else the model's replicas."""

import asyncio
import logging

from starlette.middleware.cors import CORSMiddleware

from raylm.serving.middleware.access_log import open_replica_access_log
from raylm.serving.middleware.admission import AdmissionMiddleware, AdmissionSettings
from raylm.serving.middleware.asgi import App
from raylm.serving.middleware.metrics import make_request_counter
from raylm.serving.proxy import find_host
from raylm.storage.urls import ALL_INTERFACES, LOOPBACK

logger = logging.getLogger(__name__)


async def add_admission(app: App, admission: AdmissionSettings) -> App:
    """Wraps an app in admission control, and logs it if other machines can use it without an API key."""
    if admission.access_log:
        open_replica_access_log()
    host = await asyncio.to_thread(find_host)
    if not admission.keys and host not in LOOPBACK:
        logger.warning("host %s is reachable from other machines without an API key", host)
    app = AdmissionMiddleware(app, admission, observe=make_request_counter(), on_all_interfaces=host in ALL_INTERFACES)
    # CORS goes outermost: preflight requests have no API key, and web pages must be able to read error responses.
    return CORSMiddleware(app, **admission.cors)

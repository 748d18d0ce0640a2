"""Access control for the web UI. One ASGI middleware wraps every route, so new routes are protected by default.

The model servers' `AdmissionMiddleware` isn't used because it reads each body into memory, and uploads are large.
"""

from dataclasses import dataclass

from starlette.datastructures import Headers, MutableHeaders
from starlette.exceptions import HTTPException
from starlette.responses import Response

from raylm.config.serving import LimitsConfig
from raylm.config.ui import UiConfig
from raylm.serving.middleware.api_keys import ApiKey, find_key
from raylm.serving.middleware.asgi import App, Message, Receive, Scope, Send
from raylm.serving.middleware.hosts import describe_host_problem
from raylm.storage.urls import ALL_INTERFACES
from raylm.ui.errors import make_error_response

_OPEN_REQUESTS = (("GET", "/"), ("GET", "/plotly.min.js"))
"""Methods and routes that need no token. A browser sends none when it loads a page, and they contain no data."""
_CHAT_REQUEST = ("POST", "/chat/reply")
_UPLOAD_REQUEST = ("POST", "/v1/files")
_FORM_BYTES = 1024
"""Space for the parts of an upload other than the file's content."""
_HEADERS = {
    "x-content-type-options": "nosniff",
    "referrer-policy": "no-referrer",
    "cross-origin-opener-policy": "same-origin",
    "cross-origin-resource-policy": "same-origin",
}
_PAGE_POLICY = (
    "frame-ancestors 'none'"  # the page contains the rest of its policy, but this part works only as a header
)
_DATA_POLICY = f"default-src 'none'; sandbox; {_PAGE_POLICY}"


@dataclass(frozen=True, slots=True)
class _BodyLimit:
    """The maximum request body size, and the error message for exceeding it."""

    max_bytes: int
    refusal: str


_DEFAULT_LIMIT = _BodyLimit(2**20, "The request body is larger than 1 MiB.")


class AccessGuard:
    """Rejects requests with a foreign host or origin, no valid token or an oversized body, as well as writes in
    `read_only` mode. Adds security headers to every response.

    Args:
        key: The digest of the token.
    """

    def __init__(self, app: App, config: UiConfig, key: ApiKey) -> None:
        self._app = app
        self._config = config
        self._key = key
        self._upload_limit = _BodyLimit(
            int(config.max_upload_mib * 2**20) + _FORM_BYTES,
            f"The file is larger than {config.max_upload_mib:g} MiB. The operator can raise max_upload_mib.",
        )
        limits = LimitsConfig()  # as in `raylm serve`, because chat messages can contain images
        refusal = f"The request body is larger than {limits.max_request_mib:g} MiB."
        self._chat_limit = _BodyLimit(limits.max_request_bytes, refusal)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "lifespan":
            await self._app(scope, receive, send)
            return
        if scope["type"] == "websocket":
            await send({"type": "websocket.close"})
            return
        route = scope["path"]
        request = (scope["method"], route)
        limit = self._choose_limit(request)
        send = _add_security_headers(send, _PAGE_POLICY if route == "/" else _DATA_POLICY)
        if refusal := self._find_refusal(request, Headers(scope=scope), limit):
            await refusal(scope, receive, send)
        else:
            await self._app(scope, _limit_body(receive, limit), send)

    def _choose_limit(self, request: tuple[str, str]) -> _BodyLimit:
        if request == _UPLOAD_REQUEST:
            return self._upload_limit
        return self._chat_limit if request == _CHAT_REQUEST else _DEFAULT_LIMIT

    def _find_refusal(self, request: tuple[str, str], headers: Headers, limit: _BodyLimit) -> Response | None:
        """Returns an error response if a request (method, route) isn't allowed, without reading its body."""
        if problem := _describe_address_problem(headers, self._config):
            return make_error_response(403, problem)
        authorization = headers.get("authorization", "").encode("latin-1")
        if request not in _OPEN_REQUESTS and find_key([self._key], authorization) is None:
            message = "The web UI token is missing or wrong. It changes on every restart unless token_file is set."
            return make_error_response(401, message, headers={"www-authenticate": 'Bearer realm="raylm ui"'})
        method, _ = request
        if self._config.read_only and method not in ("GET", "HEAD"):
            return make_error_response(
                403, "This web UI is read-only. The operator can restart it without --read-only."
            )
        length = headers.get("content-length", "")
        if length.isdecimal() and int(length) > limit.max_bytes:
            return make_error_response(413, limit.refusal)
        return None


def _limit_body(receive: Receive, limit: _BodyLimit) -> Receive:
    """Returns a `receive` that counts the bytes of the body, because a request need not declare its length."""
    num_bytes = 0

    async def receive_within_limit() -> Message:
        nonlocal num_bytes
        message = await receive()
        num_bytes += len(message.get("body", b""))
        if num_bytes > limit.max_bytes:
            raise HTTPException(413, limit.refusal)  # FastAPI would turn any other error into status 400
        return message

    return receive_within_limit


def _add_security_headers(send: Send, policy: str) -> Send:
    """Returns a `send` that adds the headers to a response. A route can allow caching with its own `Cache-Control`."""

    async def send_with_headers(message: Message) -> None:
        if message["type"] == "http.response.start":
            headers = MutableHeaders(scope=message)
            headers.update({**_HEADERS, "content-security-policy": policy})
            headers.setdefault("cache-control", "no-store")
        await send(message)

    return send_with_headers


def _describe_address_problem(headers: Headers, config: UiConfig) -> str | None:
    """Returns why a request is refused, and which setting would allow it. None if it is allowed.

    This keeps other websites in the user's browser out. Their pages, even on another port of this machine, send their
    own `Origin`, so it must match `Host` including the port.
    """
    allowed_hosts = (config.host.lower(), *config.allowed_hosts)
    if problem := describe_host_problem(headers, allowed_hosts, any_interface=config.host in ALL_INTERFACES):
        return problem
    host = headers["host"].lower()
    # Both schemes, because a reverse proxy may add TLS. Clients other than browsers send no origin.
    allowed_origins = (f"http://{host}", f"https://{host}", *config.allowed_origins)
    for origin in headers.getlist("origin"):
        if origin.lower() not in allowed_origins:
            return (
                f"The origin {origin} is not allowed. If it's your reverse proxy's address, add it to allowed_origins."
            )
    return None

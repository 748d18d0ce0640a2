"""Sends requests to a model server, either attached or started by the web UI.

Client headers and addresses are never passed on, and redirects and proxies aren't followed. Each request gets its own
HTTP client, so nothing stays open at shutdown and closing it aborts generation. That costs one connection per request.
"""

import os
import re
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import cache
from typing import Literal

import httpx
from pydantic import BaseModel, ConfigDict, ValidationError
from starlette.responses import Response

from raylm.config.ui import UiConfig
from raylm.engines.generation.client import find_key_variable
from raylm.errors import ConfigError, ServingError, first_line
from raylm.serving.middleware.api_keys import read_api_key
from raylm.serving.middleware.asgi import Receive, Scope, Send, make_error_body, run_while_connected, send_json
from raylm.storage.urls import LOOPBACK

_LIST_TIMEOUT = httpx.Timeout(15.0, connect=3.0)
"""Longer than a gateway waits for the lists of its engines."""
_FORWARD_TIMEOUT = httpx.Timeout(None, connect=10.0)
"""A response can take any time, for example if its model has no replica yet. The client decides how long it waits."""
_EVENT_STREAM = "text/event-stream"


class ListedModel(BaseModel):
    """An entry of a server's `/v1/models`. Its other fields are kept."""

    model_config = ConfigDict(extra="allow")

    id: str
    root: str | None = None
    """Path or Hub ID of a model."""
    parent: str | None = None
    """Name of an adapter's base model."""


class _ModelListing(BaseModel):
    data: list[ListedModel]


def create_servers(config: UiConfig) -> list["ChatServer"]:
    """Returns the configured servers without contacting them.

    Raises:
        ConfigError: There are several key files, but not exactly one per server.
        ServingError: A key file is unreadable or invalid.
    """
    files: list[str | None] = [*config.server_key_files] or [None]
    if len(files) == 1:
        files *= len(config.servers)
    if len(files) != len(config.servers):
        problem = "doesn't match the number of servers."
        raise ConfigError("server_key_files", problem, "Give one file for all servers, or one per server.")
    servers = [ChatServer(url, _read_key(url, file)) for url, file in zip(config.servers, files, strict=True)]
    return list({server.address: server for server in servers}.values())


class ChatServer:
    """An OpenAI-compatible server."""

    def __init__(self, url: str, api_key: str | None, *, run_name: str | None = None) -> None:
        """Raises ConfigError for an invalid key."""
        if api_key and not re.fullmatch(r"[!-~]+", api_key):  # the error of httpx would quote the key
            raise ConfigError("server_key_files", f"the key for {url} has spaces, or is not ASCII.", "Check the key.")
        self.url = url.rstrip("/").removesuffix("/v1")
        self.address = self.url.partition("://")[2]
        """The URL without its scheme, which distinguishes models of the same name."""
        self.run_name = run_name
        """The run for which the web UI has started this server. None for an attached server."""
        self.known_names: frozenset[str] = frozenset()
        """The model names the server last listed, kept while it's unreachable."""
        self._headers = {"content-type": "application/json"}
        if api_key:
            self._headers["authorization"] = f"Bearer {api_key}"

    async def list_models(self) -> list[ListedModel]:
        """Returns the server's models and adapters.

        Raises:
            ServingError: The server is unreachable, rejects the API key, or doesn't respond with a model list.
        """
        async with self._request("GET", "models", _LIST_TIMEOUT) as response:
            body = await response.aread()
        try:
            models = _ModelListing.model_validate_json(body).data
        except ValidationError:
            problem = f"answered /v1/models with status {response.status_code} and no model list."
            raise ServingError(self.url, problem, "Check the route prefix in the URL.") from None
        self.known_names = frozenset(model.id for model in models)
        return models

    async def forward_chat(self, send: Send, body: str) -> None:
        """Sends a chat request and relays its response. A failure becomes status 502, or a stream's last event."""
        is_streaming = False
        try:
            async with self._request("POST", "chat/completions", _FORWARD_TIMEOUT, body) as response:
                media_type = response.headers.get("content-type", "").partition(";")[0]
                if media_type == _EVENT_STREAM:
                    is_streaming = True
                    await _send_events(send, response)
                elif media_type == "application/json":
                    headers = [header for header in response.headers.raw if header[0].lower() == b"retry-after"]
                    await send_json(send, response.status_code, await response.aread(), headers)
                else:
                    raise ServingError(self.url, f"responded with status {response.status_code} and no JSON.")
        except ServingError as error:
            message = make_error_body(str(error), "server_error", 502)
            if is_streaming:
                await send({"type": "http.response.body", "body": b"data: " + message + b"\n\n"})
            else:
                await send_json(send, 502, message)

    @asynccontextmanager
    async def _request(
        self, method: str, route: str, timeout: httpx.Timeout, body: str | None = None
    ) -> AsyncIterator[httpx.Response]:
        """Yields a response whose body is not read yet. Raises ServingError, even while the block reads it."""
        url = httpx.URL(f"{self.url}/v1/{route}")
        client = httpx.AsyncClient(verify=_load_certificates(url.scheme, url.host), timeout=timeout, trust_env=False)
        try:
            async with client, client.stream(method, url, content=body, headers=self._headers) as response:
                if response.status_code == 401:  # clients would take this status for a wrong token of raylm ui
                    remedy = "Start raylm ui with server_key_files=FILE, where FILE holds this server's key."
                    raise ServingError(self.url, "requires a valid API key.", remedy)
                if response.is_redirect:
                    raise ServingError(self.url, "responded with a redirect.", "Set servers to its final URL.")
                yield response
        except httpx.HTTPError as error:
            problem = f"isn't responding: {first_line(error).rstrip('.')}."
            raise ServingError(self.url, problem, "Check that the server is running.") from None


class ForwardedResponse(Response):
    """A server's response to a chat request. The request is aborted if the client disconnects.

    Starlette's StreamingResponse would need the status in advance, so it could not abort a request that waits for it.
    """

    def __init__(self, server: ChatServer, body: str) -> None:
        super().__init__()
        self._server = server
        self._request_body = body

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        await run_while_connected(self._server.forward_chat(send, self._request_body), receive)


def _read_key(url: str, file: str | None) -> str | None:
    return os.environ.get(find_key_variable(url) or "") if file is None else read_api_key(file)


async def _send_events(send: Send, response: httpx.Response) -> None:
    """Passes on a stream in complete lines, so that an error can follow as a valid event."""
    headers = [(b"content-type", _EVENT_STREAM.encode()), (b"cache-control", b"no-cache")]
    await send({"type": "http.response.start", "status": response.status_code, "headers": headers})
    incomplete = b""
    async for chunk in response.aiter_bytes():
        lines, newline, incomplete = (incomplete + chunk).rpartition(b"\n")
        await send({"type": "http.response.body", "body": lines + newline, "more_body": True})
    await send({"type": "http.response.body", "body": incomplete})


@cache
def _load_certificates(scheme: str, host: str) -> ssl.SSLContext | Literal[False]:
    """Returns `verify` for httpx. A server on this machine has a certificate for its public name."""
    return httpx.create_ssl_context() if scheme == "https" and host not in LOOPBACK else False

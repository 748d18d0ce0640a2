"""Each rule of access, with attempts to break it."""

import asyncio
import socket
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import httpx
import pytest
from fastapi import FastAPI, UploadFile
from pydantic import BaseModel

from raylm.config.ui import UiConfig
from raylm.serving.middleware.api_keys import make_single_key
from raylm.serving.middleware.asgi import Message
from raylm.ui.app import create_app
from raylm.ui.errors import add_error_handlers
from raylm.ui.server.guard import AccessGuard

TOKEN = "k3JvX9qLm2Zt8RbW5nYc7HdF4sGa6UeP"
BEARER = {"authorization": f"Bearer {TOKEN}"}


class Job(BaseModel):
    model: str
    epochs: list[int] = []


APP = FastAPI()
add_error_handlers(APP)


@APP.get("/")
@APP.get("/plotly.min.js")
@APP.get("/views/runs")
@APP.post("/chat/reply")
@APP.delete("/chat/reply")
def respond() -> str:
    return "ok"


@APP.post("/v1/files")
def upload(file: UploadFile) -> int | None:
    return file.size


@APP.post("/jobs")
def create_job(job: Job) -> None:
    raise KeyError("/secret/path")


def send(
    method: str, path: str, settings: dict[str, Any] | None = None, app: FastAPI = APP, **options: Any
) -> httpx.Response:
    guard = AccessGuard(app, UiConfig(**(settings or {})), make_single_key(TOKEN))
    transport = httpx.ASGITransport(guard, raise_app_exceptions=False)
    client = httpx.AsyncClient(transport=transport, base_url="http://127.0.0.1:8300")
    return asyncio.run(client.request(method, path, **options))


def read_error(response: httpx.Response) -> tuple[int, str]:
    return response.status_code, response.json()["error"]["message"]


def test_every_route_of_the_real_application_needs_the_token(tmp_path: Path) -> None:
    app = create_app(UiConfig(folder=str(tmp_path)))
    paths = {*app.openapi()["paths"], "/", "/plotly.min.js", "/openapi.json", "/health", "/views/runs", "/absent"}
    paths |= {"/chat/reply", "/commands/chat/start"}
    open_requests = [
        (method, path)
        for path in sorted(paths)
        for method in ("GET", "HEAD", "POST", "DELETE", "OPTIONS")
        if send(method, path, app=app).status_code != 401
    ]
    assert open_requests == [("GET", "/"), ("GET", "/plotly.min.js")]
    assert send("GET", "/openapi.json", app=app, headers=BEARER).status_code == 200


@pytest.mark.parametrize(
    ("path", "headers"),
    [
        ("/views/runs", {"authorization": f"Bearer {TOKEN[:-1]}"}),
        ("/views/runs", {"authorization": f"Bearer {TOKEN}x"}),
        ("/views/runs", {"authorization": "Bearer "}),
        ("/views/runs", {"authorization": f"Basic {TOKEN}"}),
        ("/views/runs", {"authorization": b"Bearer \xff"}),
        ("/views/runs", {"authorization": f"Bearer {make_single_key(TOKEN).digest.hex()}"}),
        ("/views/runs", {"cookie": f"token={TOKEN}"}),
        (f"/views/runs?token={TOKEN}", {}),
        ("/plotly.min.js/%2e%2e/views/runs", {}),
        ("/views/plotly.min.js", {}),
        ("/views/runs", {"host": "localhost:1"}),
    ],
)
def test_nothing_replaces_the_token(path: str, headers: dict[str, Any]) -> None:
    status, message = read_error(send("GET", path, headers=headers))
    assert status == 401
    assert TOKEN[:8] not in message


def test_websockets_do_not_reach_the_application() -> None:
    sent: list[Message] = []

    async def record(message: Message) -> None:
        sent.append(message)

    guard = AccessGuard(APP, UiConfig(), make_single_key(TOKEN))
    asyncio.run(guard({"type": "websocket"}, asyncio.Queue[Message]().get, record))
    assert sent == [{"type": "websocket.close"}]


@pytest.mark.parametrize(
    ("settings", "allowed", "refused"),
    [
        ({}, "localhost:9000", "rebound.example:8300"),  # an SSH tunnel, and DNS rebinding
        ({}, "LOCALHOST", "localhost.evil.example"),
        ({}, "127.0.0.1", "127.0.0.1.evil.example"),
        ({}, "[::1]:8300", "[fe80::1]:8300"),
        ({}, "127.0.0.1:8300", "10.0.0.5:8300"),
        ({"host": "10.0.0.5"}, "10.0.0.5:8300", "10.0.0.6:8300"),
        ({"host": "0.0.0.0"}, "10.0.0.5:8300", "10.0.0.5.evil.example"),
        ({"host": "::"}, socket.gethostname(), "evil.example"),
        ({"allowed_hosts": "UI.example.com"}, "ui.example.com:8443", "x.ui.example.com"),
        ({"allowed_hosts": "fe80::1"}, "[fe80::1]", "[fe80::2]"),
    ],
)
def test_only_the_operators_hosts_are_allowed(settings: dict[str, Any], allowed: str, refused: str) -> None:
    assert send("GET", "/views/runs", settings, headers={**BEARER, "host": allowed}).status_code == 200
    for path in ("/", "/views/runs"):
        headers = {**BEARER, "host": refused, "x-forwarded-host": allowed}
        status, message = read_error(send("GET", path, settings, headers=headers))
        assert status == 403
        assert "allowed_hosts=" in message


@pytest.mark.parametrize(
    "hosts", [[""], ["localhost", "evil.example"], ["evil.example@localhost"], ["localhost:1@evil"], ["localhost/?"]]
)
def test_a_malformed_host_is_refused(hosts: list[str]) -> None:
    response = send("GET", "/", headers=[("host", host) for host in hosts])
    assert read_error(response) == (403, "The request needs one valid Host header.")


@pytest.mark.parametrize(
    ("host", "allowed", "refused"),
    [
        ("localhost:9000", "http://localhost:9000", "http://localhost:8888"),
        ("localhost:9000", "http://localhost:9000", "http://localhost:90001"),
        ("localhost:9000", "http://localhost:9000", "null"),
        ("localhost:9000", "http://localhost:9000", ""),
        ("[::1]:8300", "http://[::1]:8300", "http://[::1]"),
        ("ui.example.com", "https://ui.example.com", "https://ui.example.com:8443"),  # a proxy that keeps Host
        ("127.0.0.1:8300", "https://proxy.example", "http://proxy.example"),  # a proxy that replaces it
        ("127.0.0.1:8300", "https://proxy.example", "https://proxy.example.evil.example"),
    ],
)
def test_only_the_pages_own_origin_is_allowed(host: str, allowed: str, refused: str) -> None:
    settings = {"allowed_hosts": "ui.example.com", "allowed_origins": "https://Proxy.example:443/"}
    headers = {**BEARER, "host": host}
    assert send("POST", "/chat/reply", settings, headers={**headers, "origin": allowed}).status_code == 200
    for method in ("POST", "OPTIONS"):
        status, message = read_error(send(method, "/chat/reply", settings, headers={**headers, "origin": refused}))
        assert status == 403
        assert "allowed_origins" in message


@pytest.mark.parametrize(
    ("method", "path", "status"),
    [
        ("GET", "/views/runs", 200),
        ("POST", "/chat/reply", 403),
        ("DELETE", "/chat/reply", 403),
        ("POST", "/jobs", 403),
        ("PATCH", "/a-future-route", 403),
    ],
)
def test_read_only_allows_only_reading(method: str, path: str, status: int) -> None:
    assert send(method, path, {"read_only": True}, headers=BEARER).status_code == status


def test_a_file_may_have_the_size_of_the_limit() -> None:
    settings = {"max_upload_mib": 1}
    assert send("POST", "/v1/files", settings, headers=BEARER, files={"file": bytes(2**20)}).json() == 2**20
    response = send("POST", "/v1/files", settings, headers=BEARER, files={"file": bytes(2**20 + 1024)})
    assert read_error(response) == (413, "The file is larger than 1 MiB. The operator can raise max_upload_mib.")


@pytest.mark.parametrize(
    ("path", "headers", "status", "expected_mib"),
    [
        ("/v1/files", BEARER, 413, 21),
        ("/v1/files", {**BEARER, "content-length": "10"}, 413, 21),
        ("/v1/files", {**BEARER, "content-length": str(2**30)}, 413, 0),
        ("/v1/files", {"content-length": str(2**30)}, 401, 0),
        ("/jobs", BEARER, 413, 1),
    ],
)
def test_an_endless_body_is_read_only_up_to_its_limit(
    path: str, headers: dict[str, str], status: int, expected_mib: int
) -> None:
    sent_mib = 0

    async def stream() -> AsyncIterator[bytes]:
        nonlocal sent_mib
        yield b'--b\r\ncontent-disposition: form-data; name="file"; filename="a"\r\n\r\n'
        while True:
            sent_mib += 1
            yield bytes(2**20)

    headers = {**headers, "content-type": "multipart/form-data; boundary=b"}
    response = send("POST", path, {"max_upload_mib": 20}, headers=headers, content=stream())
    assert read_error(response)[0] == status
    assert sent_mib == expected_mib


def test_only_the_page_may_run_scripts_and_nothing_may_be_framed() -> None:
    assert send("GET", "/").headers["content-security-policy"] == "frame-ancestors 'none'"
    view = send("GET", "/views/runs", headers=BEARER)
    refusal = send("GET", "/views/runs")
    bug = send("POST", "/jobs", headers=BEARER, json={"model": "m"})
    for response in (view, refusal, bug):
        assert response.headers["content-security-policy"] == "default-src 'none'; sandbox; frame-ancestors 'none'"
        assert response.headers["x-content-type-options"] == "nosniff"
        assert response.headers["cache-control"] == "no-store"


@pytest.mark.parametrize(
    ("method", "path", "body", "status", "message", "param"),
    [
        ("POST", "/jobs", "{}", 400, "model: Field required.", "model"),
        ("POST", "/jobs", '{"model": "m", "epochs": [null]}', 400, "epochs.0: Input should be a valid", "epochs.0"),
        ("POST", "/jobs", "", 400, "body: Field required.", "body"),
        ("POST", "/jobs", "{", 400, "The request body is not valid JSON.", None),
        ("GET", "/absent", "", 404, "GET /absent: Not Found", None),
        ("GET", "/jobs", "", 405, "GET /jobs: Method Not Allowed", None),
        ("POST", "/jobs", '{"model": "m"}', 500, "The request failed because of a bug in raylm.", None),
    ],
)
def test_errors_have_openais_format(
    method: str, path: str, body: str, status: int, message: str, param: str | None
) -> None:
    response = send(method, path, headers={**BEARER, "content-type": "application/json"}, content=body)
    error = response.json()["error"]
    assert (response.status_code, error["code"], error["param"]) == (status, status, param)
    assert error["message"].startswith(message)
    assert "secret" not in response.text

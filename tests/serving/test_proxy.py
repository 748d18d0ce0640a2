"""Serve and HAProxy with a small ASGI app in place of vLLM's: clients that disconnect before a response that is
not a stream."""

import socket
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from uuid import uuid4

import httpx
import pytest

from raylm.config.load import load_config
from raylm.config.serving import ServeConfig
from raylm.serving.application import _COMMON_OPTIONS
from raylm.serving.gateway.forward import EngineReplica
from raylm.serving.gateway.ingress import EngineRoute, Gateway
from raylm.serving.middleware.admission import AdmissionMiddleware, AdmissionSettings
from raylm.serving.proxy import run_proxy
from tests.ports import free_port
from tests.serving.admission_support import access_lines
from tests.waiting import wait_until

COUNT = 12


def classes(begun: Path) -> tuple[type, type, type]:
    """Returns a gateway, an engine for it, and a replica that clients reach directly. They are defined in a function,
    because workers cannot import tests/. begun: folder that gets a file for each request whose tokens have reached
    admission control."""

    def report_usage(inner: Any) -> Any:
        async def outer(scope: Any, receive: Any, send: Any) -> None:
            async def send_and_report(message: Any) -> None:
                await send(message)
                if message["type"] == "raylm.usage":
                    (begun / str(uuid4())).touch()

            await inner(scope, receive, send_and_report)

        return outer

    async def app(scope: Any, receive: Any, send: Any) -> None:
        """Reads a prompt of 3 tokens, and generates until the client disconnects."""
        if scope["type"] == "lifespan":
            while (await receive())["type"] != "lifespan.shutdown":
                await send({"type": "lifespan.startup.complete"})
            await send({"type": "lifespan.shutdown.complete"})
            return
        await receive()
        await send({"type": "raylm.usage", "model": "m", "prompt_tokens": 3, "completion_tokens": 1})
        while (await receive())["type"] != "http.disconnect":
            pass

    class ReportingGateway(Gateway):
        async def __serve_build_asgi_app__(self) -> Any:
            self._app = report_usage(self._app)
            return await super().__serve_build_asgi_app__()

    class Engine(EngineReplica):
        async def __init__(self) -> None:  # type: ignore[misc]
            self._app = app

        async def __del__(self) -> None:
            pass

        async def check_health(self) -> None:
            pass

    class Direct:
        async def __serve_build_asgi_app__(self) -> Any:
            from raylm.serving.middleware.access_log import open_replica_access_log

            open_replica_access_log()
            return AdmissionMiddleware(report_usage(app), AdmissionSettings())

    return ReportingGateway, Engine, Direct


@pytest.fixture(scope="module")
def begun(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("begun")


@pytest.fixture(scope="module")
def port(ray_cluster: Any, begun: Path, request: pytest.FixtureRequest) -> Iterator[int]:
    """Of a Serve with both shapes: the gateway at /, a replica without one at /direct."""
    from ray import serve

    host = getattr(request, "param", "127.0.0.1")
    config = load_config(ServeConfig, {"model": "m", "host": host, "port": free_port(), "proxy": "haproxy"})
    reporting, engine, direct = classes(begun)
    options: dict[str, Any] = {
        "ray_actor_options": {"num_cpus": 0},
        "graceful_shutdown_timeout_s": 1,
        **_COMMON_OPTIONS,
    }
    with run_proxy(config):
        bound = serve.deployment(engine, name="engine-m", **options).bind()
        gateway = serve.deployment(serve.ingress()(reporting), name="gateway", **options)
        routes = [EngineRoute("engine-m", ("m",))]
        serve.run(serve.deployment(serve.ingress()(direct), **options).bind(), name="direct", route_prefix="/direct")
        serve.run(gateway.bind(routes, {"engine-m": bound}, AdmissionSettings(), {}), name="raylm", route_prefix="/")
        yield config.port
        serve.delete("direct")
        serve.delete("raylm")


@pytest.mark.parametrize("path", ["/v1/completions", "/direct/v1/completions"])
@pytest.mark.parametrize("apart", [True, False])
def test_a_disconnect_before_a_complete_response_ends_the_request(
    port: int, begun: Path, path: str, apart: bool
) -> None:
    """apart: send head and body in separate packets, like most HTTP libraries."""
    body = b'{"model": "m"}'
    ids = {f"{path.split('/')[1]}-{port}-{apart}-{number}" for number in range(COUNT)}
    before = len(list(begun.iterdir()))
    connections = [socket.create_connection(("127.0.0.1", port)) for _ in ids]
    for connection, request_id in zip(connections, sorted(ids), strict=True):
        head = f"POST {path} HTTP/1.1\r\nHost: localhost\r\nX-Request-Id: {request_id}\r\n"
        head += f"Content-Length: {len(body)}\r\n\r\n"
        if apart:
            connection.sendall(head.encode())
            time.sleep(0.02)
            connection.sendall(body)
        else:
            connection.sendall(head.encode() + body)
    wait_until(lambda: len(list(begun.iterdir())) == before + COUNT, "all requests have begun")
    for connection in connections:
        connection.close()

    def ended() -> list[dict[str, Any]]:
        return [line for line in access_lines() if line["request_id"] in ids]

    wait_until(lambda: len(ended()) == COUNT, "all requests have ended", timeout_s=60)
    for line in ended():
        assert (line["status"], line["outcome"]) == (499, "disconnect")
        assert (line["prompt_tokens"], line["completion_tokens"]) == (3, 1)


@pytest.mark.parametrize("path", ["/", "/direct/"])
def test_a_server_without_a_key_refuses_a_rebound_name(port: int, path: str) -> None:
    with httpx.Client(base_url=f"http://127.0.0.1:{port}", trust_env=False, timeout=60) as client:
        assert client.get(path, headers={"host": "evil.example", "x-forwarded-host": "localhost"}).status_code == 403
        assert client.get(path).status_code == 200


@pytest.mark.parametrize("port", ["0.0.0.0"], indirect=True)
def test_a_server_on_all_interfaces_accepts_any_name(port: int) -> None:
    response = httpx.get(f"http://127.0.0.1:{port}", headers={"host": "gpu1.corp"}, trust_env=False, timeout=60)
    assert response.status_code == 200

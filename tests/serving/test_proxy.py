"""Serve and HAProxy with a small ASGI app in place of vLLM's: disconnects, chat affinity and the gateway's gRPC."""

import asyncio
import os
import signal
import socket
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from unittest import mock
from uuid import uuid4

import httpx
import psutil
import pytest

from raylm.cluster.placement import Node
from raylm.cluster.ray_internals import set_deployment_options
from raylm.config.load import load_config
from raylm.config.serving import ServeConfig
from raylm.errors import ServingError
from raylm.serving import proxy
from raylm.serving.application import _COMMON_OPTIONS, GRPC_ENVIRONMENT, _make_logging_config
from raylm.serving.gateway.forward import EngineReplica
from raylm.serving.gateway.ingress import EngineRoute, Gateway
from raylm.serving.middleware.admission import AdmissionMiddleware, AdmissionSettings
from raylm.serving.proxy import make_base_models_header, run_proxy
from tests.serving.admission_support import access_lines
from tests.serving.servers import PLAIN
from tests.support.ports import free_port
from tests.support.waiting import wait_until

COUNT = 12
BASE_NAMES = ("org/base:8b", "modèle")
CHAT = {"messages": [{"role": "user", "content": "hello"}]}
VARIABLES = {"http_proxy": "http://127.0.0.1:1", "no_proxy": "", **GRPC_ENVIRONMENT}  # gRPC must ignore the proxy
OPTIONS: dict[str, Any] = {
    "ray_actor_options": {"num_cpus": 0, "runtime_env": {"env_vars": VARIABLES}},
    "graceful_shutdown_timeout_s": 1,
    "logging_config": _make_logging_config(),
    **_COMMON_OPTIONS,
}


@pytest.fixture
def serve_start(monkeypatch: pytest.MonkeyPatch) -> mock.Mock:
    """Records how Serve would be started on a local Ray."""
    start = mock.Mock()
    monkeypatch.setattr("ray.serve.start", start)
    monkeypatch.setattr(proxy, "find_proxy", lambda: None)
    monkeypatch.setattr(proxy, "list_nodes", lambda: [Node({"CPU": 2})])
    monkeypatch.setattr(proxy, "list_other_nodes", list)
    monkeypatch.setattr(proxy, "call_on_nodes", lambda *_: [])
    monkeypatch.setattr(proxy, "uses_local_ray", lambda: True)
    monkeypatch.setattr(proxy, "shut_down_if_empty", lambda: True)
    return start


def test_serve_gets_the_address_and_the_certificate(serve_start: mock.Mock) -> None:
    number = free_port()
    config = ServeConfig(model="m", host="0.0.0.0", port=number, tls_cert_file="/c", tls_key_file="/k")
    with run_proxy(config) as started:
        assert started.make_url("/team") == f"https://127.0.0.1:{number}/team"
    expected = {"host": "0.0.0.0", "port": number, "ssl_certfile": "/c", "ssl_keyfile": "/k"}
    assert serve_start.call_args.kwargs["http_options"] == expected
    assert not Path(started.private_folder).exists()


@pytest.mark.parametrize(("chat_affinity", "is_autoscaled", "draining_s"), [(True, False, "0"), (False, True, "5")])
def test_haproxy_gets_the_affinity_and_drains_replicas_that_scale(
    serve_start: mock.Mock, chat_affinity: bool, is_autoscaled: bool, draining_s: str
) -> None:
    with run_proxy(ServeConfig(model="m", port=free_port(), chat_affinity=chat_affinity), is_autoscaled=is_autoscaled):
        variables = serve_start.call_args.kwargs["controller_options"]["runtime_env"]["env_vars"]
    assert ("balance hash" in "".join(variables.values())) == chat_affinity
    assert variables["RAY_SERVE_DIRECT_INGRESS_MIN_DRAINING_PERIOD_S"] == draining_s


def test_a_server_that_can_be_upgraded_drains_its_replicas(serve_start: mock.Mock) -> None:
    Path(proxy.start_proxy(ServeConfig(model="m", port=free_port()), detached=True).private_folder).rmdir()
    variables = serve_start.call_args.kwargs["controller_options"]["runtime_env"]["env_vars"]
    assert variables["RAY_SERVE_DIRECT_INGRESS_MIN_DRAINING_PERIOD_S"] == "5"


def test_a_certificate_is_not_ignored_on_a_running_serve(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(proxy, "find_proxy", lambda: proxy.HttpProxy("0.0.0.0", 8000, "running", has_tls=False))
    with pytest.raises(ServingError, match=r"^tls_cert_file"):
        proxy.start_proxy(ServeConfig(model="m", tls_cert_file="/c", tls_key_file="/k"), detached=True)


def classes(begun: Path) -> tuple[type, type, type]:
    """Returns a gateway, an engine for it, and a replica that clients reach directly. They are defined in a function,
    because workers cannot import tests/.

    Args:
        begun: Folder that gets a file for each request whose tokens have reached admission control.
    """

    def report_usage(inner: Any) -> Any:
        async def outer(scope: Any, receive: Any, send: Any) -> None:
            async def send_and_report(message: Any) -> None:
                await send(message)
                if message["type"] == "raylm.usage":
                    (begun / str(uuid4())).touch()

            await inner(scope, receive, send_and_report)

        return outer

    async def app(scope: Any, receive: Any, send: Any) -> None:
        """Reads a prompt of 3 tokens, and generates until the client disconnects.

        With ?echo, it responds with its process ID and the request's body. With ?stream, it keeps repeating the body.
        """
        if scope["type"] == "lifespan":
            while (await receive())["type"] != "lifespan.shutdown":
                await send({"type": "lifespan.startup.complete"})
            await send({"type": "lifespan.shutdown.complete"})
            return
        body = (await receive())["body"]
        if scope["query_string"]:
            headers = [(b"pid", b"%d" % os.getpid())]
            if scope["path"].startswith("/adapters"):
                headers.append(make_base_models_header(BASE_NAMES))
            await send({"type": "http.response.start", "status": 200, "headers": headers})
            disconnect = asyncio.ensure_future(receive())
            try:
                while scope["query_string"] == b"stream" and not disconnect.done():
                    await send({"type": "http.response.body", "body": body, "more_body": True})
                    await asyncio.sleep(0.01)
                await send({"type": "http.response.body", "body": body})
            finally:
                disconnect.cancel()
                if marker := dict(scope["headers"]).get(b"touch-at-end"):
                    Path(marker.decode()).touch()
            return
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


def deploy_gateway(begun: Path) -> None:
    """Deploys the gateway and its engine. Another call replaces only the engine."""
    from ray import serve

    reporting, engine, _ = classes(begun)
    bound = serve.deployment(engine, name="engine-m", **OPTIONS | {"graceful_shutdown_timeout_s": 30}).bind()
    gateway = serve.deployment(serve.ingress()(reporting), name="gateway", **OPTIONS)
    gateway = set_deployment_options(gateway, version="1")
    routes = [EngineRoute("engine-m", ("m",))]
    serve.run(gateway.bind(routes, {"engine-m": bound}, AdmissionSettings()), name="raylm", route_prefix="/")


@pytest.fixture(scope="module")
def begun(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("begun")


@pytest.fixture(scope="module")
def port(ray_cluster: Any, begun: Path, request: pytest.FixtureRequest) -> Iterator[int]:
    """Of a Serve with both shapes: the gateway at /, two replicas without one at /direct, and two that ask for
    routing by adapter at /adapters."""
    from ray import serve

    host = getattr(request, "param", "127.0.0.1")
    config = load_config(ServeConfig, {"model": "m", "host": host, "port": free_port(), "proxy": "haproxy"})
    *_, direct = classes(begun)
    with run_proxy(config):
        replicas = serve.deployment(serve.ingress()(direct), num_replicas=2, **OPTIONS)
        for name in ("direct", "adapters"):
            serve.run(replicas.bind(), name=name, route_prefix=f"/{name}")
        deploy_gateway(begun)
        yield config.port
        for name in ("direct", "adapters", "raylm"):
            serve.delete(name)


@pytest.mark.parametrize("path", ["/v1/completions", "/direct/v1/completions", "/direct/v1/chat/completions"])
@pytest.mark.parametrize("apart", [True, False])
def test_a_disconnect_before_a_complete_response_ends_the_request(
    port: int, begun: Path, path: str, apart: bool
) -> None:
    """apart: send head and body in separate packets, like most HTTP libraries."""
    body = b'{"model": "m"}'
    ids = {f"{path}-{port}-{apart}-{number}" for number in range(COUNT)}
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


@pytest.fixture
def client(port: int) -> Iterator[httpx.Client]:
    with httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=60, **PLAIN) as client:
        yield client


def find_replica(
    client: httpx.Client, body: dict[str, Any], route: str = "chat/completions", app: str = "direct"
) -> int:
    """Returns the process ID of the replica that answers."""
    response = client.post(f"/{app}/v1/{route}?echo", json=body).raise_for_status()
    assert not any(name.startswith("x-raylm") for name in response.headers)
    assert response.json() == body
    return int(response.headers["pid"])


@pytest.mark.parametrize(
    ("route", "system_bytes", "make_message"),
    [
        ("chat/completions", 10, lambda text: {"role": "user", "content": text}),
        ("chat/completions", 30_000, lambda text: {"content": text, "role": "user"}),
        ("chat/completions", 10, lambda text: {"role": "user", "content": text + "x" * 70_000}),
        ("messages", 10, lambda text: {"role": "user", "content": [{"type": "text", "text": text + '"}你'}]}),
        ("responses", 10, lambda text: {"role": "user", "content": text}),
    ],
)
def test_a_chat_returns_to_its_replica(client: httpx.Client, route: str, system_bytes: int, make_message: Any) -> None:
    field = "input" if route == "responses" else "messages"
    used = set()
    for chat in range(12):
        messages = [{"role": "system", "content": "s" * system_bytes}]
        replicas = set()
        for turn in range(3):
            messages.append(make_message(f"chat {chat}, turn {turn}"))
            replicas.add(find_replica(client, {"max_tokens": 10**turn, field: messages}, route))
            messages.append({"role": "assistant", "content": "yes"})
        assert len(replicas) == 1
        used |= replicas
    assert len(used) == 2


def test_other_requests_are_spread_over_the_replicas(client: httpx.Client) -> None:
    assert len({find_replica(client, {"prompt": "same"}, "completions") for _ in range(30)}) == 2


def list_replicas_of_chats(client: httpx.Client, model: str, app: str, text: str = "") -> list[int]:
    """Returns the replicas of 20 different chats. As with OpenAI's client, the model comes after the messages."""
    chats = [[{"role": "user", "content": f"chat {number}{text}"}] for number in range(20)]
    return [find_replica(client, {"messages": chat, "model": model}, app=app) for chat in chats]


def test_an_adapter_has_one_replica_under_both_names_and_on_every_route(client: httpx.Client) -> None:
    client.get("/adapters/health?echo")  # any response tells HAProxy
    used = set()
    for name in map(str, range(12)):
        replicas = set(list_replicas_of_chats(client, name, "adapters", ' with a "model": "other"'))
        replicas.add(find_replica(client, {"prompt": name, "model": f"org/base:8b:{name}"}, "completions", "adapters"))
        replicas.add(find_replica(client, {"model": name, "input": "x" * 70_000}, "responses", "adapters"))
        assert len(replicas) == 1
        used |= replicas
    assert len(used) == 2


@pytest.mark.parametrize(("app", "model"), [*(("adapters", name) for name in BASE_NAMES), ("direct", "other")])
def test_base_models_and_other_applications_keep_their_chat_affinity(
    client: httpx.Client, app: str, model: str
) -> None:
    client.get("/adapters/health?echo")
    replicas = list_replicas_of_chats(client, model, app)
    assert len(set(replicas)) == 2
    assert list_replicas_of_chats(client, model, app) == replicas


def test_a_chat_may_upload_slowly(client: httpx.Client) -> None:
    def upload() -> Iterator[bytes]:
        yield b'{"messages": '
        time.sleep(1.2)
        yield b"[]}"

    assert client.post("/direct/v1/chat/completions?echo", content=upload()).json() == {"messages": []}


def test_a_routed_chat_still_goes_through_admission_control(client: httpx.Client) -> None:
    response = client.post("/direct/v1/chat/completions?echo", json=CHAT, headers={"host": "evil.example"})
    assert response.status_code == 403


def test_the_gateway_forwards_more_than_grpc_does_by_default(client: httpx.Client) -> None:
    body = b"x" * 6 * 2**20
    assert len(client.post("/v1/embeddings?echo", content=body).content) == len(body)


@pytest.mark.parametrize("chunk_bytes", [10, 2**20])
def test_a_disconnect_ends_a_stream_behind_the_gateway(client: httpx.Client, tmp_path: Path, chunk_bytes: int) -> None:
    marker = tmp_path / "ended"
    headers = {"touch-at-end": str(marker)}
    with client.stream("POST", "/v1/completions?stream", content=b"x" * chunk_bytes, headers=headers):
        assert not marker.exists()
    wait_until(marker.exists, "the engine's request has ended", timeout_s=20)


def test_an_engine_refuses_grpc_calls_without_the_ray_token(client: httpx.Client) -> None:
    import grpc
    from ray._private.authentication.authentication_utils import is_token_auth_enabled

    if not is_token_auth_enabled():
        pytest.skip("this Ray version has no token by default: use the one that `make setup` installs")
    engine = psutil.Process(int(client.post("/v1/completions?echo").headers["pid"]))
    codes = set()
    for address in (entry.laddr for entry in engine.net_connections() if entry.status == psutil.CONN_LISTEN):
        with grpc.insecure_channel(f"localhost:{address.port}", [("grpc.enable_http_proxy", 0)]) as channel:
            codes.add(channel.unary_stream("/ray.serve.ASGIService/HandleRequestStreaming")(b"", timeout=60).code())
    assert codes - {grpc.StatusCode.UNIMPLEMENTED} == {grpc.StatusCode.UNAUTHENTICATED}  # the other port is Ray Core's


@pytest.mark.parametrize(("app", "body"), [("direct", CHAT), ("adapters", {"model": "popular"})])
def test_a_busy_replica_is_passed_over(client: httpx.Client, app: str, body: dict[str, Any]) -> None:
    with ExitStack() as stack:
        streams = [client.stream("POST", f"/{app}/v1/chat/completions?stream", json=body) for _ in range(12)]
        replicas = [stack.enter_context(stream).headers["pid"] for stream in streams]
    assert 6 < max(map(replicas.count, replicas)) <= 9


def test_a_dead_replica_is_passed_over(client: httpx.Client) -> None:
    dead = find_replica(client, CHAT)
    os.kill(dead, signal.SIGKILL)
    wait_until(lambda: not psutil.pid_exists(dead), "the replica has exited")
    assert find_replica(client, CHAT) != dead


@pytest.mark.slow
def test_replacing_the_engine_behind_a_gateway_loses_no_request(client: httpx.Client, begun: Path) -> None:
    def ask() -> str:
        response = client.post("/v1/completions?echo", content=b"x")
        assert (response.status_code, response.content) == (200, b"x")
        return response.headers["pid"]

    old = ask()
    with ThreadPoolExecutor(4) as pool:
        clients = [pool.submit(wait_until, lambda: ask() != old, "the engine is new", interval_s=0) for _ in range(4)]
        deploy_gateway(begun)
        assert all(future.result() for future in clients)


@pytest.mark.slow
def test_the_gateway_breaks_off_a_dead_engines_stream_and_waits_for_its_replacement(client: httpx.Client) -> None:
    with client.stream("POST", "/v1/completions?stream", content=b"x") as response:
        os.kill(int(response.headers["pid"]), signal.SIGKILL)
        with pytest.raises(httpx.TransportError, match=r"closed|reset"):
            response.read()
    assert client.post("/v1/completions?echo", content=b"x").content == b"x"


@pytest.mark.slow
@pytest.mark.parametrize("port", ["0.0.0.0"], indirect=True)
def test_a_server_on_all_interfaces_accepts_any_name(port: int) -> None:
    response = httpx.get(f"http://127.0.0.1:{port}", headers={"host": "gpu1.corp"}, trust_env=False, timeout=60)
    assert response.status_code == 200

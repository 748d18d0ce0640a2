"""The gateway's app without Ray, with small apps in place of the engines and a server that behaves like uvicorn.

The tests with `local` run the gateway and the replicas that a config leads to.
"""

import asyncio
import json
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from ray.exceptions import RayActorError

from raylm.config.serving import LimitsConfig
from raylm.serving.gateway import ingress as gateway_module
from raylm.serving.gateway.forward import stream_app_messages
from raylm.serving.gateway.ingress import EngineRoute, Gateway, GatewayApp, RoutedEngine
from raylm.serving.ingress import add_admission
from raylm.serving.middleware import access_log
from raylm.serving.middleware.admission import AdmissionMiddleware, AdmissionSettings
from raylm.serving.middleware.api_keys import ApiKey, hash_key
from raylm.serving.middleware.usage import UsageMiddleware, track_engine_requests
from raylm.serving.stored_plan import parse_plan
from tests.serving.in_process import LocalServer, make_plan, serve_in_process
from tests.serving.middleware.vllm_support import Engine
from tests.support.waiting import run_in_virtual_time

KEY = ApiKey("alice", hash_key("al1ce"), tokens_per_minute=1000)


class Handle:
    """Behaves like Serve's handle of `EngineReplica`, in this process."""

    def __init__(self, app: Any) -> None:
        self._app = app

    def options(self, **_: Any) -> "Handle":
        return self

    @property
    def handle(self) -> "Handle":
        return self

    def remote(self, request: Any) -> "Responses":
        return Responses(stream_app_messages(self._app, request))

    def broadcast(self, method: str, request: Any) -> "Handle":
        assert method == "fetch_body"
        self._request = request
        return self

    async def results_async(self, **_: Any) -> list[bytes]:
        messages = [message async for batch in stream_app_messages(self._app, self._request) for message in batch]
        return [b"".join(message.get("body", b"") for message in messages)]


class Sleeping(Handle):
    """The handle of a model without replicas."""

    async def results_async(self, **_: Any) -> list[bytes]:
        return []


class Responses:
    """The result of a call with `stream=True`. After `cancel`, there are no more items."""

    def __init__(self, messages: AsyncIterator[Any]) -> None:
        self._messages = messages

    def __aiter__(self) -> AsyncIterator[Any]:
        return self._messages

    def cancel(self) -> None:
        self.closing = asyncio.ensure_future(self._messages.aclose())  # type: ignore[attr-defined]


def gateway(*engines: tuple[str, Any]) -> Any:
    handles = [
        RoutedEngine(EngineRoute(f"engine-{name}", (name,)), app if isinstance(app, Handle) else Handle(app))
        for name, app in engines
    ]
    return GatewayApp(handles).build_starlette()


class Visit:
    """One request as uvicorn has it: once the response is complete, `receive` says that the client has gone."""

    def __init__(self, path: str, body: bytes = b"", *, method: str = "POST", key: str = "al1ce") -> None:
        headers = [(b"authorization", f"Bearer {key}".encode()), (b"content-length", str(len(body)).encode())]
        self.scope = {"type": "http", "method": method, "path": path, "query_string": b"", "headers": headers}
        self.sent: list[Any] = []
        self.over = asyncio.Event()
        self._bodies = [{"type": "http.request", "body": body, "more_body": False}]

    async def receive(self) -> Any:
        if self._bodies:
            return self._bodies.pop()
        await self.over.wait()
        return {"type": "http.disconnect"}

    async def send(self, message: Any) -> None:
        self.sent.append(message)
        if message["type"] == "http.response.body" and not message.get("more_body", False):
            self.over.set()

    async def made_of(self, app: Any) -> "Visit":
        await asyncio.wait_for(app(self.scope, self.receive, self.send), 20)
        return self

    @property
    def status(self) -> int:
        return int(self.sent[0]["status"])

    @property
    def body(self) -> bytes:
        return b"".join(message.get("body", b"") for message in self.sent)

    def header(self, name: bytes) -> str:
        return dict(self.sent[0]["headers"])[name].decode()


def ask(app: Any, path: str, body: bytes = b"", *, query: bytes = b"", **options: Any) -> Visit:
    async def steps() -> Visit:
        visit = Visit(path, body, **options)
        visit.scope["query_string"] = query
        return await visit.made_of(app)

    return asyncio.run(steps())


def named(name: str, *adapters: str) -> Any:
    """Returns an engine that responds with its name, and lists adapters."""

    async def app(scope: Any, receive: Any, send: Any) -> None:
        cards = [{"id": each} for each in (name, *(f"{name}:{adapter}" for adapter in adapters))]
        body = json.dumps({"data": cards} if scope["path"] == "/v1/models" else {"by": name}).encode()
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send({"type": "http.response.body", "body": body})

    return app


@pytest.mark.parametrize(
    ("method", "path", "query", "status", "answer"),
    [
        ("GET", "/metrics", b"model=b", 200, b'{"by": "b"}'),
        ("GET", "/metrics", b"", 400, b"one of a, b"),
        ("GET", "/metrics", b"model=c", 404, b"c"),
        ("GET", "/version", b"", 200, b'{"by": "a"}'),
        ("POST", "/v1/completions", b"", 400, b"model is missing. Use one of a, b."),
        (
            "GET",
            "/v1/models",
            b"",
            200,
            b'[{"id":"a"},{"id":"a:polite"},{"id":"b","object":"model","owned_by":"vllm"}]',
        ),
    ],
)
def test_requests_whose_body_names_no_model(method: str, path: str, query: bytes, status: int, answer: bytes) -> None:
    app = gateway(("a", named("a", "polite")), ("b", Sleeping(named("b"))))
    visit = ask(app, path, query=query, method=method)
    assert visit.status == status
    assert answer in visit.body


@pytest.mark.parametrize(("losses", "begins", "status"), [(1, False, 200), (2, False, 503), (1, True, None)])
def test_a_request_of_a_lost_replica_is_retried_with_another(losses: int, begins: bool, status: int | None) -> None:
    """Only once, and only if the response has not begun. Otherwise, the connection closes."""
    asked = 0

    async def app(scope: Any, receive: Any, send: Any) -> None:
        nonlocal asked
        asked += 1
        if asked <= losses:
            await send({"type": "raylm.usage", "model": "m", "prompt_tokens": 1, "completion_tokens": 0})
            if begins:
                await send({"type": "http.response.start", "status": 200, "headers": []})
            raise RayActorError
        await named("a")(scope, receive, send)

    if status is None:
        with pytest.raises(RayActorError):
            ask(gateway(("a", app)), "/v1/completions", b'{"model": "a"}')
        assert asked == 1
    else:
        visit = ask(gateway(("a", app)), "/v1/completions", b'{"model": "a"}')
        assert [message["status"] for message in visit.sent if "status" in message] == [status]
        assert asked == 2


@pytest.mark.parametrize(
    ("asked", "engine"),
    [
        ("a", "a"),
        ("a:polite", "a"),
        ("org/m:1.5", "org/m:1.5"),
        ("org/m:1.5:rude", "org/m:1.5"),
        ("org/m:x", "org/m"),
        ("polite", None),
        ("b", None),
    ],
)
def test_a_name_leads_to_an_engine(asked: str, engine: str | None) -> None:
    app = gateway(*((name, named(name)) for name in ("a", "org/m", "org/m:1.5")))
    answer = ask(app, "/v1/completions", json.dumps({"model": asked}).encode())
    if engine is None:
        message = json.loads(answer.body)["error"]["message"]
        assert answer.status == 404
        assert message == f"The model `{asked}` does not exist. Use one of a, org/m, org/m:1.5, or MODEL:ADAPTER."
    else:
        assert json.loads(answer.body) == {"by": engine}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-32"])
def test_a_body_is_read_as_the_engine_reads_it(encoding: str) -> None:
    """vLLM's routes accept JSON with half of a character, and in other encodings than UTF-8."""
    app = gateway(("a", named("a")), ("b", named("b")))
    body = '{"model": "b", "prompt": "\\ud83d"}'.encode(encoding)
    assert json.loads(ask(app, "/v1/completions", body).body) == {"by": "b"}


def test_the_model_of_a_form_with_a_file() -> None:
    form = b'--x\r\nContent-Disposition: form-data; name="model"\r\n\r\nb\r\n--x--\r\n'
    app = gateway(("a", named("a")), ("b", named("b")))
    assert json.loads(ask(app, "/v1/audio/transcriptions", form).body) == {"by": "b"}


@pytest.mark.parametrize(("up", "status"), [(["a", "b"], 200), (["a"], 503)])
def test_the_gateway_is_healthy_while_each_model_has_a_replica(
    up: list[str], status: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The route needs no key, so Serve is queried at most once per second."""
    checked: list[list[str]] = []

    async def are_engines_up(routes: list[EngineRoute]) -> bool:
        checked.append([route.names[0] for route in routes])
        return checked[-1] == up

    monkeypatch.setattr(gateway_module, "are_engines_up", are_engines_up)
    app = AdmissionMiddleware(
        gateway(("a", named("a")), ("b", named("b"))), AdmissionSettings((KEY,), access_log=False)
    )

    async def endless() -> Any:
        await asyncio.sleep(0)
        return {"type": "http.request", "body": b"x" * 2**16, "more_body": True}

    async def steps() -> list[Visit]:
        visits = [Visit("/health", method=method, key="none") for method in ("GET", "HEAD") * 20]
        for visit in visits:
            visit.receive = endless  # type: ignore[method-assign]
        return await asyncio.gather(*(visit.made_of(app) for visit in visits))

    assert {answer.status for answer in asyncio.run(steps())} == {status}
    assert checked == [["a", "b"]]


@pytest.mark.parametrize(("origins", "status"), [([], 400), (["http://page"], 200)])
def test_a_preflight_learns_of_no_model_and_reaches_no_engine(origins: list[str], status: int) -> None:
    async def never(*_: Any) -> None:
        raise AssertionError("an engine was asked")

    app = gateway(("secret", never), ("other", never))
    settings = AdmissionSettings((KEY,), access_log=False, cors={"allow_origins": origins, "allow_methods": ["*"]})
    middleware = asyncio.run(add_admission(app, settings))

    async def steps() -> Visit:
        visit = Visit("/v1/models", b'{"model": "nobody"}', method="OPTIONS", key="none")
        visit.scope["headers"] += [(b"origin", b"http://page"), (b"access-control-request-method", b"POST")]
        return await visit.made_of(middleware)

    visit = asyncio.run(steps())
    assert visit.status == status
    assert b"secret" not in visit.body
    assert (b"access-control-allow-origin", b"http://page") in visit.sent[0]["headers"] or status == 400


@pytest.fixture
def engine(tokenizer: Any) -> Engine:
    engine = Engine(tokenizer)
    track_engine_requests(engine)
    return engine


@pytest.mark.parametrize("stream", [True, False])
@pytest.mark.parametrize("how", ["complete", "left", "late", "cancelled"])
def test_tokens_that_were_received_are_charged(engine: Engine, tmp_path: Path, how: str, stream: bool) -> None:
    """A prompt of 3 tokens, and two parts of the response with 2 tokens each. If a response that is not a stream
    breaks off, only the prompt is charged."""

    async def app(_scope: Any, receive: Any, send: Any) -> None:
        await receive()
        engine.add("a")
        await asyncio.sleep(0)
        start = {"type": "http.response.start", "status": 200, "headers": []}
        for number in range(2):
            engine.generate("a", 2)
            await asyncio.sleep(0.01)
            if stream:
                await send({"type": "http.response.body", "body": b"data", "more_body": True} if number else start)
        if how != "complete":
            await asyncio.Event().wait()
        if not stream:
            await send(start)
        await send({"type": "http.response.body", "body": b""})

    access_log.open_access_log(tmp_path / "access.log")
    limits = LimitsConfig(request_timeout_s=0.5 if how == "late" else None)
    middleware = AdmissionMiddleware(
        gateway(("a", UsageMiddleware(app, engine, "m"))), AdmissionSettings((KEY,), limits), clock=lambda: 0.0
    )

    async def steps() -> None:
        visit = Visit("/v1/completions", b'{"model": "a"}')
        request = asyncio.create_task(middleware(visit.scope, visit.receive, visit.send))
        await asyncio.sleep(0.2)
        if how == "left":
            visit.over.set()
        elif how == "cancelled":
            request.cancel()
        await asyncio.wait([request], timeout=10)
        await asyncio.sleep(0.05)
        assert how == "complete" or engine.output_processor.request_states == {}

    run_in_virtual_time(steps())
    access_log.open_access_log(None)
    [line] = [json.loads(line) for line in (tmp_path / "access.log").read_text().splitlines()]
    outcome = {"complete": "complete", "late": "timeout"}.get(how, "disconnect")
    assert (line["outcome"], line["prompt_tokens"]) == (outcome, 3)
    assert line["completion_tokens"] == (4 if stream or how == "complete" else 0)


def test_a_new_gateway_waits_for_its_engines(monkeypatch: pytest.MonkeyPatch) -> None:
    are_up = mock.AsyncMock(side_effect=[False, False, True])
    monkeypatch.setattr(gateway_module, "are_engines_up", are_up)
    new: Any = Gateway.__new__(Gateway)
    run_in_virtual_time(new.__init__([], {}, AdmissionSettings()))
    assert are_up.await_count == 3


@pytest.fixture(scope="module")
def local(served_model_dir: Path, two_versions: Path) -> Iterator[LocalServer]:
    """Two models, with a key that the nodes have and the plan doesn't."""
    model = str(served_model_dir)
    first = {"model": model, "name": "a", "adapter": str(two_versions / "v1")}
    second = {"model": model, "name": "b", "aliases": ["c"], "share_prefix_cache": True, "num_cpus": 3}
    with mock.patch.dict("os.environ", VLLM_API_KEY=""):
        plan = make_plan({"models": [first, second], "limits.max_request_mib": 0.001})
    assert not plan.admission.keys
    with serve_in_process(plan, VLLM_API_KEY="n0de") as server:
        yield server


def test_a_key_that_only_the_node_has_protects_the_gateway(local: LocalServer) -> None:
    assert [local.complete(key, model="a").status_code for key in (None, "wrong", "n0de")] == [401, 401, 200]


def test_the_gateway_enforces_the_configured_limits(local: LocalServer) -> None:
    assert local.complete("n0de", model="a", prompt="x" * 2000).status_code == 413


def test_the_gateway_lists_the_configured_names(local: LocalServer) -> None:
    cards = local.client.get("/v1/models", headers={"x-api-key": "n0de"}).json()["data"]
    assert [card["id"] for card in cards] == ["a", "a:v1", "b", "c"]


@pytest.mark.parametrize(("asked", "name"), [("a", "a"), ("a:v1", "a:v1"), ("c", "b")])
def test_a_configured_name_reaches_its_engine_and_is_charged(local: LocalServer, asked: str, name: str) -> None:
    assert local.complete("n0de", model=asked).json()["model"] == name
    line = local.read_last_log_line()
    assert (line["model"], line["prompt_tokens"], line["completion_tokens"]) == (name, 3, 2)


def test_each_engine_has_its_own_models_settings(local: LocalServer) -> None:
    for name in "ab":
        assert local.complete("n0de", model=name).status_code == 200
    assert [engine.requests[-1].cache_salt is None for engine in local.engines] == [False, True]
    assert [engine.environment["OMP_NUM_THREADS"] for engine in local.engines] == ["1", "3"]


def test_every_replica_can_tell_an_upgrade_what_runs(local: LocalServer) -> None:
    plans = [parse_plan(asyncio.run(replica.read_plan())) for replica in local.deployments.values()]
    assert [plan.names for plan in plans] == [["a", "a:v1", "b", "c"]] * 3

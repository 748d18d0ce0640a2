"""Admission control around small apps without an engine: API keys, body sizes and websockets."""

import asyncio
import pickle
from pathlib import Path
from typing import Any

import httpx
import pytest

from raylm.config.load import load_config
from raylm.config.serving import LimitsConfig, ServeArgs
from raylm.errors import ConfigError
from raylm.serving.middleware.admission import AdmissionSettings, load_admission_settings
from raylm.serving.middleware.api_keys import ApiKey, hash_key
from tests.serving.in_process import make_plan
from tests.serving.middleware.support import KEYS, ask, behind, costing, echo, respond
from tests.support.waiting import run_in_virtual_time


@pytest.mark.parametrize(
    "path", ["/v1/models", "/metrics", "/tokenize", "/docs", "/ping", "/health/", "/v1/../health", "/x/health"]
)
def test_every_route_but_health_needs_a_key(path: str) -> None:
    app = behind(echo, keys=KEYS)
    for wrong in ({}, {"key": "wrong"}, {"authorization": "Basic al1ce"}, {"authorization": "al1ce"}):
        response = run_in_virtual_time(ask(app, path, method="GET", **wrong))
        assert (response.status, response.headers["www-authenticate"]) == (401, "Bearer")
        assert response.error["code"] == 401
    for key in ("al1ce", "b0b"):
        assert run_in_virtual_time(ask(app, path, method="GET", key=key)).status == 200
        assert (
            run_in_virtual_time(ask(app, path, method="GET", x_api_key=key)).status == 200
        )  # as clients of Anthropic's API


def test_health_is_open_also_below_a_route_prefix() -> None:
    app = behind(echo, keys=KEYS)
    for path, root in (("/health", ""), ("/llm/health", "/llm")):
        assert run_in_virtual_time(ask(app, path, method="GET", root_path=root)).status == 200


@pytest.mark.parametrize("path", ["/llm/llm/health", "/llmhealth", "/llm//", "/llm/llm", "/llm/v1/models"])
def test_a_route_prefix_opens_no_other_path(path: str) -> None:
    assert run_in_virtual_time(ask(behind(echo, keys=KEYS), path, method="GET", root_path="/llm")).status == 401


def test_the_prefix_itself_leads_to_the_chat_page() -> None:
    app = behind(echo, keys=KEYS)
    response = run_in_virtual_time(ask(app, "/a/llm", method="GET", root_path="/a/llm"))
    assert (response.status, response.headers["location"]) == (307, "./llm/")
    assert run_in_virtual_time(ask(app, "/a/llm", method="POST", root_path="/a/llm")).status == 401


def test_the_chat_page_is_open_and_asks_for_the_key() -> None:
    app = behind(echo, keys=KEYS)
    for path, root in (("/", ""), ("/llm/", "/llm")):
        response = run_in_virtual_time(ask(app, path, method="GET", root_path=root))
        assert (response.status, response.headers["content-type"]) == (200, "text/html; charset=utf-8")
        assert b'placeholder="API key' in response.body
    assert run_in_virtual_time(ask(app, "/", method="POST")).status == 401


@pytest.mark.parametrize("method", ["POST", "PUT", "DELETE", "OPTIONS"])
def test_health_is_open_for_reading_only(method: str) -> None:
    app = behind(echo, keys=KEYS)
    assert run_in_virtual_time(ask(app, "/health", method=method)).status == 401
    assert run_in_virtual_time(ask(app, "/health", method="HEAD")).status == 200


def of_websockets(keys: Any, *authorizations: bytes, **limits: Any) -> list[str]:
    """Returns the responses to websockets with these headers."""
    sent: list[str] = []

    async def app(_scope: Any, _receive: Any, send: Any) -> None:
        await send({"type": "websocket.accept"})

    async def receive() -> Any:
        return {"type": "websocket.connect"}

    async def send(message: Any) -> None:
        sent.append(message["type"])

    middleware = behind(app, keys=keys, **limits)
    for value in authorizations:
        run_in_virtual_time(
            middleware(
                {"type": "websocket", "path": "/v1/realtime", "headers": [(b"authorization", value)]}, receive, send
            )
        )
    return sent


def test_a_websocket_needs_a_key() -> None:
    assert of_websockets(KEYS, b"Bearer wrong", b"Bearer al1ce") == ["websocket.close", "websocket.accept"]


@pytest.mark.parametrize("keys", [(), KEYS])
def test_a_websocket_counts_as_a_request(keys: Any) -> None:
    sent = of_websockets(keys, *[b"Bearer al1ce"] * 3, requests_per_minute=2)
    assert sent == ["websocket.accept", "websocket.accept", "websocket.close"]


def test_the_pickled_settings_contain_no_keys(tmp_path: Path) -> None:
    (tmp_path / "keys.yaml").write_text("- {name: alice, key: al1ce, requests_per_minute: 3}")
    args = ServeArgs.model_validate(
        {
            "model": "m",
            "api_key_file": str(tmp_path / "keys.yaml"),
            "limits": {"max_concurrent": 2},
            "access_log": False,
        }
    )
    settings = load_admission_settings(args)
    sent = pickle.dumps(settings)
    assert b"al1ce" not in sent
    assert pickle.loads(sent) == settings  # noqa: S301
    assert settings.keys == (ApiKey("alice", hash_key("al1ce"), requests_per_minute=3),)
    assert (settings.limits.max_concurrent, settings.access_log, settings.log_prompts) == (2, False, False)
    assert settings.with_fallback_key(KEYS[0]) is settings
    assert AdmissionSettings().with_fallback_key(KEYS[0]).keys == (KEYS[0],)


@pytest.mark.parametrize("size", [2**20, 2**20 + 1])
def test_a_body_over_the_limit_is_413_by_its_announced_length(size: int) -> None:
    app = behind(echo, max_request_mib=1)
    response = run_in_virtual_time(ask(app, body=[b"x" * size], length=size))
    assert response.status == (413 if size > 2**20 else 200)
    if size > 2**20:
        assert response.error["code"] == "request_too_large"
        assert "1 MiB" in response.error["message"]
        assert len(response.messages) == 2


@pytest.mark.parametrize("extra", [{}, {"transfer_encoding": "chunked", "length": 10}])
def test_a_body_without_announced_length_is_counted(extra: dict[str, Any]) -> None:
    """If the app responds to the incomplete body itself, its response is ignored."""

    async def app(scope: Any, receive: Any, send: Any) -> None:
        try:
            await echo(scope, receive, send)
        except ConnectionError:
            await respond(send, b"There was an error parsing the body", status=400)

    middleware = behind(app, max_request_mib=1)
    half = b"x" * 2**19
    assert run_in_virtual_time(ask(middleware, body=[half, half], **extra)).body == half * 2
    response = run_in_virtual_time(ask(middleware, body=[half, half, b"x", half], **extra))
    assert (response.status, response.error["code"]) == (413, "request_too_large")
    assert [message["type"] for message in response.messages] == ["http.response.start", "http.response.body"]
    assert (
        run_in_virtual_time(ask(behind(app, max_request_mib=1, max_concurrent=1), body=[half, half, b"x"])).status
        == 413
    )


def test_an_ordinary_client_sees_ordinary_http() -> None:
    async def test() -> None:
        middleware = behind(echo, keys=KEYS, max_concurrent=2, requests_per_minute=100, request_timeout_s=10)
        transport = httpx.ASGITransport(app=middleware)
        headers = {"authorization": "Bearer al1ce"}
        async with httpx.AsyncClient(transport=transport, base_url="http://t", headers=headers) as client:
            responses = await asyncio.gather(*(client.post("/v1/x", content=f"n{n}") for n in range(4)))
        assert [response.text for response in responses] == ["n0", "n1", "n2", "n3"]
        assert responses[-1].headers["x-ratelimit-remaining-requests"] == "96"

    run_in_virtual_time(test())


@pytest.mark.parametrize(
    ("limits", "message"),
    [
        ({"max_queue": 4}, "max_queue needs max_concurrent"),
        ({"max_concurrent": 0}, "limits.max_concurrent=0"),
        ({"max_request_mb": 1}, "Did you mean limits.max_request_mib"),
        ({"request_timeout_s": 0}, "limits.request_timeout_s=0"),
    ],
)
def test_limits_without_meaning_are_refused(limits: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        load_config(ServeArgs, {"model": "m", "limits": limits})


def test_max_queue_defaults_to_max_concurrent() -> None:
    assert LimitsConfig().max_waiting == 0
    assert LimitsConfig(max_concurrent=3).max_waiting == 3
    assert LimitsConfig(max_concurrent=3, max_queue=0).max_waiting == 0


def test_the_observer_gets_every_request_except_successful_health_checks() -> None:
    """Refused requests never reach the engine, so only admission control can count them."""
    seen: list[Any] = []
    app = behind(costing(3, 4), keys=KEYS, observe=seen.append, max_request_mib=1)
    for key in ("al1ce", "b0b", "b0b", "b0b", "wrong"):  # bob may ask twice a minute
        run_in_virtual_time(ask(app, key=key))
    run_in_virtual_time(ask(app, key="al1ce", length=2**21))
    run_in_virtual_time(ask(app, "/health", method="GET"))
    assert [(line["key"], line["status"], line["completion_tokens"]) for line in seen] == [
        ("alice", 200, 4),
        ("bob", 200, 4),
        ("bob", 200, 4),
        ("bob", 429, 0),
        (None, 401, 0),
        ("alice", 413, 0),
    ]
    assert [line["model"] for line in seen] == ["m", "m", "m", None, None, None]


def test_the_plan_has_every_admission_setting_of_the_config(tmp_path: Path) -> None:
    (tmp_path / "keys.yaml").write_text("[{name: alice, key: al1ce, tokens_per_minute: 9}]")
    cors = {
        "allowed_origins": "http://a",
        "allowed_methods": ["GET"],
        "allowed_headers": "b",
        "allow_credentials": True,
    }
    settings = {
        "models": [{"model": "m"}],
        "api_key_file": str(tmp_path / "keys.yaml"),
        "limits": {"max_concurrent": 3, "max_queue": 0},
        "allowed_hosts": "LLM.example",
        "engine": cors,
    }
    admission = make_plan(settings).admission
    assert [(key.name, key.tokens_per_minute) for key in admission.keys] == [("alice", 9)]
    assert (admission.limits.max_concurrent, admission.limits.max_waiting) == (3, 0)
    assert admission.allowed_hosts == ("llm.example",)
    assert admission.cors == {
        "allow_origins": ["http://a"],
        "allow_methods": ["GET"],
        "allow_headers": ["b"],
        "allow_credentials": True,
    }
    assert (admission.access_log, admission.log_prompts) == (True, False)
    assert make_plan({"model": "m", "log_prompts": True}).admission.log_prompts
    assert not make_plan({"model": "m", "access_log": False}).admission.access_log

"""Admission settings, from the config to the response. test_proxy.py runs admission control behind a real Serve."""

import asyncio
from pathlib import Path
from unittest import mock

import pytest
from starlette.applications import Starlette
from starlette.testclient import TestClient

from raylm.config.serving import ServeArgs
from raylm.errors import ConfigError
from raylm.serving import ingress
from raylm.serving.middleware.admission import AdmissionSettings, load_admission_settings
from raylm.serving.middleware.api_keys import make_single_key
from tests.serving.in_process import make_plan, serve_in_process


@pytest.mark.parametrize(
    ("host", "has_key", "warns"), [("127.0.0.1", False, False), ("0.0.0.0", False, True), ("0.0.0.0", True, False)]
)
def test_only_a_public_server_without_a_key_warns(
    host: str, has_key: bool, warns: bool, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(ingress, "find_host", lambda: host)
    admission = AdmissionSettings(access_log=False)
    if has_key:
        admission = admission.with_fallback_key(make_single_key("sk-0123456789abcdef"))
    asyncio.run(ingress.add_admission(Starlette(), admission))
    assert (host in caplog.text) == warns


def test_only_a_preflight_needs_no_key_and_an_allowed_page_can_read_the_refusal() -> None:
    page = "https://page.example"
    args = ServeArgs(model="m", engine={"allowed_origins": page}, access_log=False)
    admission = load_admission_settings(args).with_fallback_key(make_single_key("sk-0123456789abcdef"))
    client = TestClient(asyncio.run(ingress.add_admission(Starlette(), admission)))
    asks = {"access-control-request-method": "POST", "access-control-request-headers": "authorization"}
    for method, headers, expected in (
        ("OPTIONS", {"origin": page, **asks}, (200, page)),
        ("OPTIONS", {"origin": page}, (401, page)),
        ("OPTIONS", asks, (401, None)),
        ("GET", {"origin": page, **asks}, (401, page)),
        ("POST", {"origin": "https://other.example"}, (401, None)),
    ):
        response = client.request(method, "/v1/models", headers=headers)
        assert (response.status_code, response.headers.get("access-control-allow-origin")) == expected


def test_one_models_origins_do_not_open_another_model() -> None:
    args = ServeArgs.model_validate({"models": [{"model": "a", "engine": {"allowed_origins": "*"}}, {"model": "b"}]})
    with pytest.raises(ConfigError, match=r"^models: "):
        load_admission_settings(args)


def test_a_key_that_only_the_node_has_protects_a_replica(
    served_model_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("VLLM_API_KEY", raising=False)
    plan = make_plan({"model": str(served_model_dir), "limits.requests_per_minute": 1, "log_prompts": True})
    assert not plan.admission.keys
    with serve_in_process(plan, VLLM_API_KEY="n0de") as local:
        assert local.client.get("/metrics").status_code == 401  # vLLM's own check would leave it open
        assert [local.complete(key).status_code for key in (None, "wrong", "n0de", "n0de")] == [401, 401, 200, 429]
        assert "prompt" in local.read_last_log_line()["request"]


@pytest.mark.parametrize(
    ("host", "name", "status"),
    [("127.0.0.1", "llm.example", 200), ("127.0.0.1", "evil.example", 403), ("0.0.0.0", "evil.example", 200)],
)
def test_a_server_on_loopback_refuses_and_counts_names_that_are_not_allowed(
    host: str, name: str, status: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    counted = mock.Mock()
    monkeypatch.setattr(ingress, "find_host", lambda: host)
    monkeypatch.setattr(ingress, "make_request_counter", lambda: counted)
    plan = make_plan({"model": "m", "api_key_file": "none", "allowed_hosts": "llm.example", "access_log": False})
    client = TestClient(asyncio.run(ingress.add_admission(Starlette(), plan.admission)), base_url="http://127.0.0.1")
    assert client.get("/", headers={"host": name}).status_code == status
    assert counted.call_args.args[0]["status"] == status

"""CORS, and the warning about open servers. test_proxy.py runs admission control behind a real Serve."""

import asyncio

import pytest
from starlette.applications import Starlette
from starlette.testclient import TestClient

from raylm.config.serving import ServeArgs
from raylm.errors import ConfigError
from raylm.serving import ingress
from raylm.serving.middleware.admission import AdmissionSettings, load_admission_settings
from raylm.serving.middleware.api_keys import make_single_key


@pytest.mark.parametrize(
    ("host", "has_key", "warns"), [("127.0.0.1", False, False), ("0.0.0.0", False, True), ("0.0.0.0", True, False)]
)
def test_only_a_public_server_without_a_key_warns(
    host: str, has_key: bool, warns: bool, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(ingress, "_find_host", lambda: host)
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

"""DNS rebinding against a server without a key. test_proxy.py tries it through HAProxy."""

import pytest
from starlette.testclient import TestClient
from starlette.websockets import WebSocketDisconnect

from raylm.config.serving import ServeArgs
from raylm.serving.middleware.admission import AdmissionMiddleware, AdmissionSettings, load_admission_settings
from tests.serving.middleware.support import KEYS, echo


def connect(settings: AdmissionSettings, host: str, address: str = "127.0.0.1") -> TestClient:
    return TestClient(AdmissionMiddleware(echo, settings), base_url=f"http://{address}", headers={"host": host})


@pytest.mark.parametrize("host", ["evil.example", "localhost.evil.example:8000", "127.0.0.1.evil.example", "a, b"])
def test_a_foreign_host_only_gets_the_health_check(host: str) -> None:
    client = connect(AdmissionSettings(), host)
    assert [client.get(path).status_code for path in ("/", "/v1/models", "/health")] == [403, 403, 200]
    with pytest.raises(WebSocketDisconnect), client.websocket_connect("ws://127.0.0.1/v1/realtime"):
        pass


@pytest.mark.parametrize("host", ["LOCALHOST:9000", "127.0.0.1", "[::1]:8000", "0.0.0.0:8000"])
def test_local_names_and_addresses_work_on_any_port(host: str) -> None:
    assert connect(AdmissionSettings(), host).get("/v1/models").status_code == 200


def test_the_advice_in_the_refusal_works() -> None:
    assert "allowed_hosts=llm.example" in connect(AdmissionSettings(), "llm.example").get("/v1/models").text
    args = ServeArgs.model_validate({"model": "m", "api_key_file": "none", "allowed_hosts": "llm.example"})
    assert connect(load_admission_settings(args), "llm.example").get("/v1/models").status_code == 200


def test_any_name_works_with_a_key_or_on_another_interface() -> None:
    client = connect(AdmissionSettings(KEYS), "llm.example")
    assert client.get("/v1/models", headers={"authorization": "Bearer al1ce"}).status_code == 200
    assert connect(AdmissionSettings(), "llm.example", "10.0.0.5").get("/v1/models").status_code == 200


@pytest.mark.parametrize(("on_all_interfaces", "status"), [(True, 200), (False, 403)])
def test_a_public_server_accepts_names_that_haproxy_forwards_on_loopback(on_all_interfaces: bool, status: int) -> None:
    app = AdmissionMiddleware(echo, AdmissionSettings(), on_all_interfaces=on_all_interfaces)
    assert TestClient(app).get("http://127.0.0.1/v1/models", headers={"host": "gpu1.corp"}).status_code == status

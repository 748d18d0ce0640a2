"""The warning about open servers. test_proxy.py runs admission control behind a real Serve."""

import asyncio

import pytest
from starlette.applications import Starlette

from raylm.serving import ingress
from raylm.serving.middleware.admission import AdmissionSettings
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

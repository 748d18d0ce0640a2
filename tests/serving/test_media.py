"""URLs of images, audio and video in requests: the engine opens only those of allowed hosts."""

import os
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Any

import pytest

from raylm.config.serving import ServeArgs
from raylm.serving.application import make_replica_environment
from raylm.serving.replica import build_server_args

OPENED: list[str] = []


class Internal(BaseHTTPRequestHandler):
    """Redirects /to to /secret."""

    def do_GET(self) -> None:
        OPENED.append(self.path)
        self.send_response(302 if self.path == "/to" else 200)
        self.send_header("location", "/secret")
        self.send_header("content-length", "0")
        self.end_headers()

    def log_message(self, *_: object) -> None:
        """Disables the log."""


@pytest.fixture
def url() -> Iterator[str]:
    OPENED.clear()
    server = HTTPServer(("127.0.0.1", 0), Internal)
    threading.Thread(target=server.serve_forever, args=(0.01,)).start()
    yield f"http://127.0.0.1:{server.server_port}"
    server.shutdown()
    server.server_close()


def fetch(kind: str, url: str, **engine: Any) -> str:
    """Returns the error of vLLM's media connector with these engine arguments."""
    from vllm.multimodal.media import MediaConnector

    namespace = build_server_args(ServeArgs(model="a/b", engine=engine), "a/b")
    connector = MediaConnector(
        allowed_media_domains=namespace.allowed_media_domains,
        allowed_local_media_path=namespace.allowed_local_media_path,
    )
    with pytest.raises(Exception) as raised:  # noqa: PT011  (of many kinds; what was opened counts)
        getattr(connector, f"fetch_{kind}")(url)
    return str(raised.value)


@pytest.mark.parametrize("engine", [{}, {"allowed_media_domains": []}, {"allowed_media_domains": None}])
@pytest.mark.parametrize("kind", ["image", "audio", "video"])
def test_no_host_is_allowed_by_default(url: str, kind: str, engine: dict[str, Any]) -> None:
    assert "engine.allowed_media_domains is not set" in fetch(kind, f"{url}/secret", **engine)
    assert OPENED == []


def test_an_allowed_host_cannot_redirect(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in make_replica_environment(ServeArgs(model="a/b"), on_cpu=False).items():
        monkeypatch.setenv(name, value)
    assert os.environ["VLLM_MEDIA_URL_ALLOW_REDIRECTS"] == "0"
    fetch("image", f"{url}/to", allowed_media_domains=["127.0.0.1"])
    assert OPENED == ["/to"]


def test_files_of_the_server_are_closed() -> None:
    assert "allowed-local-media-path" in fetch("image", "file:///etc/hostname")

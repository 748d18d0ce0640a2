"""Keys, failures and disconnects of forwarded requests. tests/serving/test_chat_of_ui.py uses vLLM."""

import json
import socket
from pathlib import Path
from typing import Any

import httpx
import pytest
from fastapi import FastAPI
from fastapi.responses import HTMLResponse, JSONResponse, RedirectResponse
from fastapi.testclient import TestClient

from raylm.config.load import load_config
from raylm.config.ui import UiConfig
from raylm.errors import RaylmError
from raylm.ui.app import create_app
from tests.support.ports import free_port
from tests.support.waiting import wait_until
from tests.ui.chat.support import HELLO, ScriptedServer, run_in_thread

CHAT = "/v1/chat/completions"
REQUEST = {"model": "small", "messages": HELLO}


def test_a_server_gets_its_own_key_and_no_header_of_the_client(
    first: ScriptedServer, second: ScriptedServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("http_proxy", second.url)
    monkeypatch.setenv("no_proxy", "")
    (tmp_path / "key").write_text("of-first\n")
    config = UiConfig(servers=(first.url, second.url), server_key_files=(str(tmp_path / "key"), "none"))
    headers = {"authorization": "Bearer token", "x-api-key": "token", "cookie": "a=token", "x-forwarded-host": "token"}
    assert TestClient(create_app(config)).post(CHAT, json=REQUEST, headers=headers).json()["served_by"] == first.url
    assert [each["authorization"] for each in first.headers] == ["Bearer of-first"] * 2
    assert ["authorization" in each for each in second.headers] == [False]
    assert "token" not in str([first.headers, second.headers])


def test_an_unreachable_server_does_not_hide_the_others(first: ScriptedServer) -> None:
    absent = f"http://127.0.0.1:{free_port()}"
    client = TestClient(create_app(UiConfig(servers=(absent, first.url))))
    listing = client.get("/v1/models").json()
    assert listing["data"] == first.cards
    assert listing["warnings"][0].startswith(f"{absent}: isn't responding")
    page = client.get("/views/chat").text
    assert f"{absent}: isn&#39;t responding" in page
    assert "<chat-panel" in page
    assert client.post(CHAT, json=REQUEST).status_code == 200
    assert f"{absent}: isn't responding" in client.post(CHAT, json={**REQUEST, "model": "other"}).text


def test_failures_of_a_server_have_status_502(
    client: TestClient, first: ScriptedServer, second: ScriptedServer
) -> None:
    failures = {
        "requires a valid API key. Start raylm ui with server_key_files": JSONResponse({"error": "s3cret"}, 401),
        "responded with a redirect": RedirectResponse(second.url + CHAT),
        "responded with status 200 and no JSON": HTMLResponse("<script>s3cret</script>"),
    }
    for message, failure in failures.items():
        first.responses["chat/completions"] = failure
        response = client.post(CHAT, json=REQUEST)
        assert response.status_code == 502
        assert response.json()["error"]["message"].startswith(f"{first.url}: {message}")
        assert "s3cret" not in response.text
    assert second.bodies == []


def test_a_refusal_is_passed_on_without_cookies(client: TestClient, first: ScriptedServer) -> None:
    first.responses["chat/completions"] = JSONResponse({"error": {}}, 429, {"retry-after": "7", "set-cookie": "a=b"})
    response = client.post(CHAT, json=REQUEST)
    assert (response.status_code, response.json(), response.headers["retry-after"]) == (429, {"error": {}}, "7")
    assert "set-cookie" not in response.headers


def test_a_broken_stream_ends_with_an_error(client: TestClient, first: ScriptedServer) -> None:
    request = {**REQUEST, "messages": [{"role": "user", "content": "break"}], "stream": True}
    lines = client.post(CHAT, json=request).text.split("\n\n")
    *_, content, last = [json.loads(line.removeprefix("data: ")) for line in lines if line]
    assert content["choices"][0]["delta"] == {"content": "break"}
    assert last["error"]["message"].startswith(f"{first.url}: isn't responding")


def test_a_disconnect_aborts_the_request(app: FastAPI, first: ScriptedServer) -> None:
    request = {**REQUEST, "messages": [{"role": "user", "content": "wait"}]}
    with run_in_thread(app) as url:
        with httpx.stream("POST", url + CHAT, json={**request, "stream": True}, timeout=60, trust_env=False) as stream:
            assert "Let me think" in next(stream.iter_lines())
        wait_until(lambda: first.num_disconnects == 1, "the stream is aborted", timeout_s=60)
        body = json.dumps(request)
        with socket.create_connection(("127.0.0.1", httpx.URL(url).port)) as connection:
            connection.sendall(f"POST {CHAT} HTTP/1.1\r\nhost: h\r\ncontent-length: {len(body)}\r\n\r\n{body}".encode())
            wait_until(lambda: len(first.bodies) == 2, "the request has arrived", timeout_s=60)
        wait_until(lambda: first.num_disconnects == 2, "the request without a response is aborted", timeout_s=60)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"servers": "127.0.0.1:8000"}, "is not a server URL. Use the form http://127.0.0.1:8000"),
        ({"servers": "http://me:s3cret@host"}, "^(?!.*s3cret).*is not a server URL"),
        ({"servers": "http://host", "server_key_files": ["none", "none"]}, "doesn't match the number of servers"),
        ({"servers": "http://host", "server_key_files": "/absent"}, "/absent: cannot be read"),
    ],
)
def test_wrong_settings_are_refused_at_the_start(settings: dict[str, Any], message: str) -> None:
    with pytest.raises(RaylmError, match=message):
        create_app(load_config(UiConfig, settings))

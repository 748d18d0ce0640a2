"""The page without a cluster: its settings, its token, `raylm.serve_ui`, and the command."""

import asyncio
import os
import pty
import re
import signal
import socket
import stat
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import httpx
import pytest
from fastapi import FastAPI
from fastapi.responses import StreamingResponse

import raylm
from raylm.cli import main
from raylm.config.load import load_config
from raylm.config.ui import UiConfig
from raylm.errors import ConfigError, ServingError
from raylm.ui.app import create_app
from raylm.ui.server import run
from raylm.ui.server.run import load_token
from tests.support.ports import free_port
from tests.support.waiting import wait_until


def connect(url: str, token: str) -> httpx.Client:
    return httpx.Client(base_url=url, headers={"authorization": f"Bearer {token}"}, trust_env=False, timeout=60)


@pytest.mark.parametrize(
    ("key", "valid", "invalid"),
    [
        ("allowed_hosts", "a.example", "*"),
        ("allowed_hosts", "[::2]", "a.example:80"),
        ("allowed_origins", "https://a.example:8443", "null"),
        ("allowed_origins", "https://a.example/", "https://a.example/ui"),
        ("folder", "runs", "s3://bucket/runs"),
    ],
)
def test_invalid_settings_are_refused(key: str, valid: str, invalid: str) -> None:
    load_config(UiConfig, {key: valid})
    with pytest.raises(ConfigError, match=key):
        load_config(UiConfig, {key: invalid})


def test_a_token_file_is_created_for_its_owner_and_used_again(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    file = tmp_path / "token"
    token = load_token(str(file))
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    assert load_token(None) != load_token(None)
    assert not caplog.text
    file.chmod(0o644)
    assert load_token(str(file)) == token
    assert "can be read by all users" in caplog.text


@pytest.mark.parametrize("token", ["", "hunter2", "abc" * 20, "0123456789abcdef0123456789abcde", "0123456789 ü" * 4])
def test_a_weak_token_is_refused_and_not_shown(token: str, tmp_path: Path) -> None:
    file = tmp_path / "token"
    file.write_text(token)
    with pytest.raises(ConfigError, match=r"weak token|only the token") as caught:
        load_token(str(file))
    assert not token or token not in caught.value.problem
    assert file.read_text() == token


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["file"], "file: is a file."),
        (["file/runs"], "cannot be created: Not a directory."),
        (["absent", "--read-only"], "absent: does not exist"),
        (["--read-only", "absent"], "absent: does not exist"),
        (["token_file=absent/token"], "cannot be used: No such file or directory."),
        (["tls_cert_file=file"], "tls_cert_file needs tls_key_file"),
        (["prot=1"], "Did you mean port?"),
    ],
)
def test_the_command_names_what_prevents_its_start(
    arguments: list[str],
    message: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("file").touch()
    assert main(["ui", *arguments]) == 2
    assert message in capsys.readouterr().err


def test_the_page_runs_inside_an_event_loop_and_on_loopback_only(tmp_path: Path) -> None:
    port = free_port()

    async def run_cell() -> raylm.UiEndpoint:
        with raylm.serve_ui(tmp_path / "runs", {"port": port}) as page, connect(page.url, page.token) as client:
            assert client.get("/openapi.json").status_code == 200
            with pytest.raises(ConnectionRefusedError):
                socket.create_connection(("127.0.0.2", port))
            with (
                pytest.raises(ServingError, match="Set another port"),
                raylm.serve_ui(tmp_path, {"port": port}),
            ):
                pass
        return page

    page = asyncio.run(run_cell())
    assert page.login_url == f"http://127.0.0.1:{port}/#token={page.token}"
    assert page.token not in f"{page} {page!r}"
    with pytest.raises(ServingError, match="is no longer served"):
        page.wait()


@pytest.mark.integration
def test_a_bug_is_logged_and_an_open_stream_does_not_prevent_the_end(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def stream() -> AsyncIterator[str]:
        yield "first"
        await asyncio.Event().wait()

    def create_with_routes(config: UiConfig) -> FastAPI:
        assert config.cluster_address is None
        app = create_app(config)
        app.get("/stream")(lambda: StreamingResponse(stream()))
        app.get("/bug")(lambda: 1 / 0)
        return app

    monkeypatch.setattr(run, "create_app", create_with_routes)
    with raylm.serve_ui(tmp_path, {"port": free_port(), "cluster_address": "local"}) as page:
        client = connect(page.url, page.token)
        assert client.get("/bug", headers={"connection": "close"}).status_code == 500
        parts = client.send(client.build_request("GET", "/stream"), stream=True).iter_text()
        assert next(parts) == "first"
    with pytest.raises(httpx.RemoteProtocolError):
        next(parts)
    client.close()
    assert "ZeroDivisionError" in caplog.text
    assert "CancelledError" not in caplog.text
    assert page.token not in caplog.text


def start_command(*arguments: object, **options: Any) -> subprocess.Popen[bytes]:
    """Starts `raylm ui`. It handles ctrl-c also if this process ignores it, as in the background of a shell."""
    command = ["env", "--default-signal=INT", sys.executable, "-m", "raylm.cli", "ui", *map(str, arguments)]
    return subprocess.Popen(command, **options)


@pytest.mark.integration
def test_a_terminal_gets_the_address_with_the_token(tmp_path: Path) -> None:
    reader, terminal = pty.openpty()
    log = tmp_path / "log"
    with log.open("w") as stderr, open(reader) as screen:
        process = start_command(tmp_path, "--read-only", f"port={free_port()}", stdout=terminal, stderr=stderr)
        os.close(terminal)
        try:
            screen.readline()
            url, token = screen.readline().strip().split("/#token=")
            with connect(url, token) as client:
                assert client.post("/v1/files").status_code == 403
            assert "/ray/" not in Path(f"/proc/{process.pid}/maps").read_text()
            process.send_signal(signal.SIGINT)
            assert process.wait() == 0
        finally:
            process.kill()
    assert log.read_text() == "stopping the web UI; training runs continue\n"


@pytest.mark.integration
def test_a_log_gets_only_the_name_of_a_private_file(tmp_path: Path) -> None:
    log = tmp_path / "log"
    port = free_port()
    with log.open("w") as output:
        process = start_command(f"port={port}", stdout=output, stderr=output, cwd=tmp_path)
    try:
        file = Path(wait_until(lambda: re.search(r"The token is in (\S+),", log.read_text()), "it has started")[1])
        token = file.read_text().strip()
        assert stat.S_IMODE(file.stat().st_mode) == 0o600
        with connect(f"http://127.0.0.1:{port}", token) as client:
            assert client.get(f"/openapi.json?token={token}").status_code == 200
            assert client.get("/", headers={"host": "evil.example"}).status_code == 403
        process.terminate()
        assert process.wait() == -signal.SIGTERM
    finally:
        process.kill()
    assert token not in log.read_text()
    assert "Traceback" not in log.read_text()
    assert not file.exists()

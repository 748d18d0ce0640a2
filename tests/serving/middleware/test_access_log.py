"""The access log: one line per request."""

import asyncio
import json
import logging.config
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from raylm.serving.middleware import access_log
from tests.serving.middleware.support import KEYS, Clock, ask, behind, echo, read_body, respond, settled
from tests.support.waiting import run_in_virtual_time


@pytest.fixture
def log_file(tmp_path: Path) -> Iterator[Path]:
    file = tmp_path / "access.log"
    access_log.open_access_log(file)
    yield file
    access_log.open_access_log(None)


def lines(file: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in file.read_text().splitlines()]


def test_each_request_leaves_one_line_without_its_prompt(log_file: Path) -> None:
    clock = Clock()

    async def app(_scope: Any, receive: Any, send: Any) -> None:
        await read_body(receive)
        clock.now += 1.5
        await respond(send, b"", b"hello", b" world")
        clock.now += 0.25
        await send({"type": "raylm.usage", "model": "m", "prompt_tokens": 7, "completion_tokens": 9})

    middleware = behind(app, clock=clock, keys=KEYS, log=True)
    run_in_virtual_time(
        ask(middleware, "/llm/v1/x\n", root_path="/llm", key="al1ce", body=[b"sentinel"], length=8, x_request_id="r1")
    )
    run_in_virtual_time(ask(middleware, key="sentinel"))
    run_in_virtual_time(ask(middleware, "/health", method="GET", length=0))
    ok, unknown = lines(log_file)  # none for a health check that finds nothing
    assert ok.pop("time").endswith("Z")
    assert ok == {
        "request_id": "r1",
        "key": "alice",
        "model": "m",
        "method": "POST",
        "path": "/v1/x\n",
        "status": 200,
        "outcome": "complete",
        "queued_s": None,
        "first_byte_s": 1.5,
        "seconds": 1.75,
        "prompt_tokens": 7,
        "completion_tokens": 9,
        "request_bytes": 8,
        "response_bytes": 11,
    }
    assert (unknown["key"], unknown["status"]) == (None, 401)
    assert "sentinel" not in log_file.read_text()
    assert log_file.stat().st_mode & 0o077 == 0


def test_a_rotated_log_is_its_owners_too(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(access_log, "MAX_FILE_BYTES", 100)
    access_log.open_access_log(tmp_path / "access.log")
    for _ in range(4):
        access_log.log_request({"path": "/v1/completions" * 4})
    access_log.open_access_log(None)
    files = sorted(tmp_path.iterdir())
    assert len(files) > 2
    assert [file.stat().st_mode & 0o777 for file in files] == [0o600] * len(files)


def test_the_log_survives_a_new_configuration_of_logging(log_file: Path) -> None:
    for number in range(2):
        access_log.log_request({"number": number})
        logging.config.dictConfig({"version": 1, "disable_existing_loggers": False})  # as uvicorn does
    assert [line["number"] for line in lines(log_file)] == [0, 1]


def test_prompts_are_logged_when_asked_for(log_file: Path) -> None:
    run_in_virtual_time(ask(behind(echo, log=True, prompts=True), body=[b'{"prompt": ', b'"hi"}'], length=16))
    [line] = lines(log_file)
    assert json.loads(line["request"]) == {"prompt": "hi"}
    assert line["request_bytes"] == 16


def test_the_log_says_how_a_request_ended(log_file: Path) -> None:
    async def app(scope: Any, _receive: Any, send: Any) -> None:
        await {"/fails": fails, "/hangs": hangs, "/breaks": breaks}[scope["path"]](send)

    async def fails(_send: Any) -> None:
        raise RuntimeError("broken")

    async def hangs(_send: Any) -> None:
        await asyncio.sleep(60)

    async def breaks(send: Any) -> None:
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send({"type": "http.response.body", "body": b"half", "more_body": True})

    async def test() -> None:
        middleware = behind(app, log=True, request_timeout_s=0.3)
        with pytest.raises(RuntimeError):
            await ask(middleware, "/fails")
        await ask(middleware, "/hangs")
        await ask(middleware, "/breaks")
        cancelled = asyncio.create_task(ask(middleware, "/hangs"))
        await settled()
        cancelled.cancel()
        await asyncio.wait([cancelled])

    run_in_virtual_time(test())
    assert [(line["path"], line["status"], line["outcome"]) for line in lines(log_file)] == [
        ("/fails", 500, "error"),
        ("/hangs", 504, "timeout"),
        ("/breaks", 200, "disconnect"),
        ("/hangs", 499, "disconnect"),
    ]


def test_an_error_of_receive_is_logged_as_a_disconnect(log_file: Path) -> None:
    """Serve's Python proxy sometimes raises Ray's TaskCancelledError when a client disconnects."""

    async def app(_scope: Any, receive: Any, send: Any) -> None:
        await read_body(receive)
        while (await receive())["type"] != "http.disconnect":
            pass

    async def test() -> None:
        messages = [{"type": "http.request", "body": b"{}", "more_body": False}]

        async def receive() -> Any:
            if messages:
                return messages.pop()
            raise RuntimeError("the task was cancelled")

        scope = {"type": "http", "path": "/leaves", "method": "POST", "headers": [(b"content-length", b"2")]}
        await behind(app, log=True)(scope, receive, lambda _: None)

    run_in_virtual_time(test())
    [line] = lines(log_file)
    assert (line["status"], line["outcome"]) == (499, "disconnect")

"""A small server with scripted responses, run directories, and HTTP servers in threads."""

import asyncio
import json
import shutil
import socket
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import uvicorn
from fastapi import FastAPI, Request
from fastapi.responses import JSONResponse, Response, StreamingResponse

HELLO: list[Any] = [{"role": "user", "content": "hello"}]


@contextmanager
def run_in_thread(app: FastAPI) -> Iterator[str]:
    """Serves an application, and yields its URL."""
    server = uvicorn.Server(uvicorn.Config(app, log_config=None, ws="none", timeout_graceful_shutdown=5))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        thread = threading.Thread(target=server.run, args=([listener],))
        thread.start()
        try:
            yield url
        finally:
            server.should_exit = True
            thread.join()


def write_run(path: Path, base: str, *, system: str | None = None, adapter: Path | None = None) -> Path:
    """Writes the files of a finished LoRA run that the chat reads. adapter: a real adapter to copy."""
    path.mkdir(parents=True)
    (path / "config.yaml").write_text(json.dumps({"model": {"path": base}, "data": {"system": system}}))
    if adapter:
        shutil.copytree(adapter, path / "adapter")
    else:
        (path / "adapter").mkdir()
        (path / "adapter" / "adapter_config.json").write_text("{}")
    return path


def make_cards(name: str, root: str, *adapters: str) -> list[dict[str, str]]:
    """Returns the entries of `raylm serve`'s /v1/models."""
    cards = [{"id": f"{name}:{adapter}", "root": adapter, "parent": name} for adapter in adapters]
    return [{"id": name, "root": root}, *cards]


@dataclass
class ScriptedServer:
    """Lists `cards`, and records requests. The last message of a chat selects the response: `wait` never ends, and
    `break` closes the connection in the middle of an event."""

    url: str = ""
    cards: list[dict[str, str]] = field(default_factory=list)
    responses: dict[str, Response] = field(default_factory=dict)
    """Responses that replace those of routes, such as `models`."""
    headers: list[dict[str, str]] = field(default_factory=list)
    bodies: list[dict[str, Any]] = field(default_factory=list)
    num_disconnects: int = 0

    @property
    def address(self) -> str:
        return self.url.removeprefix("http://")

    def reset(self) -> None:
        vars(self).update(vars(ScriptedServer(self.url)))

    async def respond(self, route: str, request: Request) -> Response:
        self.headers.append(dict(request.headers))
        if route in self.responses:
            return self.responses[route]
        if request.method == "GET":
            return JSONResponse({"data": self.cards})
        body = await request.json()
        self.bodies.append(body)
        text = body["messages"][-1]["content"]
        if body.get("stream"):
            return StreamingResponse(
                self._stream(text if isinstance(text, str) else "An image."), media_type="text/event-stream"
            )
        if text == "wait":
            await request.receive()
            self.num_disconnects += 1
        return JSONResponse({"served_by": self.url, "model": body.get("model")})

    async def _stream(self, text: str) -> AsyncIterator[str]:
        yield _format_event({"reasoning": "<i>Let me think.</i>"})
        yield _format_event({"content": text})
        if text == "break":
            yield 'data: {"cho'
            raise ConnectionAbortedError
        if text == "wait":
            try:
                await asyncio.Event().wait()
            finally:
                self.num_disconnects += 1
        yield _format_event({}, "stop")
        yield "data: [DONE]\n\n"


@contextmanager
def run_scripted_server() -> Iterator[ScriptedServer]:
    server = ScriptedServer()
    app = FastAPI()
    app.add_api_route("/v1/{route:path}", server.respond, methods=["GET", "POST"])
    with run_in_thread(app) as server.url:
        yield server


def _format_event(delta: dict[str, str], finish_reason: str | None = None) -> str:
    return f"data: {json.dumps({'id': 'c', 'choices': [{'delta': delta, 'finish_reason': finish_reason}]})}\n\n"

"""A model that follows a script, and conversations of real agents and environments with it."""

import asyncio
import json
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest

from raylm.config.rollout import RolloutConfig
from raylm.rollouts.agents.runner import AgentOutcome, AgentRunner, Seeds

Message = dict[str, Any]
Request = dict[str, Any]


@dataclass
class ScriptedModel:
    """An OpenAI endpoint. requests: their bodies, with the API key under `key`."""

    address: str
    requests: list[Request]


@contextmanager
def scripted_model(reply: Callable[[Request], Message]) -> Iterator[ScriptedModel]:
    """Serves chat completions. reply: returns the message of the model, or {"error": …}."""
    requests: list[Request] = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            requests.append({**request, "key": self.headers["Authorization"].removeprefix("Bearer ")})
            message = reply(request)
            completion = {"choices": [{"index": 0, "message": {"role": "assistant", **message}}]}
            self.send_response(400 if "error" in message else 200)
            self.send_header("Content-Type", "application/json")
            self.end_headers()
            self.wfile.write(json.dumps(message if "error" in message else completion).encode())

        def log_message(self, *_: Any) -> None:
            """Logs nothing."""

    class Server(ThreadingHTTPServer):
        request_queue_size = 128

    with Server(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield ScriptedModel(f"http://127.0.0.1:{server.server_port}/v1", requests)
        finally:
            server.shutdown()


def call_tool(name: str, **arguments: object) -> Message:
    """Returns a message of the model that calls a tool."""
    call = {"id": "1", "type": "function", "function": {"name": name, "arguments": json.dumps(arguments)}}
    return {"tool_calls": [call]}


def run(
    address: str, rows: Sequence[dict[str, Any]], seeds: Sequence[Seeds] = (), **settings: Any
) -> list[AgentOutcome]:
    """Runs an agent or environment for each row at the same time. settings: of the section `rollout`."""

    async def run_all() -> list[AgentOutcome]:
        texts = []
        for row in rows:
            columns = {name: value for name, value in row.items() if name != "prompt"}
            texts.append(json.dumps({"prompt": row.get("prompt", "who are you?"), "columns": columns}))
        with closing(AgentRunner(RolloutConfig(**settings))) as runner:
            calls = [runner.run(text, address, seeds[index] if seeds else None) for index, text in enumerate(texts)]
            return list(await asyncio.gather(*calls))

    return asyncio.run(run_all())


def install(folder: Path, monkeypatch: pytest.MonkeyPatch, name: str, code: str) -> None:
    """Makes a module that counts as an installed package."""
    (folder / "site-packages").mkdir(exist_ok=True)
    (folder / "site-packages" / f"{name}.py").write_text(code)
    monkeypatch.syspath_prepend(folder / "site-packages")

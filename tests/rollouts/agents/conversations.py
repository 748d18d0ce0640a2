"""A model that follows a script, and conversations of real agents and environments with it."""

import json
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import ray

from raylm.config.rollout import RolloutConfig
from raylm.rollouts.agents.protocol import AgentOutcome, Seeds
from raylm.rollouts.agents.runner import AgentRunner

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


def to_json(row: dict[str, Any]) -> str:
    """Returns a dataset row as an engine gets it."""
    columns = {name: value for name, value in row.items() if name != "prompt"}
    return json.dumps({"prompt": row.get("prompt", "who are you?"), "columns": columns})


class Engine:
    """Owns an AgentRunner in a Ray actor, like RolloutEngine."""

    def __init__(self, config: RolloutConfig) -> None:
        self._runner = AgentRunner(config)

    async def run(self, row: dict[str, Any], address: str, seed: int = 0) -> AgentOutcome:
        return await self._runner.run(to_json(row), address, Seeds(seed, group=9))


@contextmanager
def start_engine(variables: dict[str, str], **settings: Any) -> Iterator[Any]:
    """Yields an Engine actor with these environment variables and `rollout` settings. Needs `ray_cluster`."""
    actor = ray.remote(num_cpus=0, runtime_env={"env_vars": variables})(Engine).remote(RolloutConfig(**settings))
    try:
        yield actor
    finally:
        ray.kill(actor)

"""An OpenAI-compatible server whose responses a test decides."""

import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler
from typing import Any

from tests.support.http_server import serve_http

Reply = tuple[int, Any]
"""A response's status and body. A list is a stream of events."""


def answer(content: str | None = "4", finish_reason: str = "stop", **message: Any) -> Reply:
    choice = {"index": 0, "finish_reason": finish_reason, "text": content}
    return 200, {"choices": [{**choice, "message": {"role": "assistant", "content": content, **message}}]}


def error(status: int, message: str) -> Reply:
    return status, {"error": {"message": message}}


def listing(*names: str, owner: str = "vllm") -> Reply:
    return 200, {"data": [{"id": name, "owned_by": owner} for name in names]}


@dataclass
class Script:
    """What the server answers, and what it was asked. `reply` gets a request's JSON text."""

    url: str = ""
    reply: Callable[[str], Reply] = lambda text: answer()
    models: Reply = field(default_factory=lambda: listing("m"))
    requests: list[dict[str, Any]] = field(default_factory=list)
    last_headers: str = ""


@contextmanager
def serve_script() -> Iterator[Script]:
    script = Script()

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self._send(*script.models)

        def do_POST(self) -> None:
            text = self.rfile.read(int(self.headers["Content-Length"])).decode()
            script.requests.append({**json.loads(text), "path": self.path, "key": self.headers["Authorization"]})
            script.last_headers = str(self.headers)
            with suppress(ConnectionError):
                self._send(*script.reply(text))

        def _send(self, status: int, body: Any) -> None:
            content = json.dumps(body)
            if isinstance(body, list):
                content = "".join(f"data: {json.dumps(event)}\n\n" for event in body)
            self.send_response(status)
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(content)))
            self.send_header("X-Should-Retry", "false")
            self.end_headers()
            self.wfile.write(content.encode())

        def log_message(self, *_: Any) -> None:
            pass

    with serve_http(Handler) as url:
        script.url = f"{url}/v1"
        yield script

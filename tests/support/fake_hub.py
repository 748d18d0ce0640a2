"""A local Hugging Face Hub with one private dataset, org/rows. Like the real one, it redirects downloads to a CDN."""

import hashlib
import json
import re
import secrets
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from urllib.parse import unquote

import pytest

from tests.support.http_server import serve_http

TOKEN = "hf_secret_token"


@dataclass
class FakeHub:
    commits: dict[str, dict[str, bytes]] = field(default_factory=dict)
    sent_bytes: int = 0
    is_cdn_down: bool = False
    is_gated: bool = False
    """Whether anyone can list the files, but nobody can download them."""
    ignores_ranges: bool = False
    is_silent: bool = False
    """Whether requests get no answer, as behind a firewall."""
    num_drops: int = 0
    """How many of the next requests for the repository lose their connection."""
    repository: str = "org/rows"
    requests: Counter[str] = field(default_factory=Counter)
    """Requests by kind: revision, tree, resolve or cdn. The real Hub limits all but the last."""
    failures: dict[str, int] = field(default_factory=dict)
    """The status with which the next request of a kind fails. A 429 says that the limit resets in 200 s."""

    def commit(self, files: dict[str, bytes]) -> str:
        """Replaces the files on the main branch, and returns the new commit."""
        sha = secrets.token_hex(20)
        self.commits[sha] = {".gitattributes": b"", **files}
        return sha


class _Handler(BaseHTTPRequestHandler):
    hub: FakeHub

    def do_GET(self) -> None:
        path = unquote(self.path.partition("?")[0]).replace(self.hub.repository, "org/rows")
        commits = self.hub.commits
        kind = next((kind for kind in ("cdn", "resolve", "tree") if f"/{kind}/" in path), "revision")
        self.hub.requests[kind] += 1
        if self.hub.is_silent:
            self.rfile.read()  # until the client gives up
        elif self.hub.num_drops and "org/rows" in path:
            self.hub.num_drops -= 1
        elif status := self.hub.failures.pop(kind, None):
            self._send(status, headers={"RateLimit": '"api";r=0;t=200'} if status == 429 else None)
        elif self.hub.is_gated and kind == "resolve":
            status = 403 if self.headers["Authorization"] == f"Bearer {TOKEN}" else 401
            self._send(status, headers={"X-Error-Code": "GatedRepo"})
        elif match := re.fullmatch(r"/cdn/.*?/resolve/(\w+)/(.+)", path):
            self._send_range(commits[match[1]][match[2]])
        elif self.headers["Authorization"] != f"Bearer {TOKEN}" and not self.hub.is_gated:
            self._send(401)
        elif match := re.fullmatch(r"/api/(?:datasets|models)/org/rows(?:/revision/(\w+))?", path):
            sha = list(commits)[-1] if match[1] in (None, "main") else match[1]
            self._send(200 if sha in commits else 404, json.dumps({"id": "org/rows", "sha": sha}).encode())
        elif match := re.fullmatch(r"/api/(?:datasets|models)/org/rows/tree/(\w+)", path):
            entries = [
                {"type": "file", "path": name, "size": len(content), "oid": hashlib.sha1(content).hexdigest()}
                for name, content in commits[match[1]].items()
            ]
            self._send(200, json.dumps(entries).encode())
        elif match := re.fullmatch(r"(?:/datasets)?/org/rows/resolve/(\w+)/(.+)", path):
            cdn = self.headers["Host"].replace("127.0.0.1", "http://localhost")
            content = commits[match[1]].get(match[2])
            if content is None:
                self._send(404, headers={"X-Error-Code": "EntryNotFound", "X-Repo-Commit": match[1]})
                return
            headers = {
                "Location": f"{cdn}/cdn{self.path}?signature=secret",
                "X-Linked-Size": str(len(content)),
                "X-Linked-Etag": hashlib.sha256(content).hexdigest(),
                "X-Repo-Commit": match[1],
            }
            self._send(302, headers=headers)
        else:
            self._send(404)

    def do_HEAD(self) -> None:
        self.do_GET()

    def log_message(self, *_: object) -> None:
        pass

    def _send_range(self, content: bytes) -> None:
        if self.hub.is_cdn_down or "Authorization" in self.headers:  # the token must not follow the redirect
            self._send(410)
            return
        wanted = None if self.hub.ignores_ranges else self.headers["Range"]
        first, last = map(int, re.findall(r"\d+", wanted or f"0-{len(content) - 1}"))
        self.hub.sent_bytes += last + 1 - first
        self._send(206 if wanted else 200, content[first : last + 1])

    def _send(self, status: int, body: bytes = b"", headers: dict[str, str] | None = None) -> None:
        self.send_response(status)
        for name, value in {"Content-Length": str(len(body)), **(headers or {})}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)


def cache_placeholders(cache: Path) -> None:
    """Caches a few models' small files, for tests that plan a job but never load its model."""
    commit = "0" * 40
    files = {"config.json": "{}", "vocab.json": "{}", "chat_template.jinja": "{{ messages }}"}
    for model in ("m", "a", "b", "c", "a/b", "org/m", "org/n"):
        repository = cache / f"models--{model.replace('/', '--')}"
        for folder in ("refs", f"snapshots/{commit}"):
            (repository / folder).mkdir(parents=True, exist_ok=True)
        (repository / "refs/main").write_text(commit)
        for name, content in files.items():
            (repository / "snapshots" / commit / name).write_text(content)


@contextmanager
def serve_hub(cache: Path) -> Iterator[FakeHub]:
    """Starts the Hub, and points this process at it and at an empty cache."""
    from huggingface_hub import constants

    class Handler(_Handler):
        hub = FakeHub()

    with serve_http(Handler) as url, pytest.MonkeyPatch.context() as patch:
        template = constants.HUGGINGFACE_CO_URL_TEMPLATE.replace(constants.ENDPOINT, url)
        patch.setattr(constants, "HUGGINGFACE_CO_URL_TEMPLATE", template)
        patch.setattr(constants, "ENDPOINT", url)
        patch.setattr(constants, "HF_HUB_OFFLINE", False)
        patch.setattr(constants, "HF_HUB_CACHE", str(cache))
        patch.setenv("HF_TOKEN", TOKEN)
        yield Handler.hub
